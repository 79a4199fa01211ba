"""Resolves `tiles=auto`: chooses into how many tiles to split images for inference, by trials on a few of them."""

import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice

from gwm.common.console import Progress, say
from gwm.common.errors import UnitError
from gwm.config import SegmentConfig
from gwm.engine.planning import check_size
from gwm.engine.resolve import with_original_decoding
from gwm.formats.model import Model, open_object_finder
from gwm.formats.record import DatasetRecord
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import find_images, unpacked
from gwm.masks.load_chunk import load_frames_as_stills, load_stills
from gwm.media.frames import FrameList, all_frames
from gwm.media.video import close_video, probe
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.images import Downscaled, anchor_positions, as_pixels, tile_zoom
from gwm_model.stills import Downscaler

LISTED, SAMPLED = 1024, 6
"""The sample has the second number of images, spread over the first number of inputs."""
CHOICES = (1, 2, 4, 6, 8)
MAX_ENLARGEMENT = 1.7
"""Tiles are not tried if the network would see the pixels of most images enlarged by more than this."""
LEAST_GAIN, FEW_OBJECTS = 1.25, 0.25
"""More tiles are chosen if they find this many times as many objects in an image, and the second number more."""


def with_chosen_tiles(
    config: SegmentConfig, model: Model | None, existing: DatasetRecord | None, inputs: Iterable[Source] = ()
) -> SegmentConfig:
    """Returns the config with a number of tiles: the given one, an earlier run's, or the best on a few images."""
    if isinstance(config.tiles, int):
        return config
    tiles, reason, is_asked = 1, "", config.tiles == "auto"
    if existing is not None:
        tiles, reason = existing.number("tiles") or 1, "the output was started with it" * is_asked
    elif model is not None and is_asked and not model.finds_instances:
        reason = "only a model with an instance head, as from gwm train, can compare several numbers"
    elif model is not None and (is_asked or (config.write_objects and model.needs_tiles)):
        if not is_asked:
            say("gwm: this model has learned small objects, so tiles=auto is the default; tiles=1 is faster.")
        tiles, reason = _tried_on_sample(with_original_decoding(config, inputs, None), model)
    if reason:
        say(f"gwm: tiles=auto chose tiles={tiles}: {reason}.")
    return replace(config, tiles=tiles)


def _sample(config: SegmentConfig, downscaler: Downscaler) -> Iterator[tuple[Downscaled, tuple[int, int]]]:
    """Yields a few images and frames of the first inputs with their sizes. All parts of a job pick the same."""
    decode = config.decode
    listed = islice(find_images(config.images, frames=config.frames, archives=True, limits=decode), LISTED)
    first = islice(unpacked(listed, decode, LISTED, frames=config.frames), LISTED)
    sources = [each for each in first if each.kind == "image" or config.allows_head_on_frames]
    for place in anchor_positions(len(sources), SAMPLED):
        with suppress(UnitError):  # the masks job reports it
            if (source := sources[place]).kind == "image":
                loaded = load_stills(FrameList(kind="files", urls=(source.url,)), decode, downscaler)
            else:
                index = sandboxed(decode, probe, source)
                check_size(source, *(size_px := (index.height_px, index.width_px)), decode)
                kept = index.selected(decode)
                numbers = kept[anchor_positions(len(kept), math.ceil(SAMPLED / len(sources)))].tolist()
                loaded = load_frames_as_stills(
                    all_frames(source, index).pick(numbers), size_px, decode, downscaler
                )
                sandboxed(decode, close_video)
            yield from zip(loaded.pictures, loaded.readable(loaded.sizes_px), strict=True)


def _tried_on_sample(config: SegmentConfig, model: Model) -> tuple[int, str]:
    """Segments a few images with ever more tiles until few more objects appear; returns the best count, and why."""
    if not (sample := [*_sample(config, Downscaler.of(model.inputs, config.refine, CHOICES[-1]))]):
        return 1, "the first inputs have no readable image for which tiles are used"
    found, best = dict[int, float](), 1
    plain = replace(config, min_confidence=MIN_CONFIDENCE, precision="auto", batch_size=None)
    most_zoom = math.inf
    with Progress("choosing tiles", unit="trials") as progress:
        for tiles in CHOICES:
            if tile_zoom(tiles) > most_zoom:
                break
            finder = open_object_finder(replace(plain, tiles=tiles), model, "cpu")
            usual = sorted((size for _, size in sample), key=max)[len(sample) // 2]
            most_zoom = MAX_ENLARGEMENT * max(usual) / max(model.inputs.for_image(*usual))
            images = ((finder.downscaler(as_pixels(image)), size) for image, size in sample)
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
