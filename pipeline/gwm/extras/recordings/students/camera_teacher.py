"""The labeller as a teacher: each view of a fixed camera gets a student, without a trained model."""

import hashlib
from bisect import bisect_right
from collections import deque
from collections.abc import Container, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import compress
from typing import TYPE_CHECKING

import numpy as np

from gwm.common.console import Progress
from gwm.common.errors import UnitError
from gwm.common.torch_setup import set_up_torch
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.planning import check_size
from gwm.extras.recordings.students.cameras import cohorts_of, record_url
from gwm.extras.recordings.students.records import load_student, section_edges, student_file
from gwm.extras.recordings.students.stages import Cohort, Segment, TrainingFrame
from gwm.extras.render.video_writer import small_size
from gwm.formats.dataset import Dataset
from gwm.formats.model import Model, write_segmenter
from gwm.formats.side_files import STUDENTS, SideFiles, StudentRecord
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.media.frames import all_frames, channels_last
from gwm.media.runs import Numbers, keyframes_before
from gwm.media.video import probe
from gwm.resume.units import InputVideo
from gwm.roi import RegionsOfInterest
from gwm_model.extras.cameras.views import FEWEST_FRAMES, THUMBNAIL_PX, main_view, thumbnail
from gwm_model.images import anchor_positions, decode_image, encode_image

if TYPE_CHECKING:  # it imports torch, which the stages around the network do without
    from gwm_model.extras.cameras.training import Taught

SECTION_FRAMES = 512
SURVEYED = 7
CANDIDATE_EVERY, FEWEST_CANDIDATES, MOST_CANDIDATES = 16, 64, 384
"""Frames of a cohort, among which the taught and the checked ones are chosen."""
PAIRS_AT_ONCE = 16
MAX_DECODERS = 4
LOADING_SHARE = 0.15
MODEL_COHORTS = 8
"""The quick model is fitted to frames of this many cohorts."""


class CameraTeacher:
    """Trains one student for each view of a fixed camera, on the labeller's pseudo-labels."""

    title = "teaching"

    def __init__(self, job: Job[SegmentConfig], general: Model, examples_folder: str = "") -> None:
        """`general` has the backbone. Some cohorts leave frames for the quick model in the `examples_folder`."""
        self._job, self._general, self._examples_folder = job, general, examples_folder
        self._roi = RegionsOfInterest.given(job.config.decode)
        self.example_files: list[str] = []

    def segments(self, video: InputVideo) -> Iterator[Segment]:
        """Yields the segments of a video, each with its view."""
        decode = self._job.config.decode
        try:
            index = sandboxed(decode, probe, video.source)
            check_size(video.source, *(size_px := (index.height_px, index.width_px)), decode)
            files, kept = all_frames(video.source, index), index.selected(decode)
        except UnitError:
            return
        watched = self._roi.watched(video.source.name, size_px, (THUMBNAIL_PX, THUMBNAIL_PX))
        roi = "" if watched is None else hashlib.sha256(watched.tobytes()).hexdigest()[:16]
        costs = kept - keyframes_before(index)[kept]
        for number, edges in enumerate(section_edges(len(kept), SECTION_FRAMES)):
            looked, view = _cheap(costs, edges, SURVEYED), None
            with suppress(UnitError):
                frames = files.pick(kept[looked].tolist()).read(128, 128, decode, skip_broken=True)
                view = main_view([*map(thumbnail, frames)], may_change=len(edges) > 2)
            positions = [] if view is None else _cheap(costs, edges, num_candidates(edges[-1] - edges[0]))
            yield Segment(
                url=record_url(self._job, video, number),
                video=video,
                edges=edges,
                is_last=edges[-1] == len(kept),
                size_px=size_px,
                setup=f"{index.width_px}x{index.height_px} {roi}".strip(),
                view=view,
                positions=positions,
                files=files.pick([int(kept[at]) + step for at in positions for step in (0, 1)]),
            )

    def cohorts(self, segments: Sequence[Segment]) -> list[Cohort]:
        """Groups segments by their view, and returns the cohorts that are not trained yet."""
        videos = {each.video.source.name for each in segments}
        cohorts = _teachable(
            segments, {} if self._job.model is None else _finished_students(self._job.output, videos)
        )
        for place in anchor_positions(len(cohorts), MODEL_COHORTS) if self._examples_folder else ():
            cohort = cohorts[place]
            cohort.examples_url = storage.join(self._examples_folder, f"{cohort.name}.safetensors")
            self.example_files.append(cohort.examples_url)
        return [*compress(cohorts, in_order(_is_untaught, cohorts))]

    def share_weights(self) -> None:
        """Writes the backbone's model, if it is only in memory."""
        general = self._general
        if not general.sha256:
            general.sha256 = write_segmenter(general.segmenter(), general.url)

    def read(self, cohort: Cohort, num_threads: int) -> list[TrainingFrame]:
        """Decodes pairs of neighbouring frames from all of the cohort's segments."""
        share = num_candidates(cohort.num_frames) / cohort.num_frames
        batches = []
        for number, segment in enumerate(cohort.segments):
            places = anchor_positions(len(segment.positions), max(4, round(share * segment.num_frames)))
            batches += [
                (number, places[at : at + PAIRS_AT_ONCE]) for at in range(0, len(places), PAIRS_AT_ONCE)
            ]
        frames = []
        with ThreadPoolExecutor(min(num_threads, MAX_DECODERS)) as threads:
            for done, some in enumerate(threads.map(lambda batch: self._read(cohort, *batch), batches), 1):
                frames += some
                Progress.within_unit(LOADING_SHARE * done / len(batches), cohort.name)
        return frames

    def _read(self, cohort: Cohort, number: int, places: Sequence[int]) -> list[TrainingFrame]:
        segment = cohort.segments[number]
        files = segment.files.pick([2 * place + step for place in places for step in (0, 1)])
        try:
            frames = files.read(*small_size(*segment.size_px), self._job.config.decode)
        except UnitError as error:
            is_one_frame = len(places) > 1 and error.attempts == 1  # else the decoder has crashed or hung
            return (
                [each for at in places for each in self._read(cohort, number, [at])] if is_one_frame else []
            )
        jpegs = [encode_image(channels_last(frame)) for frame in frames]
        sections = (bisect_right(segment.edges, segment.positions[place]) - 1 for place in places)
        return [
            TrainingFrame(number, section, jpegs[2 * n : 2 * n + 2]) for n, section in enumerate(sections)
        ]

    def load(self, device: str, num_threads: int) -> None:
        """Loads the backbone."""
        set_up_torch(num_threads, device)
        self._segmenter = self._general.segmenter(device)

    def train(self, cohort: Cohort, frames: Sequence[TrainingFrame]) -> None:
        """Trains the student, and records the sections in which it passes its check."""
        sections = sorted({each[:2] for each in frames})
        self._write(cohort, sections, self._teach(cohort, frames, sections))

    def _teach(
        self, cohort: Cohort, frames: Sequence[TrainingFrame], sections: list[tuple[int, int]]
    ) -> "Taught":
        from gwm_model.extras.cameras.teacher import Footage
        from gwm_model.extras.cameras.teaching import teach
        from gwm_model.extras.cameras.training import Taught

        if not sections or self._segmenter.general_probe() is None:  # the labeller is lost without its prior
            return Taught()
        first, pictures = cohort.segments[0], [each.jpegs for each in frames]
        watched = self._roi.watched(first.video.source.name, first.size_px, small_size(*first.size_px))
        footage = Footage(
            pictures,
            np.stack([thumbnail(decode_image(jpegs[0]).transpose(2, 0, 1)) for jpegs in pictures]),
            [sections.index(each[:2]) for each in frames],
            cohort.num_frames,
            None if watched is None else watched.astype(np.float32),
        )
        earlier = load_student(self._url(cohort.earlier), "cpu") if cohort.earlier else None

        def show(done: float) -> None:
            Progress.within_unit(done + LOADING_SHARE * (1 - done), cohort.name)

        return teach(footage, self._segmenter, earlier, show)

    def _write(self, cohort: Cohort, sections: Sequence[tuple[int, int]], taught: "Taught") -> None:
        from safetensors.torch import save

        from gwm_model.extras.cameras.quick_model import stacked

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
            found = {"student": name, **segment.passed(own, taught.num_taught)}
            reason = "the camera moves, or the check has failed" * (len(own) < len(segment.edges) - 1)
            segment.write_record(reason=reason, **found if own else {})

    def _url(self, student: str) -> str:
        return storage.join(self._job.output.url, STUDENTS, student)


