"""Splits videos into training and validation sets, also for the linear probes that are trained only to validate.

With many videos, an eighth is held out of training. With few, the model needs them all: then only validation probes
(`ResidualHead.validation_probes`) leave videos out, by cross-validation. In both cases, further probes see a quarter
and a half of the remaining videos, which shows whether more videos would help. The videos of one recording
(`FlowDataset.recordings`) count as one, and stay together.

A training that starts from a model holds out only videos that are new to that model, and does so already with a few of
them: a probe cannot show what further steps do to a whole model.
"""

import math
from collections import defaultdict
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, replace
from statistics import mean

import numpy as np
import numpy.typing as npt

from gwm.formats.flow_reader import FlowDataset
from gwm.inputs.kinds import is_web
from gwm.inputs.recordings import recording_of, recordings_of
from gwm.io import storage

MANY_VIDEOS = 64
"""From this many videos on, some are held out of training, which then costs little."""
HELD_OUT_SHARE = 1 / 8
"""The share of those videos that is held out, up to MAX_HELD_OUT."""
MAX_HELD_OUT = 128
MIN_NEW_VIDEOS = 16
"""From this many videos on that are new to an initial model, some of them are held out."""
SHARE_OF_FEW_NEW = 1 / 4
"""This share of them is held out, until that makes as many as MANY_VIDEOS give."""
NUM_FOLDS = 4
"""The number of folds in which fewer videos are cross-validated."""
NO_FOLD = -1
SHARES = (0.25, 0.5, 1.0)
"""The fractions of a fold's training videos on which its validation probes are trained."""


@dataclass(frozen=True, slots=True)
class VideoSplit:
    """The assignment of a dataset's videos to validation folds; arrays are indexed by the numbers in `index.videos`."""

    fold: npt.NDArray[np.int64]
    """The fold in which each video is validated, or NO_FOLD. Held-out videos are all in fold 0."""
    probe_weights: npt.NDArray[np.float32]
    """Loss weights [videos, folds * len(SHARES)]: 0 where a probe skips the video; each averages 1 over frames."""
    probe_videos: tuple[int, ...]
    """The number of videos on which each probe is trained."""
    holds_out: bool
    """Whether validation videos are also excluded from training the model, and not only from the probes."""

    def training_flow(self, flow: FlowDataset) -> FlowDataset:
        """Returns the part of the dataset that the model is trained on."""
        return flow.of_videos(self.fold == NO_FOLD) if self.holds_out else flow

    def probes_of(self, video: int) -> list[int]:
        """Returns the indices of the linear probes that leave this video out, one per training fraction in SHARES."""
        first_probe = int(self.fold[video]) * len(SHARES)
        return [*range(first_probe, first_probe + len(SHARES))]

    def num_videos_by_share(self) -> list[int]:
        """Returns, for each fraction in SHARES, on how many videos its probes are trained, averaged over the folds."""
        counts_by_fold = np.reshape(self.probe_videos, (-1, len(SHARES)))
        return [round(mean(counts)) for counts in counts_by_fold.T.tolist()]


def with_recordings(flow: FlowDataset) -> FlowDataset:
    """Returns the dataset, knowing which videos are clips, copies or resolutions of one recording."""
    recordings: dict[str, str] = {}
    for sources in _group_by_recording(flow):
        if len(sources) > 1:
            name = recording_of(min(sources))
            recordings.update(dict.fromkeys(sources, name))
    return replace(flow, recordings=recordings)


