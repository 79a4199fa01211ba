"""Writes the sample of a user's videos that `gwm demo --videos` segments: some of the frames with flow."""

import re
from pathlib import PurePosixPath
from typing import NamedTuple

from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.flow_record import has_flow_column
from gwm.io import storage
from gwm_model.images import anchor_positions

SAMPLE = "sample"
"""The folder of these frames in the demo's output."""
NUM_SAMPLED = 32
"""The sample has at most this many frames."""
MAX_NAME_LENGTH = 40
"""A frame's file name has at most this many characters of its video's name."""


class FlowFrame(NamedTuple):
    """A frame of a flow dataset, and where it is stored."""

    video: str
    frame_index: int
    unit: str
    row: int

    @property
    def file_name(self) -> str:
        """The name of this frame's JPEG. The unit tells videos of the same name apart."""
        video = re.sub(r"\W+", "-", PurePosixPath(self.video).stem, flags=re.ASCII)[:MAX_NAME_LENGTH]
        return f"{video}-{self.unit[:8]}-{self.frame_index:05d}.jpg"


def spread_frames(flow: Dataset) -> list[FlowFrame]:
    """Returns up to NUM_SAMPLED evenly spaced frames that have flow to their next one."""
    has_flow = has_flow_column(1)
    frames = sorted(
        FlowFrame(entry.source, values["frame_index"], entry.unit, row)
        for entry in flow.entries()
        for row, values in enumerate(flow.read_shard(entry.unit, ["frame_index", has_flow]).to_pylist())
        if values[has_flow]
    )
    return [frames[position] for position in anchor_positions(len(frames), NUM_SAMPLED)]


def write_sample(flow: Dataset, folder: str) -> None:
    """Writes the `spread_frames` into a folder, as the flow dataset has stored them."""
    for frame in spread_frames(flow):
        jpeg = flow.read_shard(frame.unit, ["image"])["image"][frame.row].as_py()
        ownership.write_bytes(storage.join(folder, frame.file_name), jpeg, ownership.never)
