"""Finds the per-camera networks (*students*) in an output of masks, and the frames that each of them segments.

A video is cut into *segments*, each of which has one JSON record and at most one student. A segment is cut into
*sections*, in each of which the student was validated. A student was trained on motion pseudo-labels, or distilled
from the output's model. A segment gets its record before its masks, and that record never changes.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, ClassVar, cast

import numpy as np

from gwm.common.errors import parsing
from gwm.common.fingerprint import Scalar
from gwm.extras.render.write_overlay import draw_small_part
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.side_files import STUDENTS, SideFiles, StudentRecord
from gwm.io import storage
from gwm.masks.chunks import MaskedChunk, PredictedChunk, StandIn, VideoChunk
from gwm.media.sizes import small_size
from gwm.roi import RegionsOfInterest
from gwm_model.images import InputSize, scaled_size

if TYPE_CHECKING:  # it imports torch
    from gwm.extras.recordings.algorithms.cameras.predictor import CameraPredictor

MAX_SEGMENT_FRAMES = 12_288
"""A segment has at most about this many frames."""
MIN_DISTILLED_FRAMES = 512
"""A shorter video is not distilled: that takes as long as the full model needs for some 150 frames, and may fail."""
DISTILLED_SECTION_FRAMES = 256
"""A distilled student is validated once for this many frames."""
DISTILLED_INPUT_SCALE = 0.7
"""A distilled student's input size relative to the model's. With half the pixels it agrees as well, twice as fast."""


@dataclass(frozen=True, slots=True)
class DistilledNetwork:
    """The masks job's stand-in for a student that imitates the output's model, and is postprocessed like it."""

    url: str
    """The file of its weights."""
    keeps_frames: ClassVar[bool] = False

    def input_px(self, model_inputs: InputSize, video_px: tuple[int, int]) -> tuple[int, int]:
        """Returns the size at which it was distilled."""
        return distilled_input_px(model_inputs, video_px)

    def load(self) -> "CameraPredictor":
        """Loads it onto the CPU."""
        return open_camera_network(self.url)

    def masks_of(self, predicted: PredictedChunk, roi: RegionsOfInterest) -> None:
        """Leaves the masks to the job's postprocessing."""


@dataclass(frozen=True, slots=True)
class DirectNetwork:
    """The masks job's stand-in for a student that was trained on pseudo-labels."""

    url: str
    """The file of its weights."""
    overlay_output: str | None
    """The output, if the small overlay video is drawn along with the masks."""

    @property
    def keeps_frames(self) -> bool:
        """Whether it draws the overlay, whose size its frames have."""
        return self.overlay_output is not None

    def input_px(self, model_inputs: InputSize, video_px: tuple[int, int]) -> tuple[int, int]:  # noqa: ARG002
        """Returns the size at which it was trained."""
        return small_size(*video_px)

    def load(self) -> "CameraPredictor":
        """Loads it onto the CPU."""
        return open_camera_network(self.url)

    def masks_of(self, predicted: PredictedChunk, roi: RegionsOfInterest) -> MaskedChunk:
        """Enlarges its probabilities to masks, and draws the chunk's part of the overlay."""
        from gwm.extras.recordings.students.masks import camera_rows  # it imports torch

        chunk = cast("VideoChunk", predicted.chunk)
        rows = camera_rows(predicted, roi)
        if self.overlay_output is None:
            return MaskedChunk(chunk, rows)
        output = Dataset(url=self.overlay_output)
        return MaskedChunk(chunk, rows, draw_small_part(output, chunk, predicted.loaded, rows))


