"""Video timing: when frames are displayed, and the recording time that the container's metadata states."""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Literal, NamedTuple, Self

import av
import numpy as np
import numpy.typing as npt
from av.container import InputContainer

from gwm.media.ffmpeg.streams import MOST_REORDERED, NO_TIME, Counted, Numbers

Seconds = npt.NDArray[np.float64]
Meaning = Literal["unknown", "start", "local_start", "end"]
"""What a container's recording time refers to. Its UTC offset is reliable only for `start` and `end`."""
Stamps = Literal["all", "some", "none"]
"""Which frames have a time that the file or the user states, by a timestamp or a frame rate. Others are estimated."""

APPLE_DATE = "com.apple.quicktime.creationdate"
DATE_TAGS = (APPLE_DATE, "creation_time", "date")
LOCAL_MAKES = re.compile(r"gopro|niko", re.IGNORECASE)
"""Matches the camera makers that write local time into fields that should hold UTC."""
MAKE_TAGS = ("make", "compatible_brands", "handler_name", "encoder")
UNSET_YEAR = 1970
ROUNDING_S = 1e-3
LONGEST_DELAY_FRAMES = 4
"""The longest plausible decoder delay. If the first frame comes later, frames were dropped at the start."""


class Stated(NamedTuple):
    """The recording time that a container's metadata states."""

    began: str = ""
    """The recording time in ISO 8601; empty if there is none."""
    meaning: Meaning = "unknown"
    timecode_s: int | None = None
    """The first frame's timecode in seconds, which continues across the files of a split recording."""


UNSTATED = Stated()


class Clock(NamedTuple):
    """Maps the timestamps of a video's masks to player time and time of day. It is stored in the shards' metadata."""

    start_s: float
    """The time stamp at which a player shows 0:00."""
    step_s: float
    """The usual time from one mask to the next."""
    began: str
    """The recording time. This field, `meaning` and `timecode_s` are as in `Stated`."""
    meaning: Meaning = "unknown"
    timecode_s: int | None = None
    stamps: Stamps = "all"
    num_masks: int = 0
    """The number of masks of the whole video; 0 in shards of earlier versions, which have only three fields."""
    end_s: float = 0.0
    """The player's time at which the last mask ends."""
    length_s: float = 0.0
    """The player's time at which the video ends."""

    @classmethod
    def of_metadata(cls, metadata: Mapping[bytes, bytes]) -> Self:
        """Reads the clock from a shard's schema metadata."""
        return cls(**json.loads(metadata[b"clock"]))

    def as_metadata(self) -> dict[bytes, bytes]:
        """Returns the clock as an entry for a shard's schema metadata."""
        return {b"clock": json.dumps(self._asdict()).encode()}


def stated_start(container: InputContainer) -> tuple[float, Stated]:
    """Returns a file's start timestamp in seconds, and the recording time in its metadata."""
    start_s = (container.start_time or 0) / av.time_base
    every = [*(stream.metadata for stream in container.streams), container.metadata]
    pairs = [(name.lower(), text) for each in every for name, text in each.items()]
    tags = {name.lower(): text for name, text in container.metadata.items()}
    is_local = any(name in MAKE_TAGS and LOCAL_MAKES.search(text) for name, text in pairs)
    if container.format.name == "dhav":  # its time stamps are the recorder's clock
        tags["date"], is_local = (datetime(1970, 1, 1) + timedelta(seconds=start_s)).isoformat(), True
    code = re.match(r"(\d\d):(\d\d):(\d\d)", dict(pairs).get("timecode", ""))
    timecode_s = 3600 * int(code[1]) + 60 * int(code[2]) + int(code[3]) if code else None
    for name in DATE_TAGS:
        text = tags.get(name, "").partition(";")[0].strip()  # FFmpeg joins a tag that is there twice
        with suppress(ValueError, OverflowError):
            if ":" in text and (time := datetime.fromisoformat(text)).year > UNSET_YEAR:
                meaning: Meaning = "local_start" if is_local else "unknown"
                if name == APPLE_DATE or time.utcoffset() or tags.get("com.apple.quicktime.make") == "Apple":
                    meaning = "start"
                elif time.tzinfo and any(tag.startswith("com.android.") for tag in tags):
                    meaning, offset = "end", tags.get("com.samsung.android.utc_offset", "Z")
                    with suppress(ValueError):
                        time = time.astimezone(datetime.strptime(offset, "%z").tzinfo)
                return start_s, Stated(time.isoformat(), meaning, timecode_s)
    return start_s, Stated(timecode_s=timecode_s)


def counted_times(found: Counted, tick_s: float, frame_s: float, *, has_pts: bool) -> tuple[Seconds, Stamps]:
    """Returns the ascending display times of fully decoded frames, and which of them the file itself gives.

    A frame without a PTS is shown when the decoder outputs it, and one without any timestamp one step after the
    previous frame. Without `has_pts`, the decoder's initial delay is subtracted.
    """
    stamps = np.where((found.pts != NO_TIME) & has_pts, found.pts, found.dts)
    number, known = np.arange(len(stamps)), np.flatnonzero(stamps != NO_TIME)
    if not len(known):
        return np.asarray(number * frame_s, np.float64), "none"
    known_s = stamps[known] * tick_s
    steps_s = np.diff(known_s) / np.diff(known)
    if not has_pts and len(rising_s := steps_s[steps_s > 0]):  # the stated rate counts empty chunks
        frame_s = float(rising_s[-MOST_REORDERED:].min())
        if found.delay * tick_s <= LONGEST_DELAY_FRAMES * rising_s[0] + ROUNDING_S:
            known_s = (stamps[known] - found.delay) * tick_s
    after_s = np.append(np.where(steps_s > 0, np.minimum(steps_s, frame_s), frame_s), frame_s)
    before = np.maximum(0, np.searchsorted(known, number, side="right") - 1)
    times_s = known_s[before] + (number - known[before]) * after_s[before]
    is_unsure = has_pts and len(known) < len(stamps) and (np.abs(steps_s - frame_s) > ROUNDING_S).any()
    keyframes = found.keyframes[:, 0]  # only there may a clock begin again
    is_disordered = not np.isin(np.flatnonzero(np.diff(times_s) <= 0) + 1, keyframes).all()
    return steady_times(times_s, keyframes, frame_s), "some" if is_unsure or is_disordered else "all"


def steady_times(times_s: Seconds, keyframes: Numbers, frame_s: float) -> Seconds:
    """Makes frame times strictly ascending, keeping the original times where they already rise.

    After a timestamp reset, times continue from the previous frame. Frames that share a time are spread up to the next.
    """
    steps_s = np.diff(np.unique(times_s))
    usual_s = float(np.median(steps_s)) if len(steps_s) else frame_s
    back_s = -np.diff(times_s, prepend=times_s[0])
    is_keyframe = np.isin(np.arange(len(times_s)), keyframes)
    parts: list[Seconds] = []
    for part in np.split(
        times_s, np.flatnonzero(back_s > np.where(is_keyframe, 0, MOST_REORDERED * usual_s))
    ):
        values, firsts = np.unique(np.sort(part), return_index=True)
        end_s = values[-1] + (len(part) - firsts[-1]) * usual_s
        spread = np.interp(np.arange(len(part)), [*firsts, len(part)], [*values, end_s])
        parts.append(spread - spread[0] + parts[-1][-1] + usual_s if parts else spread)
    return np.concatenate(parts)
