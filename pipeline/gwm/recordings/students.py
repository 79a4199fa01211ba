"""The fast path: a long video is cut into lessons, in each of which a student is distilled from the model.

A lesson passes the stages of `gwm segment` like a chunk, and leaves two files in the output: students/UNIT.safetensors,
and UNIT.json, which says for which frames the student may stand in. The video's chunks are planned in the next round.
The method is `gwm_model/learning/distillation.py`.
"""

import json
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import cv2
import numpy as np

from gwm.common import storage
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.datasets.dataset import Dataset, unit_id
from gwm.datasets.ledger import READERS, ShardEntry
from gwm.datasets.units import Outcome, Timed
from gwm.media.frames import FrameList
from gwm.media.images import encode_image
from gwm.media.video import MissingFramesError
from gwm_model.images import InputSize, anchor_positions, decode_image, downscaled_size, scaled_size

if TYPE_CHECKING:  # they import torch, which the stages around the network do without
    from gwm_model.inference.object_finder import ObjectFinder
    from gwm_model.inference.student import Student

FOLDER = "students"
FEWEST_FRAMES = 512
"""A lesson takes as long as the full model does for some 150 frames, and may be in vain."""
LESSON_FRAMES, SECTION_FRAMES = 12_288, 256
"""A student serves at most the first number of frames, and is checked once for each of the second."""
CANDIDATE_EVERY, MOST_CANDIDATES = 8, 512
"""Frames of a lesson among which the taught and checked ones are chosen."""
INPUT_SCALE = 0.7
"""Relative to the model's input. With half of its pixels a student is as close to it, and twice as fast."""
FRAMES_AT_ONCE = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """What a lesson has found: the content of its JSON file."""

    source: str
    keys: str
    """Those of the video's shards, in hex: a file that is replaced gets others."""
    usable: Sequence[Sequence[int]] = ()
    """Start and stop of the frames for which the student stands in, counted among those that are segmented."""
    num_taught: int = 0
    agreements: Sequence[float] = ()
    """With the full model, on the untaught frames that were checked there."""


@dataclass(slots=True, kw_only=True)
class Lesson(Timed):
    """A part of a video, on its way to a student."""

    url: str
    """Of its files, without their suffixes."""
    source: str
    edges: Sequence[int]
    """Where its sections begin, and where the last one ends."""
    positions: Sequence[int]
    """Those of its candidates."""
    files: FrameList
    size_px: tuple[int, int]
    keys: bytes = b""
    pictures: dict[int, bytes] = field(default_factory=dict)
    """The candidates that could be decoded, as downscaled JPEGs by position."""

    def verdict(self) -> Verdict | None:
        """None until the lesson has been given."""
        return _read_verdict(f"{self.url}.json") if storage.exists(f"{self.url}.json") else None

    def load(self, limits: DecodeLimits) -> None:
        """Decodes the candidates; what is wrong with a frame is said by its chunk."""
        size = downscaled_size(*self.size_px)
        for start in range(0, len(self.positions), FRAMES_AT_ONCE):
            some = range(start, min(start + FRAMES_AT_ONCE, len(self.positions)))
            try:
                frames = self.files.pick(some).read(*size, limits, keep_open=some.stop < len(self.positions))
            except MissingFramesError:
                continue
            except UnitError:
                return
            for place, frame in zip(some, frames, strict=True):
                self.pictures[self.positions[place]] = encode_image(frame.transpose(1, 2, 0))


