"""Splits videos into training and validation sets, also for the linear probes that are trained only to validate.

With many videos, an eighth is held out of training. With few, the model needs them all: then only validation probes
(`ResidualHead.validation_probes`) leave videos out, by cross-validation. In both cases, further probes see a quarter
and a half of the remaining videos, which shows whether more videos would help. The videos of one recording
(`FlowDataset.recordings`) count as one, and stay together.
"""

import math
from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from gwm.formats.flow_reader import FlowDataset
from gwm.inputs.kinds import is_web
from gwm.inputs.recordings import recording_of, recordings_of
from gwm.io import storage

MANY_VIDEOS = 64
"""From this many videos on, some are held out of training, which then costs little."""
HELD_OUT_SHARE = 1 / 8
MAX_HELD_OUT = 128
NUM_FOLDS = 4
SHARES = (0.25, 0.5, 1.0)
"""The fractions of a fold's training videos on which its validation probes are trained."""


@dataclass(frozen=True, slots=True)
class VideoSplit:
    """The assignment of a dataset's videos to validation folds; arrays are indexed by the numbers in `index.videos`."""

    fold: npt.NDArray[np.int64]
    """The fold in which each video is validated; -1 for none."""
    probe_weights: npt.NDArray[np.float32]
    """Loss weights [videos, folds * len(SHARES)]: 0 where a probe skips the video; each averages 1 over frames."""
    probe_videos: tuple[int, ...]
    """The number of videos on which each probe is trained."""
    holds_out: bool
    """Whether validation videos are also excluded from training the model, and not only from the probes."""

    def training_flow(self, flow: FlowDataset) -> FlowDataset:
        """Returns the part of the dataset that the model is trained on."""
        return flow.of_videos(self.fold < 0) if self.holds_out else flow

    def probes_of(self, video: int) -> list[int]:
        """Returns the indices of the linear probes that leave this video out, one per training fraction in SHARES."""
        return [int(self.fold[video]) * len(SHARES) + place for place in range(len(SHARES))]


def with_recordings(flow: FlowDataset) -> FlowDataset:
    """Returns the dataset, knowing which videos are clips, copies or resolutions of one recording."""
    known, names = {each.url: each.video_contents() for each in flow.datasets}, flow.index.video_names
    paths, contents = dict[str, str](), dict[str, Hashable]()
    for source in (names[video] for video in np.unique(flow.index.videos).tolist()):
        dataset, name = flow.origin_of(source)
        # In two datasets, equal names mean one video only below the same root.
        is_below = flow.by_prefix and not is_web(root := dataset.record.root or dataset.url)
        paths[source] = path = storage.join(root, name) if is_below else name
        contents[path] = known[dataset.url].get(name)
    found, groups = recordings_of(contents), defaultdict[str, list[str]](list)
    for source, path in paths.items():
        groups[found[path]].append(source)
    shared = ((recording_of(min(group)), group) for group in groups.values() if len(group) > 1)
    return replace(flow, recordings={source: name for name, group in shared for source in group})


def split_videos(flow: FlowDataset) -> VideoSplit | None:
    """Splits a dataset's videos into validation folds, deterministically; returns None for a single video."""
    recordings = flow.recording_ids()
    numbers = recordings[flow.index.videos]
    videos = np.random.default_rng(0).permutation(numbers[np.sort(np.unique(numbers, return_index=True)[1])])
    if len(videos) < 2:
        return None
    holds_out, frames = len(videos) >= MANY_VIDEOS, np.bincount(numbers, flow.index.num_rows, len(recordings))
    fold = np.full(len(frames), -1)
    if holds_out:
        fold[videos[: min(MAX_HELD_OUT, round(HELD_OUT_SHARE * len(videos)))]] = 0
        frames[fold == 0] = 0
    else:
        fold[videos] = np.arange(len(videos)) % NUM_FOLDS
    weights = []
    for number in range(fold.max() + 1):
        rotated = np.roll(videos, -number * len(videos) // NUM_FOLDS)  # each fold's quarter is another one
        others = rotated[fold[rotated] != number]
        for share in SHARES:
            is_seen = np.isin(np.arange(len(frames)), others[: math.ceil(share * len(others))])
            weights.append(is_seen * frames.sum() / frames[is_seen].sum())
    probe_weights = np.stack(weights, 1).astype(np.float32)
    counts = tuple(np.count_nonzero(probe_weights, 0).tolist())
    return VideoSplit(fold[recordings], probe_weights[recordings], counts, holds_out)
