"""Chooses the images and frames that the teacher labels.

Folders get shares by their sizes. Within these, files and frames are drawn at random by `seed`, so that all hours of
the day occur. At most a quarter of `max_frames` videos get reference frames.
"""

import math
import posixpath
import random
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from gwm.common.console import Progress, counted, printable, say, without_secrets
from gwm.config import DistillConfig
from gwm.extras.distill.references import (
    MAX_REFERENCES,
    MIN_REFERENCES,
    REFERENCES_PER_PLACE,
    input_of,
)
from gwm.inputs.kinds import Source
from gwm.inputs.sources import Spread, unpacked
from gwm.labels.truth.pictures import Picture
from gwm_model.images import anchor_positions

MAX_LISTED = 1_000_000
"""The sample is drawn from the first so many inputs, whose listing takes a minute or two in a bucket."""
LISTED_AT_ONCE = 1_000
CANDIDATES_PER_PLACE = 64
"""So many random inputs are kept for each place of the sample. They stand for the sizes of the folders."""
SMALL_FOLDERS_SHARE = 1 / 4
"""Up to this share of the places goes to folders that are too small to get one by their size."""
MOVING_SHARE = 1 / 2
"""This share of the videos' places goes to frames in which the teacher's flow has found motion."""
ARCHIVES_OPENED = 32
MAX_VIDEO_WEIGHT = 40
"""A video's frames are alike, so it counts as at most this many images, in training and for the input size."""


class Draw(NamedTuple):
    """One input of the sample."""

    number: int
    source: Source
    num_frames: int
    """So many frames are spread over it."""
    num_references: int = 0
    """The most reference frames, if it is a video whose motion corrects the labels."""
    moving_frames: Sequence[int] = ()
    """The indices of further frames, in which something is known to move."""
    seed: int = 0

    @property
    def name(self) -> str:
        """The start of the names of its copies."""
        return f"input-{self.number:07d}"


def one_in_each_span(num_items: int, num_spans: int, generator: random.Random) -> list[int]:
    """Returns a random position in each of up to so many equal spans.

    Equal steps would meet the same hour of every day, in hourly files as in a long recording.
    """
    return [generator.choice(span) for span in _spans(num_items, num_spans)]


