"""Chooses the images and frames that the teacher labels, and copies them into one folder of JPEG files."""

import math
import posixpath
import random
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

import numpy as np

from gwm.common.console import Progress, printable, say, without_secrets
from gwm.common.errors import UnitError
from gwm.config import DistillConfig, FrameSelection
from gwm.engine.planning import check_size
from gwm.engine.stage import Stage
from gwm.extras.distill.references import (
    MAX_REFERENCES,
    MIN_REFERENCES,
    REFERENCE_PIXELS,
    REFERENCES_PER_PLACE,
    References,
    copy_name,
    input_of,
)
from gwm.formats import ownership
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.sources import Spread, unpacked
from gwm.io import storage
from gwm.labels.truth.pictures import Picture
from gwm.masks.load_chunk import load_stills
from gwm.media.frames import FrameList, all_frames, channels_last, closing_video
from gwm.media.video import probe
from gwm.roi import RegionsOfInterest
from gwm_model.detector.compact.familiarity import grey_outside
from gwm_model.images import Image, anchor_positions, as_pixels, downscaled_size, encode_image
from gwm_model.stills import Downscaler

SAMPLE = "sample"
REFERENCES = "references"
"""The folders in the work folder with the copies."""
MAX_LISTED = 1_000_000
"""The sample is drawn from the first so many inputs, whose listing takes a minute or two in a bucket."""
LISTED_AT_ONCE = 1_000
CANDIDATES_PER_PLACE = 64
"""So many random inputs are kept for each place of the sample. They stand for the sizes of the folders."""
SMALL_FOLDERS_SHARE = 1 / 4
"""Up to this share of the places goes to folders that are too small to get one by their size."""
ARCHIVES_OPENED = 32
MAX_VIDEO_WEIGHT = 40
"""A video's frames are alike, so in training they together count for at most so many images."""


class Draw(NamedTuple):
    """One input of the sample."""

    number: int
    source: Source
    num_frames: int
    num_references: int = 0
    """The most reference frames, if it is a video whose motion corrects the labels."""

    @property
    def name(self) -> str:
        """The start of the names of its copies."""
        return f"input-{self.number:07d}"


class Copied(NamedTuple):
    """What has become of a `Draw`."""

    titles: dict[str, str]
    """The name of each image or frame for people, by the name of its copy."""
    error: str = ""
    references: References | None = None


class _Candidates:
    """Keeps, in bounded memory, what is needed to choose up to `max_places` of any number of inputs."""

    def __init__(self, max_places: int, seed: int) -> None:
        self.num_inputs = 0
        self._max_places = max_places
        self._seed = seed
        self._random = random.Random(seed)  # noqa: S311  no secret
        self._spread = Spread[Source](max_places)
        self._reservoir: list[Source] = []
        self._first_by_folder: list[dict[str, Source]] = []
        """For each depth, the first input below each folder. It stops growing once they outnumber the places."""
        self._last_folder: str | None = None
        self._has_several_folders = False

    def add(self, source: Source) -> None:
        self.num_inputs += 1
        self._spread.add(source)
        if len(self._reservoir) < CANDIDATES_PER_PLACE * self._max_places:
            self._reservoir.append(source)
        elif (index := self._random.randrange(self.num_inputs)) < len(self._reservoir):
            self._reservoir[index] = source
        if (folder := posixpath.dirname(source.name)) != self._last_folder:
            self._has_several_folders = self._last_folder is not None
            self._last_folder = folder
            self._note_folders_of(source)

    def _note_folders_of(self, source: Source) -> None:
        for depth in range(source.name.count("/") + 1):
            if depth == len(self._first_by_folder):
                self._first_by_folder.append({})
            if len(self._first_by_folder[depth]) <= self._max_places:
                self._first_by_folder[depth].setdefault(_folder_at(depth, source), source)

    def choose(self, num_places: int) -> list[Source]:
        """Returns up to so many inputs, in a random order."""
        chosen = self._by_folder_size(num_places) if self._has_several_folders else self._spread.chosen()
        random.Random(self._seed).shuffle(chosen)  # noqa: S311  no secret
        return chosen[:num_places]

    def _by_folder_size(self, num_places: int) -> list[Source]:
        """Gives each folder its share of the places, and one to those that get none, from the top level down."""
        in_order = sorted(self._reservoir, key=lambda source: posixpath.split(source.name))
        chosen = [in_order[position] for position in anchor_positions(len(in_order), num_places)]
        room = math.ceil(SMALL_FOLDERS_SHARE * num_places)
        for depth, firsts in enumerate(self._first_by_folder):
            present = {_folder_at(depth, source) for source in chosen}
            missing = [source for folder, source in firsts.items() if folder not in present]
            if len(missing) > room or len(present) + len(missing) > num_places:
                break
            room -= len(missing)
            for source in missing:
                _give_up_a_place(chosen, depth)
                chosen.append(source)
        return chosen