def _group_by_recording(flow: FlowDataset) -> list[list[str]]:
    """Groups the names of a dataset's videos by recording, which their paths and contents tell."""
    entries_by_dataset = {dataset.url: dataset.video_entries() for dataset in flow.datasets}
    video_names = flow.index.video_names
    path_by_source: dict[str, str] = {}
    content_by_path: dict[str, Hashable] = {}
    digest_by_path: dict[str, Hashable] = {}
    for video in np.unique(flow.index.videos).tolist():
        source = video_names[video]
        dataset, name = flow.origin_of(source)
        path = name
        if flow.by_prefix:  # in two datasets, equal names mean one video only below the same root
            root = dataset.record.root or dataset.url
            if not is_web(root):
                path = storage.join(root, name)
        path_by_source[source] = path
        entry = entries_by_dataset[dataset.url].get(name)
        content_by_path[path] = entry and entry.content
        if entry and entry.video_digest:
            digest_by_path[path] = entry.video_digest

    recording_by_path = recordings_of(content_by_path, digest_by_path)
    groups = defaultdict[str, list[str]](list)
    for source, path in path_by_source.items():
        groups[recording_by_path[path]].append(source)
    return [*groups.values()]


def split_videos(flow: FlowDataset, is_seen: npt.NDArray[np.bool_] | None = None) -> VideoSplit | None:
    """Splits a dataset's videos into validation folds, deterministically; returns None if they are too few.

    `is_seen` tells, by video id, which videos an initial model has trained on. It is None without such a model.
    """
    recording_by_video = flow.recording_ids()
    recording_by_shard = recording_by_video[flow.index.videos]
    recordings = _shuffled_recordings(recording_by_shard)
    new = recordings if is_seen is None else recordings[~is_seen[recordings]]
    holds_out = len(new) >= (MANY_VIDEOS if is_seen is None else MIN_NEW_VIDEOS)
    can_cross_validate = len(new) == len(recordings) > 1
    if not (holds_out or can_cross_validate):
        return None

    # These arrays are indexed by a recording's id, which is that of its first video.
    num_ids = len(recording_by_video)
    num_training_frames = np.bincount(recording_by_shard, weights=flow.index.num_rows, minlength=num_ids)
    fold = np.full(num_ids, NO_FOLD)
    if holds_out:
        held_out = new[: _num_held_out(len(new))]
        fold[held_out] = 0
        num_training_frames[held_out] = 0
    else:
        fold[recordings] = np.arange(len(recordings)) % NUM_FOLDS

    subsets = _probe_subsets(recordings, fold)
    probe_weights = np.stack([_loss_weights(subset, num_training_frames) for subset in subsets], 1)
    return VideoSplit(
        fold=fold[recording_by_video],
        probe_weights=probe_weights[recording_by_video],
        probe_videos=tuple(np.count_nonzero(probe_weights, 0).tolist()),
        holds_out=holds_out,
    )


def _num_held_out(num_new: int) -> int:
    """Returns how many of the recordings that the model has not seen are held out."""
    of_few = min(SHARE_OF_FEW_NEW * num_new, HELD_OUT_SHARE * MANY_VIDEOS)
    return min(MAX_HELD_OUT, round(max(of_few, HELD_OUT_SHARE * num_new)))


def _shuffled_recordings(recording_by_shard: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Returns each recording's id once, shuffled with a fixed seed from the order of their first shards."""
    _, first_shards = np.unique(recording_by_shard, return_index=True)
    return np.random.default_rng(0).permutation(recording_by_shard[np.sort(first_shards)])


def _probe_subsets(recordings: np.ndarray, fold: np.ndarray) -> Iterator[np.ndarray]:
    """Yields the recordings on which each probe trains: fold by fold, the SHARES of those outside the fold."""
    for number in range(fold.max() + 1):
        # The rotation gives each fold another quarter as its smallest subset.
        rotated = np.roll(recordings, -number * len(recordings) // NUM_FOLDS)
        outside_fold = rotated[fold[rotated] != number]
        for share in SHARES:
            yield outside_fold[: math.ceil(share * len(outside_fold))]


def _loss_weights(subset: np.ndarray, num_frames: np.ndarray) -> npt.NDArray[np.float32]:
    """Returns a weight for each recording, which is 0 outside the subset and averages 1 over all frames."""
    weights = np.zeros(len(num_frames), np.float32)
    weights[subset] = num_frames.sum() / num_frames[subset].sum()
    return weights
