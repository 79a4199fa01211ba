"""Resolves `tiles=auto`: chooses into how many tiles to split images for inference, by trials on a few of them."""

import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache
from itertools import islice

import numpy as np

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
from gwm.media.images import Mask
from gwm.media.video import close_video, probe
from gwm.roi import RegionsOfInterest
from gwm_model.config import MAX_TILES, MIN_CONFIDENCE, RefineConfig
from gwm_model.images import Downscaled, anchor_positions, as_pixels, tile_zoom
from gwm_model.postprocessing.boxes import size
from gwm_model.stills import Downscaler

LISTED, SAMPLED = 1024, 6
"""The sample has the second number of images, spread over the first number of inputs."""
CHOICES = (1, 2, 4, 6, 8)
SAME_SIZE = 1.4
"""A head that has learned at one scale keeps its tiles unless the objects differ in size by more than this factor."""
LEAST_GAIN, FEW_OBJECTS = 1.25, 0.25
"""More tiles are chosen if they find this many times as many objects in an image, and the second number more."""

Sample = tuple[Downscaled, tuple[int, int], Mask | None]
"""An image, its original size, and its region of interest if it has one."""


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


def _sample(config: SegmentConfig, downscaler: Downscaler) -> Iterator[Sample]:
    """Yields a few images and frames of the first inputs. All parts of a job pick the same."""
    decode, roi = config.decode, RegionsOfInterest.given(config.decode)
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
            for image, size_px in zip(loaded.pictures, loaded.readable(loaded.sizes_px), strict=True):
                yield image, size_px, roi.watched(source.name, size_px)


def _tried_on_sample(config: SegmentConfig, model: Model) -> tuple[int, str]:
    """Segments a few images with several numbers of tiles; returns the best number, and why."""
    from gwm_model.detector.merging import MAX_TAKEN
    from gwm_model.detector.tiles import MAX_ENLARGEMENT, usual_size  # it imports torch

    if not (sample := [*_sample(config, Downscaler.of(model.inputs, config.refine, CHOICES[-1]))]):
        return 1, "the first inputs have no readable image for which tiles are used"
    quick = RefineConfig(method="none", remove_bars=config.refine.remove_bars)
    plain = replace(
        config, min_confidence=MIN_CONFIDENCE, precision="auto", batch_size=None, refine=quick, flow=None
    )
    usual = sorted((size_px for _, size_px, _ in sample), key=max)[len(sample) // 2]
    learned = model.segmenter().calibration
    most_zoom = MAX_ENLARGEMENT * max(usual) / max(model.inputs.for_image(*usual))
    allowed = [
        each
        for each in range(1, MAX_TILES + 1)
        if each <= learned.learned_tiles or tile_zoom(each) <= most_zoom
    ]

    @cache
    def found(tiles: int) -> tuple[float, list[float]]:
        """Returns the sum of an image's confidences, and each object's size as the network sees it without tiles."""
        finder, total, sizes = open_object_finder(replace(plain, tiles=tiles), model, "cpu"), 0.0, []
        for image, size_px, watched in sample:
            (each,) = finder.segment([finder.downscaler(as_pixels(image))], [size_px])
            if watched is not None and each.instances:
                inside = [
                    one for one in each.instances if watched[one.place][one.mask].mean() > 1 - MAX_TAKEN
                ]
                each = replace(each, instances=inside)
            total += float(each.confidences.sum()) / len(sample)
            sizes += (size(each.boxes) * model.inputs.side_px / math.prod(size_px) ** 0.5).tolist()
        progress.advance()
        return total, sizes

    with Progress("choosing tiles", unit="trials") as progress:
        if learned.object_px and (sizes := found(learned.tiles)[1]):
            size_px = usual_size(np.array(sizes))
            misfit = {each: abs(math.log(size_px * tile_zoom(each) / learned.object_px)) for each in allowed}
            best = (
                learned.tiles
                if misfit[learned.tiles] < math.log(SAME_SIZE)
                else min(allowed, key=misfit.__getitem__)
            )
            return best, "with it, the objects of a sample are nearest to the size that the model has learned"
        counts, best = dict[int, float](), 1
        for tiles in filter(allowed.__contains__, CHOICES):
            counts[tiles] = found(tiles)[0]
            if counts[tiles] > LEAST_GAIN * counts[best] + FEW_OBJECTS:
                best = tiles
            elif tiles > 1 and counts[tiles] > 2 * FEW_OBJECTS:  # with fewer, they may be too small as yet
                break
    if not any(counts.values()):
        return learned.learned_tiles, "a sample of the images shows no object"
    listed = ", ".join(f"{count:.1f} with tiles={tiles}" for tiles, count in counts.items())
    return best, f"weighted by their confidence, the objects of a sample image number {listed}"