def _spans(num_items: int, num_spans: int) -> list[range]:
    count = min(num_items, num_spans)
    return [range(span * num_items // count, (span + 1) * num_items // count) for span in range(count)]


class _Candidates:
    """Keeps, in bounded memory, what is needed to choose up to `max_places` of any number of inputs."""

    def __init__(self, max_places: int, seed: int) -> None:
        self.num_inputs = 0
        self._max_places = max_places
        self._random = random.Random(seed)  # noqa: S311  no secret
        self._reservoir: list[Source] = []
        self._first_by_folder: list[dict[str, Source]] = []
        """For each depth, the first input below each folder. It stops growing once they outnumber the places."""
        self._last_folder: str | None = None

    def add(self, source: Source) -> None:
        self.num_inputs += 1
        if len(self._reservoir) < CANDIDATES_PER_PLACE * self._max_places:
            self._reservoir.append(source)
        elif (index := self._random.randrange(self.num_inputs)) < len(self._reservoir):
            self._reservoir[index] = source
        if (folder := posixpath.dirname(source.name)) != self._last_folder:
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
        chosen = self._by_folder_size(num_places)
        self._random.shuffle(chosen)
        return chosen

    @property
    def _camera_depth(self) -> int:
        """The depth of the folders that may be cameras: the first at which there are several."""
        depths = (depth for depth, folders in enumerate(self._first_by_folder) if len(folders) > 1)
        return next(depths, 0)

    def _drawn_from(self, span: Sequence[Source]) -> Source:
        """Draws an input of the camera in a span's middle. So cameras get even shares, and hours are left to chance."""
        depth = self._camera_depth
        camera = _folder_at(depth, span[len(span) // 2])
        return self._random.choice([source for source in span if _folder_at(depth, source) == camera])

    def _by_folder_size(self, num_places: int) -> list[Source]:
        """Gives each folder its share of the places, and one to those that get none, from the top level down."""
        in_order = sorted(self._reservoir, key=lambda source: posixpath.split(source.name))
        chosen = [
            self._drawn_from(in_order[span.start : span.stop]) for span in _spans(len(in_order), num_places)
        ]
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
    config: DistillConfig,
    inputs: Iterable[Source],
    examples: Collection[Picture],
    moving_frames: Sequence[tuple[str, int]] = (),
) -> list[Draw]:
    """Spreads `max_frames` over the inputs that are no examples. Stills and videos get half each, if they can.

    Some places of the videos go to `moving_frames`, each a video's name and an index, so that rare objects are seen.
    """
    budget = config.max_frames
    example_urls = {picture.source.url for picture in examples if picture.frame_index is None}
    moving_names = {name for name, _ in moving_frames}
    all_stills = _Candidates(budget, config.seed)
    all_videos = _Candidates(budget, config.seed)
    with_motion: dict[str, Source] = {}
    top_folders: set[str] = set()
    with Progress("listing", unit="inputs") as progress:
        for source in _with_members(config, _first_inputs(inputs, progress)):
            if source.url in example_urls:
                continue
            top_folders.add(_folder_at(0, source))
            if source.kind == "image":
                all_stills.add(source)
            elif source.name in moving_names:
                with_motion[source.name] = source
            else:
                all_videos.add(source)
    num_videos = all_videos.num_inputs + len(with_motion)
    stills = all_stills.choose(budget // 2 if num_videos else budget)
    listed_frames = [(with_motion[name], index) for name, index in moving_frames if name in with_motion]
    draws = [Draw(0, still, 1) for still in stills]
    draws += _draws_of_videos(all_videos, listed_frames, budget - len(stills))
    draws.sort(key=lambda draw: draw.source.name)
    _say_left_out([draw.source for draw in draws], num_videos, len(top_folders))
    return [draw._replace(number=number, seed=config.seed) for number, draw in enumerate(draws)]


def _draws_of_videos(
    others: _Candidates, moving_frames: Sequence[tuple[Source, int]], num_places: int
) -> list[Draw]:
    """Shares places between frames that are known to move, and frames from all over the videos."""
    taken = defaultdict[Source, list[int]](list)
    for position in anchor_positions(len(moving_frames), int(MOVING_SHARE * num_places)):
        video, index = moving_frames[position]
        taken[video].append(index)
    for video in dict.fromkeys(video for video, _ in moving_frames):
        if video not in taken:
            others.add(video)
    num_spread = num_places - sum(map(len, taken.values()))
    videos = [*others.choose(num_spread), *taken]
    return [
        Draw(0, video, math.ceil((num_spread - rank) / len(videos)), moving_frames=taken.get(video, ()))
        for rank, video in enumerate(videos)
    ]


def _say_left_out(chosen: Sequence[Source], num_videos: int, num_folders: int) -> None:
    """Warns if the sample has nothing of some videos or top folders, each of which may be a camera."""
    lacking_videos = num_videos - sum(source.kind != "image" for source in chosen)
    lacking_folders = num_folders - len({_folder_at(0, source) for source in chosen})
    parts = [
        f"{lacking:,} of the {counted(total, kind)}"
        for lacking, total, kind in (
            (lacking_videos, num_videos, "video"),
            (lacking_folders, num_folders, "folder"),
        )
        if lacking
    ]
    if parts:
        say(
            f"gwm: warning: the sample has nothing of {', and of '.join(parts)}. If these are other cameras, the "
            "detector may fail on them: distill into another output with a max_frames of several for each camera."
        )


def with_references(draws: Sequence[Draw], max_frames: int) -> list[Draw]:
    """Shares the reference frames among the videos. If they are too many for that, only some get any."""
    budget = max(MAX_REFERENCES, REFERENCES_PER_PLACE * max_frames)
    num_watched = budget // MIN_REFERENCES
    videos = [draw for draw in draws if draw.source.kind != "image"]
    moving = [draw.number for draw in videos if draw.moving_frames]
    watched = {
        moving[position] for position in anchor_positions(len(moving), int(MOVING_SHARE * num_watched))
    }
    others = [draw.number for draw in videos if draw.number not in watched]
    watched |= {others[position] for position in anchor_positions(len(others), num_watched - len(watched))}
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