def lessons_of(
    output: Dataset, video: str, files: FrameList, size_px: tuple[int, int], source: str
) -> list[Lesson]:
    """The lessons of a video with these frames; none if it is short. `video` is the name of its unit."""
    if len(files) < FEWEST_FRAMES:
        return []
    edges = [*range(0, len(files) - SECTION_FRAMES // 2, SECTION_FRAMES), len(files)]
    parts = np.linspace(0, len(edges) - 1, math.ceil(len(files) / LESSON_FRAMES) + 1).round().astype(int)
    lessons = []
    for first, last in pairwise(parts.tolist()):
        start, count = edges[first], edges[last] - edges[first]
        positions = [
            start + at for at in anchor_positions(count, min(MOST_CANDIDATES, count // CANDIDATE_EVERY))
        ]
        url = storage.join(output.url, FOLDER, unit_id(video, "lesson", start))
        lessons.append(
            Lesson(
                url=url,
                source=source,
                edges=edges[first : last + 1],
                positions=positions,
                files=files.pick(positions),
                size_px=size_px,
            )
        )
    return lessons


def student_inputs(inputs: InputSize, size_px: tuple[int, int]) -> InputSize:
    """The size at which a student sees a video; never larger than that."""
    scale = min(INPUT_SCALE, math.sqrt(math.prod(size_px) / math.prod(inputs.size)))
    return InputSize(scaled_size(inputs.size, scale, 16), 16)


def give(lesson: Lesson, finder: "ObjectFinder") -> Outcome:
    """Distils the student of a loaded lesson, and writes its files."""
    from safetensors.torch import save

    from gwm_model.inference.student import thumbnail
    from gwm_model.learning.distillation import distil

    pictures, inputs = [*lesson.pictures.values()], student_inputs(finder.inputs, lesson.size_px)
    size = inputs.for_image(*lesson.size_px)

    def frame_at(place: int) -> np.ndarray:
        pixels = cv2.resize(decode_image(pictures[place]), size[::-1], interpolation=cv2.INTER_AREA)
        return np.ascontiguousarray(pixels.transpose(2, 0, 1))

    def teacher(places: Sequence[int]) -> list[np.ndarray]:
        found = finder.segment_frames([pictures[place] for place in places], downscaled_size(*lesson.size_px))
        return [
            cv2.resize(each.mask.astype(np.float32), size[::-1], interpolation=cv2.INTER_AREA)
            for each in found
        ]

    facts: dict[str, Any] = {}
    if pictures:
        sections = (np.searchsorted(lesson.edges, [*lesson.pictures], side="right") - 1).tolist()
        thumbnails = np.stack([thumbnail(frame_at(place)) for place in range(len(pictures))])
        made = None
        with suppress(FloatingPointError):  # the video's chunks say so
            made = distil(frame_at, thumbnails, sections, teacher, finder.device)
        if made is not None and made.student is not None:
            state = {name: each.cpu().contiguous() for name, each in made.student.state_dict().items()}
            storage.write_bytes(f"{lesson.url}.safetensors", save(state))
            usable = [
                span
                for span, is_usable in zip(pairwise(lesson.edges), made.is_usable, strict=False)
                if is_usable
            ]
            facts = {
                "usable": usable,
                "num_taught": made.num_taught,
                "agreements": [round(a, 3) for a in made.agreements],
            }
    verdict = Verdict(source=lesson.source, keys=lesson.keys.hex(), **facts)
    storage.write_json(f"{lesson.url}.json", asdict(verdict))
    return Outcome(status="done", source=lesson.source, num_units=0, seconds=lesson.seconds, is_lesson=True)


def load_student(url: str, device: str) -> "Student":
    """The student of a lesson; GwmError if its file is damaged."""
    from safetensors import SafetensorError
    from safetensors.torch import load

    from gwm_model.inference.student import Student

    try:
        return Student.of(load(storage.read_bytes(f"{url}.safetensors"))).to(device)
    except (SafetensorError, KeyError) as error:
        raise GwmError(
            f"{url}.safetensors is damaged: delete {url}.json, and run the command again."
        ) from error


def fast_path_summary(output: Dataset, entries: Iterable[ShardEntry]) -> dict[str, Any]:
    """The summary's `fast_path`, if any video had a lesson: which share of all frames went which way."""
    videos = Counter[tuple[str, str]]()
    for entry in (each for each in entries if each.is_video):
        videos[entry.source, entry.keys.hex()] += entry.num_rows
    urls = (
        storage.list_folder(storage.join(output.url, FOLDER)) if sum(videos.values()) >= FEWEST_FRAMES else []
    )
    with ThreadPoolExecutor(READERS) as threads:
        every = threads.map(_read_verdict, [url for url in urls if url.endswith(".json")])
        verdicts = [each for each in every if (each.source, each.keys) in videos]
    if not verdicts:
        return {}
    share = min(
        1.0, sum(stop - start for each in verdicts for start, stop in each.usable) / sum(videos.values())
    )
    agreements = [score for each in verdicts for score in each.agreements]
    checked = {"agreement": round(float(np.mean(agreements)), 3)} if agreements else {}
    return {"fast_path": {"student": round(share, 3), "full_model": round(1 - share, 3), **checked}}


def _read_verdict(url: str) -> Verdict:
    try:
        return Verdict(**json.loads(storage.read_bytes(url)))
    except (ValueError, TypeError, RecursionError) as error:
        raise GwmError(f"{url} is damaged: delete it, and run the command again.") from error
