"""Trains a per-camera network (*student*) for each view of a static camera on motion pseudo-labels, without a model.

A video is cut into *segments*, each with one JSON record, and these into *sections*, in each of which the student is
validated. Segments with the same view form a group that shares a student. *Candidates* are the sampled frames from
which training and validation frames are chosen.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Container, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import compress
from typing import TYPE_CHECKING

import numpy as np

from gwm.common.console import Progress
from gwm.common.errors import UnitError
from gwm.common.torch_setup import set_up_torch
from gwm.config import SegmentConfig
from gwm.engine.job import Job
from gwm.engine.planning import check_size
from gwm.extras.recordings.algorithms.cameras.views import (
    MIN_VIEW_FRAMES,
    THUMBNAIL_PX,
    Thumbnail,
    main_view,
    thumbnail,
)
from gwm.extras.recordings.students.cameras import group_by_view
from gwm.extras.recordings.students.records import serialise_student
from gwm.extras.recordings.students.stages import CandidateFrame, Segment, SegmentGroup
from gwm.extras.recordings.students.stored import CameraNetworks, open_camera_network, section_edges
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.model import Model, write_segmenter
from gwm.formats.side_files import SideFiles, StudentRecord
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.media.frames import FrameList, all_frames, channels_last
from gwm.media.runs import Numbers, keyframes_before
from gwm.media.sizes import small_size
from gwm.media.video import probe
from gwm.resume.units import InputVideo
from gwm.roi import RegionsOfInterest
from gwm_model.images import anchor_positions, decode_image, encode_image

if TYPE_CHECKING:  # it imports torch, which the stages around the network do without
    from gwm.extras.recordings.algorithms.cameras.training import TrainingResult

SECTION_FRAMES = 512
"""A student is validated at least once for this many frames."""
VIEW_FRAMES = 7
"""This many frames of a segment decide whether its camera is static, and what its view is."""
FRAMES_PER_CANDIDATE = 16
"""A group has one candidate for this many frames, within the next two limits."""
MIN_CANDIDATES = 64
MAX_CANDIDATES = 384
MIN_CANDIDATES_PER_SEGMENT = 4
"""Even a very short segment of a large group contributes this many candidates."""
CANDIDATES_PER_BATCH = 16
"""One call of the decoder reads this many candidates, with their neighbours."""
MAX_DECODER_THREADS = 4
DECODING_PROGRESS_SHARE = 0.15
"""The progress bar counts decoding as this share of a group's work."""
FALLBACK_MODEL_GROUPS = 8
"""The fallback model is trained on frames of at most this many groups."""

SectionKey = tuple[int, int]
"""The index of a segment in its group, and that of a section in the segment."""


