"""Lists frames in which something moves, from the optical flow that the teacher was trained on."""

from gwm.common.errors import GwmError, UnitError
from gwm.formats.flow_reader import FrameReader, open_training_flow
from gwm.formats.model import Model
from gwm.formats.record import read_record
from gwm_model.images import anchor_positions


def moving_frames(teacher: Model, count: int) -> list[tuple[str, int]]:
    """Returns the video's name and the index of up to so many frames; none if the teacher's flow cannot be read.

    `gwm prepare` passes over motionless frames, so its flow has the few in which a rare animal is present.
    """
    try:
        record = read_record(teacher.url)
        if record is None or not (flow_url := record.text("flow")):
            return []
        flow = open_training_flow(flow_url)
        reader = FrameReader(flow)
        frames = []
        for frame_id in anchor_positions(flow.num_frames, count):
            _, video = flow.origin(reader.shard_of(frame_id))
            _, index = reader.read_image(frame_id)
            frames.append((video, index))
    except (GwmError, UnitError, OSError):  # a given teacher may have outlived its flow
        return []
    return frames
