"""The stages of the direct way: videos are surveyed, and each cohort of clips is loaded and teaches its student."""

import hashlib
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING

import cv2
import numpy as np

from gwm.common import storage
from gwm.common.console import Progress
from gwm.common.errors import UnitError
from gwm.common.torch_setup import set_up_torch
from gwm.config import SegmentConfig
from gwm.datasets.model import Model
from gwm.datasets.side_files import STUDENTS
from gwm.datasets.units import InputVideo
from gwm.job import Job
from gwm.media.frames import all_frames
from gwm.media.runs import Numbers, keyframes_before
from gwm.media.sandbox import sandboxed
from gwm.media.video import probe
from gwm.media.video_writer import small_size
from gwm.recordings.cameras import Cohort, Surveyed, record_url
from gwm.recordings.students import load_student, section_edges, student_file
from gwm.roi import RegionsOfInterest
from gwm.stage import Stage
from gwm.stages.plan_clips import check_size
from gwm_model.images import anchor_positions, decode_image, encode_image
from gwm_model.scene.views import THUMBNAIL_PX, main_view, thumbnail

if TYPE_CHECKING:  # it imports torch, which the stages around the network do without
    from gwm_model.cameras.teaching import Taught

SECTION_FRAMES = 512
SURVEYED = 7
CANDIDATE_EVERY, FEWEST_CANDIDATES, MOST_CANDIDATES = 16, 64, 384
"""Frames of a cohort, among which the taught and the checked ones are chosen."""
PAIRS_AT_ONCE = 16
LOADING_SHARE = 0.15


class SurveyVideo(Stage[InputVideo, Surveyed]):
    """Cuts a video into segments, and finds their views. What is wrong with it is said when its masks are made."""

    placed_as, is_shared = "load_chunk", True

    def __init__(self, job: Job[SegmentConfig], roi: RegionsOfInterest) -> None:
        self._job, self._roi = job, roi

    def work(self, unit: InputVideo) -> Iterator[Surveyed]:
        """Its segments; none if it cannot be read."""
        decode = self._job.config.decode
        try:
            index = sandboxed(decode, probe, unit.source)
            check_size(unit.source, *(size_px := (index.height_px, index.width_px)), decode)
            files, kept = all_frames(unit.source, index), index.selected(decode)
        except UnitError:
            return
        watched = self._roi.watched(unit.source.name, size_px, (THUMBNAIL_PX, THUMBNAIL_PX))
        roi = "" if watched is None else hashlib.sha256(watched.tobytes()).hexdigest()[:16]
        costs = kept - keyframes_before(index)[kept]
        for number, edges in enumerate(section_edges(len(kept), SECTION_FRAMES)):
            looked, view = _cheap(costs, edges, SURVEYED), None
            with suppress(UnitError):
                frames = files.pick(kept[looked].tolist()).read(128, 128, decode, skip_broken=True)
                view = main_view([*map(thumbnail, frames)], may_change=len(edges) > 2)
            positions = [] if view is None else _cheap(costs, edges, num_candidates(edges[-1] - edges[0]))
            yield Surveyed(
                url=record_url(self._job, unit, number),
                video=unit,
                edges=edges,
                is_last=edges[-1] == len(kept),
                size_px=size_px,
                setup=f"{index.width_px}x{index.height_px} {roi}".strip(),
                view=view,
                positions=positions,
                files=files.pick([int(kept[at]) + step for at in positions for step in (0, 1)]),
            )