class PseudoLabelTeacher:
    """The `TeacherProtocol` for students that are trained on motion pseudo-labels."""

    title = "teaching"

    def __init__(self, job: Job[SegmentConfig], backbone_model: Model, examples_folder: str = "") -> None:
        """If there is an `examples_folder`, some groups store training frames for the fallback model in it."""
        self._job = job
        self._stored = CameraNetworks(job.output.url, job.values)
        self._backbone_model = backbone_model
        self._examples_folder = examples_folder
        self._roi = RegionsOfInterest.given(job.config.decode)
        self.example_files: list[str] = []

    def segments(self, video: InputVideo) -> Iterator[Segment]:
        """Yields the segments of a video, each with its view and its candidates. An unreadable video has none."""
        decode = self._job.config.decode
        try:
            index = sandboxed(decode, probe, video.source)
            size_px = index.height_px, index.width_px
            check_size(video.source, *size_px, decode)
            frames = all_frames(video.source, index)
            selected = index.selected(decode)
        except UnitError:
            return
        roi = self._roi.watched(video.source.name, size_px, (THUMBNAIL_PX, THUMBNAIL_PX))
        roi_hash = "" if roi is None else hashlib.sha256(roi.tobytes()).hexdigest()[:16]
        keyframe_distances = selected - keyframes_before(index)[selected]
        for number, edges in enumerate(section_edges(len(selected), SECTION_FRAMES)):
            view_positions = _positions_near_keyframes(keyframe_distances, edges, VIEW_FRAMES)
            view = self._find_view(frames.pick(selected[view_positions].tolist()), may_change=len(edges) > 2)
            positions = []
            if view is not None:
                positions = _positions_near_keyframes(
                    keyframe_distances, edges, num_candidates(edges[-1] - edges[0])
                )
            with_neighbours = [int(selected[position]) + step for position in positions for step in (0, 1)]
            yield Segment(
                url=self._stored.direct_record_url(video.source.name, video.keys, number),
                video=video,
                edges=edges,
                is_last=edges[-1] == len(selected),
                size_px=size_px,
                setup=f"{index.width_px}x{index.height_px} {roi_hash}".strip(),
                view=view,
                positions=positions,
                files=frames.pick(with_neighbours),
            )

    def _find_view(self, frames: FrameList, *, may_change: bool) -> Thumbnail | None:
        """Returns the main view of a few frames, or None if the camera moves or they cannot be decoded."""
        try:
            images = frames.read(128, 128, self._job.config.decode, skip_broken=True)
        except UnitError:
            return None
        return main_view([thumbnail(image) for image in images], may_change=may_change)

    def groups_to_train(self, segments: Sequence[Segment]) -> list[SegmentGroup]:
        """Groups segments by view, chooses the groups that feed the fallback model, and returns the unfinished ones."""
        videos = {segment.video.source.name for segment in segments}
        earlier_students = {} if self._job.model is None else _students_with_masks(self._job.output, videos)
        groups = _trainable_groups(segments, earlier_students)
        if self._examples_folder:
            for index in anchor_positions(len(groups), FALLBACK_MODEL_GROUPS):
                group = groups[index]
                group.examples_url = storage.join(self._examples_folder, f"{group.name}.safetensors")
                self.example_files.append(group.examples_url)
        return list(compress(groups, in_order(_needs_training, groups)))

    def share_weights(self) -> None:
        """Writes the backbone's model, if it is only in memory so far."""
        model = self._backbone_model
        if not model.sha256:
            model.sha256 = write_segmenter(model.segmenter(), model.url)

    def read_candidates(self, group: SegmentGroup, num_threads: int) -> list[CandidateFrame]:
        """Decodes candidates with their neighbours from all segments of a group, in proportion to their lengths."""
        candidate_share = num_candidates(group.num_frames) / group.num_frames
        batches = []
        for segment_index, segment in enumerate(group.segments):
            count = max(MIN_CANDIDATES_PER_SEGMENT, round(candidate_share * segment.num_frames))
            chosen = anchor_positions(len(segment.positions), count)
            starts = range(0, len(chosen), CANDIDATES_PER_BATCH)
            batches += [(segment_index, chosen[start : start + CANDIDATES_PER_BATCH]) for start in starts]
        frames = []
        with ThreadPoolExecutor(min(num_threads, MAX_DECODER_THREADS)) as threads:
            decoded_batches = threads.map(lambda batch: self._read_batch(group, *batch), batches)
            for num_done, decoded in enumerate(decoded_batches, 1):
                frames += decoded
                Progress.within_unit(DECODING_PROGRESS_SHARE * num_done / len(batches), group.name)
        return frames

    def _read_batch(
        self, group: SegmentGroup, segment_index: int, candidates: Sequence[int]
    ) -> list[CandidateFrame]:
        """Decodes some of a segment's candidates, given by their indices. Those that cannot be read are left out."""
        segment = group.segments[segment_index]
        files = segment.files.pick([2 * candidate + step for candidate in candidates for step in (0, 1)])
        try:
            images = files.read(*small_size(*segment.size_px), self._job.config.decode)
        except UnitError as error:
            has_crashed_or_hung = error.attempts != 1
            if len(candidates) == 1 or has_crashed_or_hung:
                return []
            # A single frame may be damaged, so each candidate is tried by itself.
            return [frame for one in candidates for frame in self._read_batch(group, segment_index, [one])]
        jpegs = [encode_image(channels_last(image)) for image in images]
        frames = []
        for index, candidate in enumerate(candidates):
            section = bisect_right(segment.edges, segment.positions[candidate]) - 1
            frames.append(CandidateFrame(segment_index, section, jpegs[2 * index : 2 * index + 2]))
        return frames

    def load(self, device: str, num_threads: int) -> None:
        """Loads the backbone."""
        set_up_torch(num_threads, device)
        self._segmenter = self._backbone_model.segmenter(device)

    def train(self, group: SegmentGroup, frames: Sequence[CandidateFrame]) -> None:
        """Trains and writes a group's student, and records the sections in which it has passed validation."""
        sections = sorted({(frame.segment, frame.section) for frame in frames})
        result = self._train_student(group, frames, sections)
        student_name = self._write_student(group, result)
        for segment_index, segment in enumerate(group.segments):
            passed = {}
            for number, scores in result.agreements.items():
                owner, section = sections[number]
                if owner == segment_index:
                    passed[section] = scores
            num_sections = len(segment.edges) - 1
            reason = "the camera moves, or the check has failed" if len(passed) < num_sections else ""
            if passed:
                fields = segment.validation_fields(passed, result.num_training_frames)
                segment.write_record(reason=reason, student=student_name, **fields)
            else:
                segment.write_record(reason=reason)

    def _train_student(
        self, group: SegmentGroup, frames: Sequence[CandidateFrame], sections: list[SectionKey]
    ) -> "TrainingResult":
        """Trains a student on a group's candidates. The result numbers the sections by their index in `sections`."""
        from gwm.extras.recordings.algorithms.cameras.pseudo_label_training import train_student
        from gwm.extras.recordings.algorithms.cameras.teacher import Footage
        from gwm.extras.recordings.algorithms.cameras.training import TrainingResult

        if (
            not sections or self._segmenter.general_probe() is None
        ):  # pseudo-labels need the built-in model's prior
            return TrainingResult()
        first = group.segments[0]
        roi = self._roi.watched(first.video.source.name, first.size_px, small_size(*first.size_px))
        footage = Footage(
            jpeg_pairs=[frame.jpegs for frame in frames],
            thumbnails=np.stack(
                [thumbnail(decode_image(frame.jpegs[0]).transpose(2, 0, 1)) for frame in frames]
            ),
            sections=[sections.index((frame.segment, frame.section)) for frame in frames],
            num_frames=group.num_frames,
            roi=None if roi is None else roi.astype(np.float32),
        )
        earlier = None
        if group.earlier_student:
            url = self._stored.weights_url(group.earlier_student)
            earlier = open_camera_network(url).student

        def show_progress(done: float) -> None:
            Progress.within_unit(done + DECODING_PROGRESS_SHARE * (1 - done), group.name)

        return train_student(footage, self._segmenter, earlier, show_progress)

    def _write_student(self, group: SegmentGroup, result: "TrainingResult") -> str:
        """Writes a student, and any examples for the fallback model. Returns its name, or "" if there is none."""
        from safetensors.torch import save

        from gwm.extras.recordings.algorithms.cameras.fallback_model import stack_examples

        if result.student is None:
            return ""
        encoded = serialise_student(result.student)
        name = hashlib.sha256(encoded).hexdigest()[:32]
        ownership.write_bytes(self._stored.weights_url(name), encoded, ownership.proven)
        if group.examples_url:
            ownership.write_bytes(group.examples_url, save(stack_examples(result.examples)), ownership.proven)
        return name