@dataclass(frozen=True, slots=True)
class CameraNetworks:
    """The per-camera networks of one output. A video is given by its name, and the key of its file in the manifest."""

    output_url: str
    values: Mapping[str, Scalar]
    """The values that determine the output's masks, as its dataset.json records them."""
    draws_overlays: bool = False
    """Whether students that were trained on pseudo-labels draw the small overlay videos along with their masks."""

    @property
    def are_direct(self) -> bool:
        """Whether the output was started with students that are trained on pseudo-labels."""
        return bool(self.values.get("direct"))

    @property
    def may_replace_model(self) -> bool:
        """Whether the output may need no model, since such students segment whole videos."""
        return self.are_direct

    def of_frames(self, name: str, keys: bytes, video_id: str, num_frames: int) -> list[StandIn | None]:
        """Returns the network of each selected frame of a video, or None for a frame that needs the output's model.

        Students that were trained on pseudo-labels come before distilled ones. `video_id` is as in `VideoChunk`.
        """
        overlay_output = self.output_url if self.draws_overlays else None
        students: list[tuple[StandIn, StudentRecord]] = [
            (DirectNetwork(self.weights_url(record.student), overlay_output), record)
            for record in self.direct_records(name, keys)
            if record.usable
        ]
        if not students:
            students = [
                (DistilledNetwork(f"{url}.safetensors"), record)
                for url in self.distilled_segments(video_id, num_frames)
                if (record := read_segment_record(url))
            ]
        networks = np.full(num_frames, None)
        for network, record in students:
            for start, stop in record.usable:
                networks[start:stop] = network
        return list(networks)

    def weights_url(self, student: str) -> str:
        """Returns the file of a student that was trained on pseudo-labels, by the name that its records have."""
        return storage.join(self.output_url, STUDENTS, f"{student}.safetensors")

    def direct_record_url(self, name: str, keys: bytes, segment: int) -> str:
        """Returns the URL, without its suffix, of the record of a segment's training on pseudo-labels.

        It does not depend on the output's model, which is trained later.
        """
        options = [
            f"{key}={value}" for key, value in sorted(self.values.items()) if key.startswith("decode.")
        ]
        return storage.join(self.output_url, STUDENTS, unit_id(name, keys.hex(), segment, *options))

    def direct_records(self, name: str, keys: bytes) -> Sequence[StudentRecord]:
        """Reads these records for all segments of a video. There are none while any of them is missing."""
        records: list[StudentRecord] = []
        if not self.are_direct:
            return records
        while record := read_segment_record(self.direct_record_url(name, keys, len(records))):
            records.append(record)
            if record.is_last:
                return records
        return []

    def keep_only(self, videos: Iterable[tuple[str, bytes]]) -> None:
        """Deletes all records and students but those that were trained on the pseudo-labels of these videos."""
        kept = {
            f"{self.direct_record_url(name, keys, segment)}.json"
            for name, keys in videos
            for segment in range(len(self.direct_records(name, keys)))
        }
        SideFiles(Dataset(url=self.output_url)).remove_students(lambda url, _: url not in kept)

    def distilled_segments(self, video_id: str, num_frames: int) -> dict[str, list[int]]:
        """Returns the section edges of each segment that is distilled, by the URL of its record without the suffix.

        A short video has no segments.
        """
        if num_frames < MIN_DISTILLED_FRAMES:
            return {}
        return {
            storage.join(self.output_url, STUDENTS, unit_id(video_id, "lesson", edges[0])): edges
            for edges in section_edges(num_frames, DISTILLED_SECTION_FRAMES)
        }


def open_camera_network(url: str) -> "CameraPredictor":
    """Loads a per-camera network from the file of its weights onto the CPU. Raises GwmError if that is damaged."""
    from safetensors import SafetensorError
    from safetensors.torch import load as load_tensors

    from gwm.extras.recordings.algorithms.cameras.predictor import CameraPredictor
    from gwm.extras.recordings.algorithms.cameras.student import Student

    content = storage.read_bytes(url)
    with parsing(url, "run gwm verify --repair, and then the command again"):
        try:
            return CameraPredictor(student=Student.from_state_dict(load_tensors(content)))
        except SafetensorError as error:
            raise ValueError("no file of weights") from error


def section_edges(num_frames: int, section_frames: int) -> list[list[int]]:
    """Cuts a video into segments. For each, returns the first frame of every section, and then the last one's end.

    A rest of up to half a section joins the section before it.
    """
    edges = [*range(0, max(1, num_frames - section_frames // 2), section_frames), num_frames]
    num_segments = math.ceil(num_frames / MAX_SEGMENT_FRAMES)
    cuts = np.linspace(0, len(edges) - 1, num_segments + 1).round().astype(int)
    return [edges[first : last + 1] for first, last in pairwise(cuts.tolist())]


def read_segment_record(url: str) -> StudentRecord | None:
    """Reads the record at a URL that lacks its suffix. Returns None if the segment has none yet."""
    return StudentRecord.read(f"{url}.json") if storage.exists(f"{url}.json") else None


def distilled_input_px(model_inputs: InputSize, video_px: tuple[int, int]) -> tuple[int, int]:
    """Returns a distilled student's input size: smaller than the model's, and with no more pixels than the video."""
    scale = min(DISTILLED_INPUT_SCALE, math.sqrt(math.prod(video_px) / math.prod(model_inputs.size)))
    return InputSize(scaled_size(model_inputs.size, scale, 16), 16).for_image(*video_px)
