"""Resolves `tiles=auto`: chooses into how many tiles to split images for inference, by trials on a few of them."""

import math
from dataclasses import replace
from itertools import islice

from gwm.common.console import Progress, say
from gwm.config import SegmentConfig
from gwm.formats.model import Model, open_object_finder
from gwm.formats.record import DatasetRecord
from gwm.inputs.sources import find_images, unpacked
from gwm.masks.load_chunk import load_stills
from gwm.media.frames import FrameList
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.images import anchor_positions, tile_zoom

LISTED, SAMPLED = 1024, 6
"""The sample has the second number of images, spread over the first number of inputs."""
CHOICES = (1, 2, 4, 6, 8)
MAX_ENLARGEMENT = 1.7
"""Tiles are not tried if the network would see the pixels of most images enlarged by more than this."""
LEAST_GAIN, FEW_OBJECTS = 1.25, 0.25
"""More tiles are chosen if they find this many times as many objects in an image, and the second number more."""


def with_chosen_tiles(
    config: SegmentConfig, model: Model | None, existing: DatasetRecord | None
) -> SegmentConfig:
    """Returns the config with `tiles=auto` replaced by a number: an earlier run's, or the best on a few images."""
    if config.tiles != "auto":
        return config
    if existing is not None:
        tiles, reason = existing.number("tiles") or 1, "the output was started with it"
    elif model is None or not model.finds_instances:
        tiles, reason = (
            1,
            "only a model with an instance head, as from gwm train, can compare several numbers",
        )
    else:
        tiles, reason = _tried_on_sample(config, model)
    say(f"gwm: tiles=auto chose tiles={tiles}: {reason}.")
    return replace(config, tiles=tiles)


def _sample(config: SegmentConfig) -> FrameList:
    """Picks a few still images from the first inputs, ignoring `part`, so that all parts of a job pick the same."""
    sources = islice(
        find_images(config.images, frames=config.frames, archives=True, limits=config.decode), LISTED
    )
    first = islice(unpacked(sources, config.decode, LISTED, frames=config.frames), LISTED)
    urls = [source.url for source in first if source.kind == "image"]
    return FrameList(kind="files", urls=tuple(urls[place] for place in anchor_positions(len(urls), SAMPLED)))


def _tried_on_sample(config: SegmentConfig, model: Model) -> tuple[int, str]:
    """Segments a few images with ever more tiles until few more objects appear; returns the best count, and why."""
    sample, found, best = _sample(config), dict[int, float](), 1
    plain = replace(config, min_confidence=MIN_CONFIDENCE, precision="auto", batch_size=None)
    most_zoom = math.inf
    with Progress("choosing tiles", unit="trials") as progress:
        for tiles in CHOICES:
            if tile_zoom(tiles) > most_zoom:
                break
            finder = open_object_finder(replace(plain, tiles=tiles), model, "cpu")
            loaded = load_stills(sample, config.decode, finder.downscaler)
            if not (sizes_px := loaded.readable(loaded.sizes_px)):
                return 1, "there is no readable still image among the first inputs"
            usual = sorted(sizes_px, key=max)[len(sizes_px) // 2]
            most_zoom = MAX_ENLARGEMENT * max(usual) / max(model.inputs.for_image(*usual))
            images = zip(loaded.pictures, sizes_px, strict=True)
            sums = [finder.segment([image], [size])[0].confidences.sum() for image, size in images]
            found[tiles] = float(sum(sums)) / len(sums)
            progress.advance()
            if found[tiles] > LEAST_GAIN * found[best] + FEW_OBJECTS:
                best = tiles
            elif (
                tiles > 1 and found[tiles] > 2 * FEW_OBJECTS
            ):  # with fewer, the objects may be too small as yet
                break
    counts = ", ".join(f"{count:.1f} with tiles={tiles}" for tiles, count in found.items())
    return best, f"weighted by their confidence, the objects of a sample image number {counts}"
