"""The appearance descriptor by which detections are compared: colour histograms of horizontal bands of an object."""

import math
from collections.abc import Sequence

import numpy as np
from jaxtyping import Float, Int, UInt8

from gwm_model.detector.objects import Instance
from gwm_model.images import Image
from gwm_model.postprocessing.boxes import Boxes

NUM_BANDS = 3
"""An object's box is cut into this many bands from top to bottom, each of which has its own histograms."""
NUM_CHANNELS = 3
"""A band has one histogram each for brightness, red against green, and blue against yellow."""
NUM_BINS = 12
"""The number of bins of one histogram."""
DESCRIPTOR_LENGTH = NUM_BANDS * NUM_CHANNELS * NUM_BINS
ROOTS = np.sqrt(np.arange(256) / 255)
"""The square root of each 8-bit value, from 0 to 1."""
SAMPLED_PIXELS = 192
"""`appearances_of` takes the colours of at most this many pixels of an object."""


def appearance_descriptors(
    colours: UInt8[np.ndarray, "P 3"], y: Int[np.ndarray, " P"], owners: Int[np.ndarray, " P"], boxes: Boxes
) -> Float[np.ndarray, "N D"]:
    """Computes a descriptor for each box, with values from 0 to 255.

    It holds the square roots of the normalised histograms, so that a dot product of two descriptors measures their
    similarity (the Bhattacharyya coefficient).

    Args:
        colours: the RGB values of the objects' pixels.
        y: the row of each pixel.
        owners: for each pixel, the index of its object in `boxes`.
        boxes: the objects' boxes.
    """
    red, green, blue = (ROOTS.take(channel) for channel in colours.T)
    brightness = (red + green + blue) / 3
    red_green = 0.5 + 2.5 * (red - green)
    blue_yellow = 0.5 + 2.5 * (blue - (red + green) / 2)

    tops = boxes[:, 1].astype(float).take(owners)
    heights = (boxes[:, 3] - boxes[:, 1]).astype(float).take(owners)
    bands = (NUM_BANDS * (y + 0.5 - tops) / heights).clip(0, NUM_BANDS - 1).astype(int)
    first_bins = (owners * NUM_BANDS + bands) * NUM_BINS
    num_bins = len(boxes) * NUM_BANDS * NUM_BINS

    by_channel = []
    for values in (brightness, red_green, blue_yellow):
        # Each value is shared between its two nearest bins.
        places = values.clip(0, 0.999) * (NUM_BINS - 1)
        lower_bins = places.astype(int)
        indices = first_bins + lower_bins
        passed_up = np.bincount(indices, places - lower_bins, num_bins)
        counts = np.bincount(indices, minlength=num_bins) - passed_up
        counts[1:] += passed_up[:-1]
        by_channel.append(counts.reshape(-1, NUM_BINS))
    histograms = np.hstack(by_channel).reshape(-1, NUM_BINS)
    normalised = histograms / (histograms.sum(1, keepdims=True) + 1)
    return np.asarray(255 * np.sqrt(normalised)).reshape(len(boxes), -1)


def appearances_of(instances: Sequence[Instance], pixels: Image, size_px: tuple[int, int]) -> list[bytes]:
    """Returns the descriptor of each object of an image, in a byte for each value. `pixels` may be resized."""
    if not instances:
        return []
    samples = []
    for instance in instances:
        (places,) = instance.mask.ravel().nonzero()
        samples.append(places[:: math.ceil(len(places) / SAMPLED_PIXELS)])
    counts = [*map(len, samples)]
    lefts, tops, widths = np.repeat(
        [(each.left, each.top, each.mask.shape[1]) for each in instances], counts, 0
    ).T
    rows, columns = np.divmod(np.concatenate(samples), widths)
    y = tops + rows
    x = lefts + columns
    height_px, width_px, _ = pixels.shape
    colours = pixels.reshape(-1, 3).take(
        y * height_px // size_px[0] * width_px + x * width_px // size_px[1], 0
    )
    owners = np.arange(len(instances)).repeat(counts)
    descriptors = appearance_descriptors(colours, y, owners, np.array([each.box for each in instances]))
    return [descriptor.tobytes() for descriptor in descriptors.astype(np.uint8)]
