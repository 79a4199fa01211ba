"""Chooses the images and frames that the teacher labels, and copies them into one folder of JPEG files."""

import heapq
import math
import posixpath
import random
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

import numpy as np

from gwm.common.console import printable, without_secrets
from gwm.common.errors import UnitError
from gwm.config import DistillConfig, FrameSelection
from gwm.engine.planning import check_size
from gwm.engine.stage import Stage
from gwm.formats import ownership
from gwm.formats.truth.pictures import Picture
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import Spread, unpacked
from gwm.io import storage
from gwm.masks.load_chunk import load_stills
from gwm.media.frames import FrameList, all_frames, channels_last, closing_video
from gwm.media.video import probe
from gwm.roi import RegionsOfInterest
from gwm_model.detector.compact.augmentation import PADDING
from gwm_model.images import Image, anchor_positions, as_pixels, downscaled_size, encode_image, resize_map
from gwm_model.stills import Downscaler

ARCHIVES_OPENED = 32
MAX_VIDEO_WEIGHT = 40
"""A video's frames are alike, so in training they together count for at most so many images."""


class Draw(NamedTuple):
    """One input of the sample."""

    number: int
    source: Source
    num_frames: int


class Copied(NamedTuple):
    """What has become of a `Draw`."""

    titles: dict[str, str]
    """The name of each image or frame for people, by the name of its copy."""
    error: str = ""


class _FairChoice:
    """Keeps up to `count` sources in bounded memory: one of each folder first, then a second of each, and so on."""

    def __init__(self, count: int, seed: int) -> None:
        self._count = count
        self._random = random.Random(seed)  # noqa: S311  no secret
        self._heap: list[tuple[int, float, Source]] = []

    def add_folder(self, sources: list[Source]) -> None:
        self._random.shuffle(sources)
        for rank, source in enumerate(sources):
            push = heapq.heappush if len(self._heap) < self._count else heapq.heappushpop
            push(self._heap, (-rank, self._random.random(), source))

    def best_first(self) -> list[Source]:
        return [source for _, _, source in sorted(self._heap, reverse=True)]


def choose_sample(
    config: DistillConfig, inputs: Iterable[Source], examples: Collection[Picture]
) -> list[Draw]:
    """Spreads `max_frames` over the inputs that are no examples. Stills and videos get half each, if they can."""
    budget = config.max_frames
    example_urls = {picture.source.url for picture in examples if picture.frame_index is None}
    choices = {kind: _FairChoice(budget, config.seed) for kind in ("stills", "videos")}
    sources = (source for source in _with_members(config, inputs) if source.url not in example_urls)
    for _, of_folder in groupby(sources, lambda source: posixpath.dirname(source.name)):
        spreads = {kind: Spread[Source](budget) for kind in choices}
        for source in of_folder:
            spreads["stills" if source.kind == "image" else "videos"].add(source)
        for kind, spread in spreads.items():
            choices[kind].add_folder(spread.chosen())
    videos = choices["videos"].best_first()
    stills = choices["stills"].best_first()[: budget // 2 if videos else budget]
    num_frames = budget - len(stills)
    counts = dict.fromkeys(stills, 1)
    for rank, video in enumerate(videos[:num_frames]):
        counts[video] = math.ceil((num_frames - rank) / len(videos))
    in_order = sorted(counts, key=lambda source: source.name)
    return [Draw(number, source, counts[source]) for number, source in enumerate(in_order)]


def _with_members(config: DistillConfig, inputs: Iterable[Source]) -> Iterator[Source]:
    """Yields the plain inputs, and then members of some archives that are spread over all."""
    archives = Spread[Source](ARCHIVES_OPENED)
    for source in inputs:
        if source.kind == "archive":
            archives.add(source)
        else:
            yield source
    members_of_each = ARCHIVES_OPENED * config.max_frames // max(1, len(archives.chosen()))
    yield from unpacked(archives.chosen(), config.decode, members_of_each, frames=bool(config.frames))


def training_weights(names: Iterable[str]) -> dict[str, float]:
    """Returns the weight of each copy that `CopySample` has made, so that long videos do not drown the other inputs."""
    inputs = {name: name.rpartition("-")[0] for name in names}
    num_copies = Counter(inputs.values())
    return {name: min(1.0, MAX_VIDEO_WEIGHT / num_copies[source]) for name, source in inputs.items()}


class CopySample(Stage[Draw, Copied]):
    """The stage that decodes the sample. What lies outside a region of interest becomes grey."""

    def __init__(
        self, folder: str, selection: FrameSelection, side_px: int, examples: Sequence[Picture]
    ) -> None:
        self._folder = folder
        self._selection = selection
        self._side_px = side_px
        self._example_titles = {picture.title for picture in examples}
        self._regions = RegionsOfInterest.given(selection)

    def work(self, unit: Draw) -> Iterator[Copied]:
        """Copies an image, or some frames of a video. If that fails, the frames before the fault are kept."""
        titles: dict[str, str] = {}
        try:
            for picture, image in (
                self._still(unit.source) if unit.source.kind == "image" else self._frames(unit)
            ):
                if picture.title not in self._example_titles:
                    name = f"input-{unit.number:07d}-{len(titles):07d}.jpg"
                    ownership.write_bytes(storage.join(self._folder, name), encode_image(image))
                    titles[name] = printable(without_secrets(picture.title))
        except UnitError as error:
            yield Copied(titles, printable(without_secrets(str(error))))
        else:
            yield Copied(titles)

    def _still(self, source: Source) -> Iterator[tuple[Picture, Image]]:
        files = FrameList(kind="files", urls=(source.url,))
        loaded = load_stills(files, self._selection, Downscaler(self._side_px))
        if error := loaded.errors[0]:
            raise UnitError(error)
        yield Picture(source), self._watched(as_pixels(loaded.pictures[0]), source, loaded.sizes_px[0])

    def _frames(self, unit: Draw) -> Iterator[tuple[Picture, Image]]:
        index = sandboxed(self._selection, probe, unit.source)
        size_px = index.height_px, index.width_px
        check_size(unit.source, *size_px, self._selection)
        selected = index.selected(self._selection)
        frames = all_frames(unit.source, index)
        copied_px = downscaled_size(*size_px, self._side_px)
        with closing_video(self._selection):
            for number in selected[anchor_positions(len(selected), unit.num_frames)].tolist():
                (frame,) = frames.pick([number]).read(*copied_px, self._selection, keep_open=True)
                yield Picture(unit.source, number), self._watched(channels_last(frame), unit.source, size_px)

    def _watched(self, image: Image, source: Source, size_px: tuple[int, int]) -> Image:
        region = self._regions.watched(source.name, size_px)
        if region is None:
            return image
        is_inside = resize_map(region, image.shape[:2]) > 0.5
        return np.where(is_inside[..., None], image, np.array(PADDING, np.uint8))
