"""Estimates how many images and frames a job has left in its videos and archives, by opening a sample of them."""

import math
import sys
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice

from gwm.common.errors import UnitError
from gwm.config import PrepareConfig, SegmentConfig
from gwm.engine.planning import index_of
from gwm.flow.plan_clips import positions_to_decode, sampled_clips
from gwm.inputs.kinds import MAY_BE_VIDEOS
from gwm.inputs.sources import Spread, unpacked
from gwm.media.ffmpeg.index import VideoIndex
from gwm.media.runs import keyframes_before
from gwm.resume.units import Input
from gwm_model.images import anchor_positions

BYTES_OPENED = 2**28
"""Of the files of one size class, so many bytes are opened, within the following limits on their number."""
FEWEST_VIDEOS, MOST_VIDEOS = 8, 48
FEWEST_ARCHIVES, MOST_ARCHIVES = 2, 16
"""Fewer archives are needed, because each is the sum of many members."""


@dataclass(slots=True, kw_only=True)
class _SizeClass:
    """Videos or archives whose sizes differ by less than a factor of two, or are all unknown."""

    some: Spread[Input]
    count: int = 0
    num_bytes: int = 0


@dataclass(slots=True, kw_only=True)
class Census:
    """What a job has left to do."""

    num_rows: float = 0.0
    """Its images and frames, regardless of any frame budget."""
    num_loose_images: int = 0
    """Those of them that are files of their own."""
    earlier: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    coming: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    """The `rows` of a frame budget's clips so far and of those to come, with what they cost besides their flow:
    `videos` to index, `decoded` frames, and stored `background` frames."""

    def growth(self, cost: str) -> float:
        """Returns by what factor a cost of each frame changes. Larger clips share it among more frames."""
        if not (self.earlier[cost] and self.coming["rows"]):
            return 1.0
        return self.coming[cost] / self.coming["rows"] / (self.earlier[cost] / self.earlier["rows"])


class InputSample:
    """A sample of a job's unfinished inputs, stratified by size. So neither lengths nor bit rates need to be alike."""

    def __init__(self, config: PrepareConfig | SegmentConfig, even_sampling_px: int) -> None:
        """`even_sampling_px` is that of the job's output, or 0."""
        self._config = config
        self._even_sampling_px = even_sampling_px
        self._num_images = 0
        self._num_listed = 0
        """The still images in archives that a list names one by one, which are counted without opening any."""
        self._classes: dict[tuple[bool, int], _SizeClass] = {}

    def add(self, work: Input) -> None:
        """Takes the next video, archive or group of still images."""
        if not work.is_video:
            self._num_images += len(work.sources)
            return
        if (listed := work.sources[0].members).are_images_without(MAY_BE_VIDEOS):
            self._num_listed += max(0, len(listed) - _rows_done(work))
            return
        is_archive, size_bytes = work.sources[0].kind == "archive", _size_bytes(work)
        key = is_archive, size_bytes.bit_length()
        if key not in self._classes:
            fewest, most = (FEWEST_ARCHIVES, MOST_ARCHIVES) if is_archive else (FEWEST_VIDEOS, MOST_VIDEOS)
            affordable = BYTES_OPENED // (size_bytes or BYTES_OPENED // (2 * fewest))
            self._classes[key] = _SizeClass(some=Spread(min(most, max(fewest, affordable))))
        alike = self._classes[key]
        alike.some.add(work)
        alike.count += 1
        alike.num_bytes += size_bytes

    def census(self) -> Census:
        """Opens the sample, and returns the estimate for all inputs. What cannot be read counts as empty."""
        census = Census(num_rows=self._num_images + self._num_listed, num_loose_images=self._num_images)
        for alike in self._classes.values():
            chosen = alike.some.chosen()
            chosen_bytes = sum(map(_size_bytes, chosen))
            weight = alike.num_bytes / chosen_bytes if chosen_bytes else alike.count / len(chosen)
            for work in chosen:
                self._count(work, weight, census)
        return census

    def _count(self, work: Input, weight: float, census: Census) -> None:
        """Adds an input that stands for `weight` inputs."""
        config = self._config
        is_flow = isinstance(config, PrepareConfig)
        frames = config.frames if is_flow else bool(config.frames)
        members = [*unpacked(work.sources, config.decode, sys.maxsize, frames=frames)]
        videos = [member for member in members if member.kind != "image"]
        num_rows = 0.0 if is_flow else len(members) - len(videos)
        chosen = [videos[place] for place in anchor_positions(len(videos), FEWEST_VIDEOS)]
        for video in chosen:
            share = len(videos) / len(chosen)
            with suppress(UnitError):  # the job reports it
                index = index_of(video, config.decode)
                num_rows += share * self._num_frames(index)
                if work.max_units:
                    num_done, num_more = (
                        round(len(work.settled) / len(videos)),
                        math.ceil(work.max_units / len(videos)),
                    )
                    self._count_clips(index, num_done, num_more, weight * share, census)
        census.num_rows += weight * max(0.0, num_rows - _rows_done(work))

    def _num_frames(self, index: VideoIndex) -> int:
        """Returns how many frames of a video the job takes, without a budget."""
        config = self._config
        num_selected = len(index.selected(config.decode))
        if isinstance(config, PrepareConfig) and config.decode.max_clips:
            return min(num_selected, config.decode.max_clips * config.decode.clip_frames)
        return num_selected

    def _count_clips(
        self, index: VideoIndex, num_done: int, num_more: int, weight: float, census: Census
    ) -> None:
        """Adds the costs of a video's sampled clips. If it has none yet, its first stands for those of other videos."""
        config = self._config
        selected = index.selected(config.decode)
        if not (isinstance(config, PrepareConfig) and config.decode.spread_frames and len(selected)):
            return
        clips = [*islice(sampled_clips(index, selected, config, self._even_sampling_px), num_done + num_more)]
        keyframes = keyframes_before(index)
        for costs, own in ((census.earlier, clips[: max(1, num_done)]), (census.coming, clips[num_done:])):
            costs["videos"] += weight * bool(own)
            for sampled, background in own:
                positions = positions_to_decode(sampled, background, len(selected), config.estimate_flow.gaps)
                last_by_keyframe = {keyframes[number]: number for number in selected[positions]}
                costs["rows"] += weight * len(sampled)
                costs["background"] += weight * len(background)
                costs["decoded"] += weight * sum(
                    int(last - first) + 1 for first, last in last_by_keyframe.items()
                )


def _rows_done(work: Input) -> int:
    return sum(entry.num_rows for entry in work.begun)


def _size_bytes(work: Input) -> int:
    """Returns the size of a video or an archive, or 0 if its list does not tell."""
    return work.sources[0].size_bytes or 0
