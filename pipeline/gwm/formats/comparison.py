"""Reads and writes held_out.json, which compares a model with the built-in and its initial one on other videos."""

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from gwm.common.errors import parsing
from gwm.formats import ownership
from gwm.formats.gain import gain_interval
from gwm.io import storage

FILE = "held_out.json"
MASKS = ("pseudo-label", "built-in mask", "trained mask", "initial mask")
"""What the pictures of a held-out frame show. Only a comparison with an initial model has the last."""
KEPT_SHARE = 0.95
"""The suggested `min_object_score` keeps at least this share of the measured images that show an object."""
NEW_SCENE_MARGIN = 0.15
"""Images of other cameras score up to this much lower than held-out frames, which resemble the training videos."""
MAX_SUGGESTED = 0.6
"""Above this, a threshold loses many new scenes with the object, and few unrelated images are left to reject."""


class HeldOutFrame(NamedTuple):
    """A video frame kept out of training, with a JPEG for each of MASKS."""

    video: str
    frame_index: int
    pictures: Sequence[bytes]


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldOutComparison:
    """The overlap (0 to 1) of both models' masks with the pseudo-labels, averaged over the held-out videos."""

    builtin: float
    trained: float
    num_frames: int
    is_cross_validated: bool
    """Whether the model was trained on all videos, so that `trained` comes from cross-validated linear probes."""
    videos: Mapping[str, tuple[float, float]]
    """The overlaps of the built-in and the trained model, by video."""
    by_num_videos: Sequence[tuple[int, float]]
    """(Videos, overlap) of probes trained on a quarter, half and all of the other videos; empty for other heads."""
    min_object_score: float | None
    initial_videos: Mapping[str, float] = field(default_factory=dict)
    """The overlap of the model that training started from, by video; empty if that was not compared."""

    def summary(self) -> dict[str, Any]:
        """Returns both models' overlaps, the interval of the gain and the number of videos, for the job's summary."""
        by_num_videos = [[*each] for each in self.by_num_videos]
        gains = [trained - builtin for builtin, trained in self.videos.values()]
        interval = gain_interval(self.trained - self.builtin, gains, fmean)
        values = asdict(self)
        del values["initial_videos"]
        return values | {"videos": len(gains), "by_num_videos": by_num_videos, "gain_interval": interval}

    def over_initial(self) -> dict[str, Any] | None:
        """Returns the same figures with the initial model in place of the built-in one; None without such a model."""
        if not self.initial_videos:
            return None
        initial = round(fmean(self.initial_videos.values()), 4)
        gains = [self.videos[name][1] - overlap for name, overlap in self.initial_videos.items()]
        interval = gain_interval(self.trained - initial, gains, fmean)
        return {"initial": initial, "trained": self.trained, "videos": len(gains), "gain_interval": interval}


def suggested_threshold(scores: Sequence[float | None], margin: float = 0.0) -> float | None:
    """Suggests a `min_object_score` from the scores of images that show an object; None if there are no scores.

    `margin` is how much lower the images to be segmented may score.
    """
    known = [score for score in scores if score is not None]
    if not known:
        return None
    return min(MAX_SUGGESTED, math.floor(100 * max(0, np.quantile(known, 1 - KEPT_SHARE) - margin)) / 100)


def write_comparison(url: str, comparison: HeldOutComparison, frames: Iterable[HeldOutFrame]) -> None:
    """Saves a comparison beside its model, with the images that the report shows."""
    shown = []
    for number, frame in enumerate(frames):
        shown.append([frame.video, frame.frame_index])
        for place, picture in enumerate(frame.pictures):
            ownership.write_by_product(url, _picture_path(number, place), picture)
    ownership.write_by_product(url, FILE, storage.encode_json(asdict(comparison) | {"frames": shown}))


def read_comparison(url: str) -> HeldOutComparison | None:
    """Returns the comparison beside a model, or None if it has none. Raises GwmError if it is damaged."""
    if (encoded := storage.read_if_present(path := storage.join(url, FILE))) is None:
        return None
    with parsing(path, "delete it; the model works without it"):
        content = json.loads(encoded)
        names = (name for name in HeldOutComparison.__slots__ if name in content)
        return HeldOutComparison(**{name: content[name] for name in names})


def read_held_out_frames(url: str) -> list[HeldOutFrame]:
    """Returns the frames that were saved with a comparison, except those whose images are missing."""
    content = storage.read_json(storage.join(url, FILE))
    num_pictures = len(MASKS) if content.get("initial_videos") else len(MASKS) - 1
    frames = []
    for number, (video, frame_index) in enumerate(content["frames"]):
        urls = [storage.join(url, _picture_path(number, place)) for place in range(num_pictures)]
        if all(map(storage.exists, urls)):
            frames.append(HeldOutFrame(video, frame_index, [*map(storage.read_bytes, urls)]))
    return frames


def _picture_path(number: int, place: int) -> str:
    return f"pictures/held_out_{number:02d}_{MASKS[place].replace(' ', '_')}.jpg"
