"""Cuts an object out: a soft alpha along its edge, and the object's own colours there."""

import cv2
import numpy as np
from jaxtyping import Bool, Float, UInt8

from gwm_model.images import Image
from gwm_model.postprocessing.matting import EDGE_SHARE, EPSILON, Edge, Pixels, window_mean

COLOUR_REACHES = 3, 1
"""How far away an edge's colours are looked for, in its widths: first roughly, then closely."""


def cut_out(image: Image, mask: Bool[np.ndarray, "H W"]) -> UInt8[np.ndarray, "H W 4"]:
    """The object on a transparent background: red, green, blue and opacity.

    Along the edge, pixels that cannot be seen have its colours too, or programs that scale the picture would mix them
    with black.
    """
    edge = Edge.of(image, mask)
    hard = mask.astype(np.uint8) * 255
    found = cv2.merge([*cv2.split(cv2.bitwise_and(image, image, mask=hard)), hard])
    if len(edge.rows):
        seen = image[edge.rows, edge.columns].astype(np.float32)
        opacity = edge.opacity(seen)[:, None]
        front, back = map(edge.sampled, _both_colours(edge.picture, edge.soft))
        own = front + opacity * (seen - opacity * front - (1 - opacity) * back)
        found[edge.rows, edge.columns] = np.rint(np.hstack([own, 255 * opacity]).clip(0, 255))
    return np.asarray(found, np.uint8)


def _both_colours(picture: Pixels, opacity: Float[np.ndarray, "h w"]) -> tuple[Pixels, Pixels]:
    """The colours that the object and the background have around each pixel."""
    front = back = picture
    inside = opacity[..., None]
    for widths in COLOUR_REACHES:
        reach = max(1, round(widths * EDGE_SHARE * max(opacity.shape)))
        fraction = window_mean(opacity, reach)[..., None]
        front = window_mean(front * inside, reach) / np.maximum(fraction, EPSILON)
        back = window_mean(back * (1 - inside), reach) / np.maximum(1 - fraction, EPSILON)
        rest = picture - inside * front - (1 - inside) * back
        front = (front + inside * rest).clip(0, 255)
    return front, back