def num_candidates(num_frames: int) -> int:
    """Returns how many candidates are sampled from this many frames."""
    return min(MAX_CANDIDATES, max(MIN_CANDIDATES, num_frames // FRAMES_PER_CANDIDATE))


def _positions_near_keyframes(keyframe_distances: Numbers, edges: Sequence[int], count: int) -> list[int]:
    """Cuts a segment into up to `count` equal spans, and picks in each the position that best follows a keyframe.

    Such a frame is cheap to decode. The last of a span is never picked, so that each has a neighbour after it.
    `keyframe_distances` has, for each position in the video, the number of frames since the last keyframe.
    """
    positions = np.arange(edges[0], edges[-1])
    if len(positions) < 2:
        return []
    spans = np.array_split(positions, min(count, len(positions) // 2))
    return [int(span[abs(keyframe_distances[span[:-1]] - 1).argmin()]) for span in spans]


def _trainable_groups(
    segments: Sequence[Segment], earlier_students: Mapping[str, StudentRecord]
) -> list[SegmentGroup]:
    """Returns the groups that can have a student. Every other segment gets a record with the reason why it cannot."""
    groups = []
    rejected = [(segment, "it has no fixed view") for segment in segments if segment.view is None]
    for group in group_by_view(segments, earlier_students):
        if group.earlier_student or group.num_frames >= MIN_VIEW_FRAMES:
            groups.append(group)
        else:
            reason = f"the view has fewer than {MIN_VIEW_FRAMES} frames"
            rejected += [(segment, reason) for segment in group.segments]

    def write_record(rejection: tuple[Segment, str]) -> None:
        segment, reason = rejection
        segment.write_record(reason=reason)

    list(in_order(write_record, rejected))  # in parallel
    return groups


def _students_with_masks(output: Dataset, replaced_videos: Container[str]) -> dict[str, StudentRecord]:
    """Returns, by their names, the students of clips that already have masks, each with one of its records.

    The students of a killed run have no masks yet, so its rerun trains exactly as that run would have.
    """
    finished = {
        (entry.source, entry.keys.hex()) for entry in output.table() if entry.source not in replaced_videos
    }
    return {
        record.student: record
        for record in SideFiles(output).students.values()
        if record and record.view and (record.source, record.keys) in finished
    }


def _needs_training(group: SegmentGroup) -> bool:
    """Tells whether a group lacks the record of a segment, or the examples that it owes to the fallback model."""
    records = list(in_order(Segment.record, group.segments))
    if not all(records):
        return True
    has_student = any(record and record.usable for record in records)
    return bool(group.examples_url and has_student and not storage.exists(group.examples_url))