def _folder_at(depth: int, source: Source) -> str:
    """Returns the folder of an input, or the one above it at this depth. The top folders have the depth 0."""
    return "/".join(source.name.split("/")[:-1][: depth + 1])


def _give_up_a_place(chosen: list[Source], depth: int) -> None:
    """Removes an input of the folder that has the most, among the folders of one depth."""
    ((fullest, _),) = Counter(_folder_at(depth, source) for source in chosen).most_common(1)
    members = [source for source in chosen if _folder_at(depth, source) == fullest]
    chosen.remove(members[len(members) // 2])


def choose_sample(
    config: DistillConfig, inputs: Iterable[Source], examples: Collection[Picture]
) -> list[Draw]:
    """Spreads `max_frames` over the inputs that are no examples. Stills and videos get half each, if they can."""
    budget = config.max_frames
    example_urls = {picture.source.url for picture in examples if picture.frame_index is None}
    all_stills = _Candidates(budget, config.seed)
    all_videos = _Candidates(budget, config.seed)
    with Progress("listing", unit="inputs") as progress:
        for source in _with_members(config, _first_inputs(inputs, progress)):
            if source.url not in example_urls:
                (all_stills if source.kind == "image" else all_videos).add(source)
    stills = all_stills.choose(budget // 2 if all_videos.num_inputs else budget)
    num_frames = budget - len(stills)
    videos = all_videos.choose(num_frames)
    counts = dict.fromkeys(stills, 1)
    for rank, video in enumerate(videos):
        counts[video] = math.ceil((num_frames - rank) / len(videos))
    in_order = sorted(counts, key=lambda source: source.name)
    return [Draw(number, source, counts[source]) for number, source in enumerate(in_order)]


def with_references(draws: Sequence[Draw], max_frames: int) -> list[Draw]:
    """Shares the reference frames among the videos. If they are too many for that, only some get any."""
    videos = [draw for draw in draws if draw.source.kind != "image"]
    budget = max(MAX_REFERENCES, REFERENCES_PER_PLACE * max_frames)
    watched = {
        videos[position].number for position in anchor_positions(len(videos), budget // MIN_REFERENCES)
    }
    count = min(MAX_REFERENCES, budget // max(1, len(watched)))
    return [draw._replace(num_references=count) if draw.number in watched else draw for draw in draws]


def _first_inputs(inputs: Iterable[Source], progress: Progress) -> Iterator[Source]:
    """Yields up to MAX_LISTED inputs, and warns if there are more."""
    remaining = iter(inputs)
    allowed = islice(remaining, MAX_LISTED)
    while listed := [*islice(allowed, LISTED_AT_ONCE)]:
        yield from listed
        progress.advance(len(listed))
    if (first_unlisted := next(remaining, None)) is not None:
        name = printable(without_secrets(first_unlisted.name))
        say(
            f"gwm: warning: the sample is drawn from the first {MAX_LISTED:,} inputs only, so the detector sees "
            f"nothing from {name} on. If later inputs show other scenes, give a pattern or a list that names some "
            "inputs of each, with another output."
        )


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
    inputs = {name: input_of(name) for name in names}
    num_copies = Counter(inputs.values())
    return {name: min(1.0, MAX_VIDEO_WEIGHT / num_copies[source]) for name, source in inputs.items()}


class CopySample(Stage[Draw, Copied]):
    """The stage that decodes the sample and its reference frames. Outside a region of interest, they become grey."""

    def __init__(
        self, work_url: str, selection: FrameSelection, side_px: int, examples: Sequence[Picture]
    ) -> None:
        self._folder = storage.join(work_url, SAMPLE)
        self._references_folder = storage.join(work_url, REFERENCES)
        self._selection = selection
        self._side_px = side_px
        self._example_titles = {picture.title for picture in examples}
        self._regions = RegionsOfInterest.given(selection)

    def work(self, unit: Draw) -> Iterator[Copied]:
        """Copies an image, or some frames of a video. If that fails, the frames before the fault are kept."""
        titles: dict[str, str] = {}
        references = None
        try:
            if unit.source.kind == "image":
                self._copy(unit, Picture(unit.source), self._still(unit.source), titles)
            else:
                references = self._copy_frames(unit, titles)
        except UnitError as error:
            yield Copied(titles, printable(without_secrets(str(error))))
        else:
            yield Copied(titles, references=references)

    def _copy(self, unit: Draw, picture: Picture, image: Image, titles: dict[str, str]) -> None:
        """Writes an image unless it is an example, and adds it to the titles of its input's copies."""
        if picture.title not in self._example_titles:
            name = copy_name(unit.name, len(titles))
            ownership.write_bytes(storage.join(self._folder, name), encode_image(image), ownership.proven)
            titles[name] = printable(without_secrets(picture.title))

    def _still(self, source: Source) -> Image:
        files = FrameList(kind="files", urls=(source.url,))
        loaded = load_stills(files, self._selection, Downscaler(self._side_px))
        if error := loaded.errors[0]:
            raise UnitError(error)
        return self._watched(as_pixels(loaded.pictures[0]), source, loaded.sizes_px[0])

    def _copy_frames(self, unit: Draw, titles: dict[str, str]) -> References | None:
        """Copies a video's frames and any reference frames, in one pass."""
        index = sandboxed(self._selection, probe, unit.source)
        size_px = index.height_px, index.width_px
        check_size(unit.source, *size_px, self._selection)
        selected = index.selected(self._selection)
        frames = all_frames(unit.source, index)
        copied_px = downscaled_size(*size_px, self._side_px)
        sampled = selected[anchor_positions(len(selected), unit.num_frames)].tolist()
        num_references = min(
            unit.num_references, max(MIN_REFERENCES, REFERENCE_PIXELS // math.prod(copied_px))
        )
        references = selected[anchor_positions(len(selected), num_references)].tolist()
        with closing_video(self._selection):
            for number in sorted({*sampled, *references}):
                (frame,) = frames.pick([number]).read(*copied_px, self._selection, keep_open=True)
                image = self._watched(channels_last(frame), unit.source, size_px)
                if number in sampled:
                    self._copy(unit, Picture(unit.source, number), image, titles)
                if number in references:
                    name = copy_name(unit.name, references.index(number))
                    ownership.write_bytes(
                        storage.join(self._references_folder, name), encode_image(image), ownership.proven
                    )
        if not references:
            return None
        duration_s = float(np.ptp(index.at_rate(self._selection.frame_rate).times_s[selected]))
        is_sampled = [number in sampled for number in references]
        return References(self._references_folder, unit.name, is_sampled, duration_s)

    def _watched(self, image: Image, source: Source, size_px: tuple[int, int]) -> Image:
        region = self._regions.watched(source.name, size_px)
        return image if region is None else grey_outside(image, region)
