"""Keeps a demo from showing the model of one set of videos as the result of another."""

from gwm.common.errors import GwmError
from gwm.config import PrepareConfig
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import input_key
from gwm.io import storage
from gwm.resume.to_do import JobInputs


def refuse_other_videos(preparing: PrepareConfig, model: str, *, are_rendered: bool) -> None:
    """Raises GwmError if the demo has begun a model, and none of these videos is in its flow; writes nothing."""
    flow = Dataset.found(preparing.output)
    if flow is None or Dataset.found(model) is None:
        return
    if are_rendered and not any(storage.list_files(preparing.videos)):
        are_same = flow.record.is_made_of(preparing.videos)  # then they are rendered again
    else:
        are_same = _has_a_video_of(flow, preparing)
    if not are_same:
        raise GwmError(
            f"The model in {model} was trained on other videos, which were in {flow.record.inputs}: "
            "give another --output for these."
        )


def _has_a_video_of(flow: Dataset, preparing: PrepareConfig) -> bool:
    """Whether the flow has one of a config's videos, by name and size. These may have moved."""
    known = {entry.keys for entry in flow.entries()}
    videos = JobInputs(preparing, is_dry=True)
    return any(input_key(video.name, video.size_bytes) in known for video in videos)
