"""Resolves the option `tiles` to a number: the model's default, or for `auto` the best in trials on a few images."""

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from gwm.common.console import Progress, inform, say
from gwm.common.errors import UnitError
from gwm.config import FrameSelection, SegmentConfig
from gwm.engine.planning import check_size
from gwm.engine.resolve import with_original_decoding
from gwm.formats.model import Model, open_predictor
from gwm.formats.record import DatasetRecord
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import find_images, unpacked
from gwm.masks.chunks import LoadedImages
from gwm.masks.load_chunk import load_frames_as_stills, load_stills
from gwm.media.frames import FrameList, all_frames
from gwm.media.images import Mask
from gwm.media.video import close_video, probe
from gwm.roi import RegionsOfInterest
from gwm_model.config import MAX_TILES, RefineConfig
from gwm_model.detector.scale import TileChoice, Trial, choose_tiles
from gwm_model.images import Downscaled, anchor_positions, as_pixels
from gwm_model.postprocessing.boxes import size
from gwm_model.stills import Downscaler

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.predictor import Predictor

NUM_LISTED = 1024
"""The sample is spread over this many of the first inputs."""
NUM_SAMPLED = 6
"""The number of images in the sample."""


class SampleImage(NamedTuple):
    """An image or a frame on which numbers of tiles are tried."""

    image: Downscaled
    size_px: tuple[int, int]
    watched: Mask | None
    """Its region of interest, if it has one."""


def with_chosen_tiles(
    config: SegmentConfig, model: Model | None, existing: DatasetRecord | None, inputs: Iterable[Source] = ()
) -> SegmentConfig:
    """Returns the config with a number of tiles: the given one, an earlier run's, the model's, or that of `auto`."""
    if isinstance(config.tiles, int):
        return config
    if existing is not None:
        choice = TileChoice(existing.number("tiles") or 1, "the output was started with it")
    elif model is None:
        return replace(config, tiles=1)
    elif config.tiles is None:
        return replace(config, tiles=_default_tiles(model, with_objects=config.write_objects))
    elif model.capabilities.own_downscaler:
        choice = TileChoice(1, f"{model.capabilities.name} has learned the size of its objects")
    elif model.finds_instances:
        choice = _best_on_sample(with_original_decoding(config, inputs, None), model)
    else:
        choice = TileChoice(
            1, "only a model with an instance head, as from gwm train, can compare several numbers"
        )
    if config.tiles == "auto":
        say(f"gwm: tiles=auto chose tiles={choice.tiles}: {choice.reason}.")
    return replace(config, tiles=choice.tiles)


def _default_tiles(model: Model, *, with_objects: bool) -> int:
    """Returns the model's own tiles, and tells the user if it has any."""
    tiles = model.predictor.calibration.default_tiles(with_objects=with_objects)
    if tiles > 1:
        inform(
            f"gwm: this model has learned small objects, so its default is tiles={tiles}. For objects of another size "
            "than in its training, give tiles=auto."
        )
    return tiles


def _best_on_sample(config: SegmentConfig, model: Model) -> TileChoice:
    """Finds the objects of a few images with several numbers of tiles, and returns the best number."""
    sample = [*_sample(config, Downscaler.of(model.inputs, config.refine, MAX_TILES))]
    if not sample:
        return TileChoice(
            model.default_tiles, "the first inputs have no readable image for which tiles are used"
        )
    by_longer_side = sorted((image.size_px for image in sample), key=max)
    typical_size_px = by_longer_side[len(sample) // 2]
    shrinkage = max(typical_size_px) / max(model.inputs.for_image(*typical_size_px))
    without_refinement = RefineConfig(method="none", remove_bars=config.refine.remove_bars)
    on_driver = replace(config, precision="auto", batch_size=None, refine=without_refinement, flow=None)

    def trial(tiles: int) -> Trial:
        predictor = open_predictor(replace(on_driver, tiles=tiles), model, "cpu")
        found = _find_objects(predictor, sample, model.inputs.side_px)
        progress.advance()
        return found

    with Progress("choosing tiles", unit="trials") as progress:
        return choose_tiles(model.predictor.calibration, shrinkage, trial)


def _find_objects(predictor: "Predictor", sample: Sequence[SampleImage], input_side_px: float) -> Trial:
    """Finds the objects in a sample's regions of interest; returns their sizes and the sum of their confidences.

    Only objects of the default confidence count. Sizes are in pixels of the network's input.
    """
    from gwm_model.detector.interface import DecodingRequest  # it imports torch

    sizes = []
    total_confidence = 0.0
    for image, size_px, watched in sample:
        (output,) = predictor.predict([predictor.downscaler(as_pixels(image))])
        if not output.raw_objects:
            continue
        request = DecodingRequest(size_px=size_px, within=watched)
        image_side_px = math.prod(size_px) ** 0.5
        for instance in output.raw_objects.decode(request):
            sizes.append(size(np.array(instance.box)) * input_side_px / image_side_px)
            total_confidence += instance.confidence
    return Trial(np.array(sizes), total_confidence)


def _sample(config: SegmentConfig, downscaler: Downscaler) -> Iterator[SampleImage]:
    """Yields a few images and frames of the first inputs. All parts of a job pick the same."""
    limits = config.decode
    regions = RegionsOfInterest.given(limits)
    sources = _first_tiled_inputs(config)
    for index in anchor_positions(len(sources), NUM_SAMPLED):
        source = sources[index]
        with suppress(UnitError):  # the masks job reports it
            if source.kind == "image":
                loaded = load_stills(FrameList(kind="files", urls=(source.url,)), limits, downscaler)
            else:
                num_frames = math.ceil(NUM_SAMPLED / len(sources))
                loaded = _load_some_frames(source, num_frames, limits, downscaler)
            for image, size_px in zip(loaded.pictures, loaded.readable(loaded.sizes_px), strict=True):
                yield SampleImage(image, size_px, regions.watched(source.name, size_px))


def _first_tiled_inputs(config: SegmentConfig) -> list[Source]:
    """Returns those of the first inputs, also within archives, for which the job would use tiles."""
    files = find_images(config.images, frames=config.frames, archives=True, limits=config.decode)
    sources = unpacked(islice(files, NUM_LISTED), config.decode, NUM_LISTED, frames=config.frames)
    first_sources = islice(sources, NUM_LISTED)
    return [source for source in first_sources if source.kind == "image" or config.allows_head_on_frames]


def _load_some_frames(
    video: Source, count: int, selection: FrameSelection, downscaler: Downscaler
) -> LoadedImages:
    """Reads frames that are spread evenly over those of a video that the job will segment."""
    index = sandboxed(selection, probe, video)
    size_px = index.height_px, index.width_px
    check_size(video, *size_px, selection)
    selected = index.selected(selection)
    numbers = selected[anchor_positions(len(selected), count)].tolist()
    loaded = load_frames_as_stills(all_frames(video, index).pick(numbers), size_px, selection, downscaler)
    sandboxed(selection, close_video)
    return loaded