def num_candidates(num_frames: int) -> int:
    """How many of so many frames are looked at."""
    return min(MOST_CANDIDATES, max(FEWEST_CANDIDATES, num_frames // CANDIDATE_EVERY))


def _cheap(costs: Numbers, edges: Sequence[int], count: int) -> list[int]:
    """A position in each of so many spans, never the last. It follows a keyframe, if the span has one."""
    every = np.arange(edges[0], edges[-1])
    spans = np.array_split(every, min(count, len(every) // 2)) if len(every) > 1 else []
    return [int(span[abs(costs[span[:-1]] - 1).argmin()]) for span in spans]


def _teachable(segments: Sequence[Segment], earlier: dict[str, StudentRecord]) -> list[Cohort]:
    """The cohorts that can have a student; all other segments get their records."""
    cohorts, others = [], [(each, "it has no fixed view") for each in segments if each.view is None]
    for cohort in cohorts_of(segments, earlier):
        if cohort.earlier or cohort.num_frames >= FEWEST_FRAMES:
            cohorts.append(cohort)
        else:
            others += [(each, f"the view has fewer than {FEWEST_FRAMES} frames") for each in cohort.segments]
    deque(in_order(lambda each: each[0].write_record(reason=each[1]), others), maxlen=0)
    return cohorts


def _finished_students(output: Dataset, replaced: Container[str]) -> dict[str, StudentRecord]:
    """Students of clips with masks. Those of a killed run have none yet, so its rerun learns as it would have."""
    done = {(entry.source, entry.keys.hex()) for entry in output.table() if entry.source not in replaced}
    records = filter(None, SideFiles(output).students.values())
    return {each.student: each for each in records if each.view and (each.source, each.keys) in done}


def _is_untaught(cohort: Cohort) -> bool:
    records = [*in_order(Segment.record, cohort.segments)]
    owes_examples = cohort.examples_url and any(each and each.usable for each in records)
    return not all(records) or bool(owes_examples and not storage.exists(cohort.examples_url))
