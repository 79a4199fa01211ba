"""Tells which videos of a flow dataset a model, or a model that it started from, has trained on.

segmenter.json lists two marks for each such video. One is a hash of its `video_digest`, so it survives renaming,
packing into any archive, remuxing and cutting into listed clips, but not re-encoding. The other is a hash of its file's
checksum, or of its name if it has none, and is all that models and flow of earlier versions have. The mark UNRECORDED
says that the list is incomplete.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress

import numpy as np
import numpy.typing as npt

from gwm.common.errors import GwmError
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import UNITS_FILE, FlowDataset, flow_dataset_urls
from gwm.formats.manifest import KEY, ShardEntry, name_digest
from gwm.formats.model import model_description
from gwm.formats.record import read_record
from gwm.inputs.recordings import recording_of
from gwm.io import storage
from gwm_model import provenance
from gwm_model.provenance import UNRECORDED, VideoMarks

SEEN_FILE = "seen-videos.txt"
"""The file in a training's output with the marks of its initial model, so that a rerun holds out the same videos."""
MARK_BYTES = 6


def _mark(identity: str) -> str:
    return name_digest(identity)[:MARK_BYTES].hex()


def _marks(entry: ShardEntry) -> set[str]:
    """Returns the marks that a model records of a shard's video."""
    content = entry.content  # its size is left out, since a list of videos tells none
    of_file = recording_of(entry.source) if content is None else content[KEY["size"].itemsize :].hex()
    return {_mark(identity) for identity in (of_file, entry.video_digest.hex()) if identity}


def _entries_by_video(flow: FlowDataset) -> Iterator[tuple[int, ShardEntry]]:
    """Yields the id and a manifest row of each video that has frames in a dataset."""
    entries = {dataset.url: dataset.video_entries() for dataset in flow.datasets}
    for video in np.unique(flow.index.videos).tolist():
        dataset, name = flow.origin_of(flow.index.video_names[video])
        yield video, entries[dataset.url].get(name) or ShardEntry(unit="", source=name)


def marks_of(flow: FlowDataset) -> VideoMarks:
    """Returns what a model records of the videos on which it trains."""
    return frozenset(mark for _, entry in _entries_by_video(flow) for mark in _marks(entry))


def are_seen(flow: FlowDataset, seen: VideoMarks) -> npt.NDArray[np.bool_]:
    """Returns, by video id, whether a video or another one of its recording is among the `seen` ones."""
    recordings = flow.recording_ids()
    videos = [
        video
        for video, entry in _entries_by_video(flow)
        if not seen.isdisjoint({*_marks(entry), _mark(recording_of(entry.source))})
    ]
    return np.isin(recordings, recordings[videos])


def seen_by(model: str) -> VideoMarks:
    """Returns the marks of the model in a folder. One from before 0.3.0 lists none, but names its flow."""
    with model_description(model) as description:
        if provenance.VIDEOS_KEY in description:
            return provenance.videos_in(description)
        record = read_record(model)
        if record is None or "flow" not in record.values:
            return provenance.videos_in(description)
    ancestors = {UNRECORDED} if record.text("initial_model_sha256") else set()
    return marks_of_training(model) | ancestors


def marks_of_training(output: str) -> VideoMarks:
    """Returns the marks of all videos with which the training in a folder began, as far as its flow still has them."""
    with suppress(GwmError):
        urls = flow_dataset_urls(Dataset.read(output, kind="model").record.text("flow") or "")
        shards = [entry for url in urls for entry in Dataset.read(url, kind="flow").table()]
        # A copy of a model lacks the list of its shards.
        listed = storage.read_if_present(storage.join(output, UNITS_FILE))
        units = {*listed.decode().split()} if listed else {entry.unit for entry in shards}
        marks = {mark for entry in shards if entry.unit in units for mark in _marks(entry)}
        are_all_there = units <= {entry.unit for entry in shards}
        return frozenset(marks if are_all_there else {*marks, UNRECORDED})
    return frozenset({UNRECORDED})


def write_seen_before(output: str, seen: Iterable[str]) -> None:
    """Records in a new training's output which videos its initial model has seen."""
    ownership.create_file(output, SEEN_FILE, ("\n".join(sorted(seen)) + "\n").encode())


def read_seen_before(output: str) -> VideoMarks | None:
    """Returns what `write_seen_before` has recorded, or None."""
    content = storage.read_if_present(storage.join(output, SEEN_FILE))
    return None if content is None else frozenset(content.decode(errors="replace").split())