def num_candidates(num_frames: int) -> int:
    """How many of so many frames are looked at."""
    return min(MOST_CANDIDATES, max(FEWEST_CANDIDATES, num_frames // CANDIDATE_EVERY))


def _cheap(costs: Numbers, edges: Sequence[int], count: int) -> list[int]:
    """A position in each of so many spans, never the last. It follows a keyframe, if the span has one."""
    every = np.arange(edges[0], edges[-1])
    spans = np.array_split(every, min(count, len(every) // 2)) if len(every) > 1 else []
    return [int(span[abs(costs[span[:-1]] - 1).argmin()]) for span in spans]


class LoadCohort(Stage[Cohort, Cohort]):
    """Decodes the frames that a cohort's student may be taught."""

    placed_as = "load_chunk"

    def __init__(self, job: Job[SegmentConfig]) -> None:
        self._limits, self._num_threads = job.config.decode, 1

    def load(self, device: str, num_threads: int) -> None:  # noqa: ARG002
        """Nothing; with a machine of its own, it decodes on several cores."""
        self._num_threads = min(num_threads, 4)

    def work(self, unit: Cohort) -> Iterator[Cohort]:
        """The cohort with `pictures`."""
        share = num_candidates(unit.num_frames) / unit.num_frames
        batches = []
        for number, segment in enumerate(unit.segments):
            places = anchor_positions(len(segment.positions), max(4, round(share * segment.num_frames)))
            batches += [
                (number, places[at : at + PAIRS_AT_ONCE]) for at in range(0, len(places), PAIRS_AT_ONCE)
            ]
        with ThreadPoolExecutor(self._num_threads) as threads:
            for done, pictures in enumerate(threads.map(lambda batch: self._read(unit, *batch), batches), 1):
                unit.pictures += pictures
                Progress.within_unit(LOADING_SHARE * done / len(batches), unit.name)
        yield unit

    def _read(self, cohort: Cohort, number: int, places: Sequence[int]) -> list[tuple[int, int, list[bytes]]]:
        segment = cohort.segments[number]
        files = segment.files.pick([2 * place + step for place in places for step in (0, 1)])
        try:
            frames = files.read(*small_size(*segment.size_px), self._limits)
        except UnitError as error:
            is_one_frame = len(places) > 1 and error.attempts == 1  # else the decoder has crashed or hung
            return (
                [each for at in places for each in self._read(cohort, number, [at])] if is_one_frame else []
            )
        jpegs = [encode_image(np.asarray(cv2.merge([*frame]), np.uint8)) for frame in frames]
        sections = (bisect_right(segment.edges, segment.positions[place]) - 1 for place in places)
        return [(number, section, jpegs[2 * n : 2 * n + 2]) for n, section in enumerate(sections)]


class TeachCamera(Stage[Cohort, Cohort]):
    """Teaches a cohort's student, and writes it with the records of its segments."""

    has_network, placed_as = True, "segment_images"

    def __init__(self, job: Job[SegmentConfig], roi: RegionsOfInterest, general: Model) -> None:
        self._output, self._roi, self._general = job.output, roi, general

    def load(self, device: str, num_threads: int) -> None:
        """Loads the backbone."""
        set_up_torch(num_threads, device)
        self._segmenter = self._general.segmenter(device)

    def work(self, unit: Cohort) -> Iterator[Cohort]:
        """The cohort without its pictures; its segments have no records if memory was lacking."""
        import torch

        sections = sorted({each[:2] for each in unit.pictures})
        with suppress(MemoryError, torch.OutOfMemoryError):
            self._write(unit, sections, self._teach(unit, sections))
        unit.pictures = []
        yield unit

    def _teach(self, cohort: Cohort, sections: list[tuple[int, int]]) -> "Taught":
        from gwm_model.cameras.teacher import Footage
        from gwm_model.cameras.teaching import Taught, teach

        if not sections or self._segmenter.general_probe() is None:  # the labeller is lost without its prior
            return Taught()
        first, pictures = cohort.segments[0], [jpegs for _, _, jpegs in cohort.pictures]
        watched = self._roi.watched(first.video.source.name, first.size_px, small_size(*first.size_px))
        footage = Footage(
            pictures,
            np.stack([thumbnail(decode_image(jpegs[0]).transpose(2, 0, 1)) for jpegs in pictures]),
            [sections.index(each[:2]) for each in cohort.pictures],
            cohort.num_frames,
            None if watched is None else watched.astype(np.float32),
        )
        earlier = load_student(self._url(cohort.earlier), "cpu") if cohort.earlier else None

        def show(done: float) -> None:
            Progress.within_unit(done + LOADING_SHARE * (1 - done), cohort.name)

        return teach(footage, self._segmenter, earlier, show)

    def _write(self, cohort: Cohort, sections: Sequence[tuple[int, int]], taught: "Taught") -> None:
        from safetensors.torch import save

        from gwm_model.cameras.quick_model import stacked

        name = ""
        if taught.student is not None:
            name = hashlib.sha256(encoded := student_file(taught.student)).hexdigest()[:32]
            storage.write_bytes(f"{self._url(name)}.safetensors", encoded)
            if cohort.examples_url:
                storage.write_bytes(cohort.examples_url, save(stacked(taught.examples)))
        for number, segment in enumerate(cohort.segments):
            own = {
                sections[at][1]: each for at, each in taught.agreements.items() if sections[at][0] == number
            }
            found = {
                "student": name,
                "usable": [segment.edges[section : section + 2] for section in own],
                "num_taught": taught.num_taught,
                "agreements": [round(score, 3) for scores in own.values() for score in scores],
            }
            reason = "the camera moves, or the check has failed" * (len(own) < len(segment.edges) - 1)
            segment.write_record(reason=reason, **found if own else {})

    def _url(self, student: str) -> str:
        return storage.join(self._output.url, STUDENTS, student)
