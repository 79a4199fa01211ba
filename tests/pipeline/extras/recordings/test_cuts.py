"""Tracking finds the cuts of a video, and decodes little of one that has none."""

from pathlib import Path

import numpy as np
import pytest

from gwm.config import DecodeLimits
from gwm.extras.demo.scenes import write_video
from gwm.extras.recordings.tracks.cuts import shot_starts
from gwm.inputs.kinds import Source
from gwm.media.frames import FrameList, probed_frames
from tests.helpers.street import street


def starts_in(frames: list[np.ndarray], folder: Path) -> set[int]:
    write_video(folder / "a.mp4", np.stack(frames))
    video = probed_frames(Source(url=str(folder / "a.mp4"), name="a.mp4", kind="video"), DecodeLimits())
    return shot_starts(video, np.arange(len(frames)) // 20, DecodeLimits())


def tinted(frame: np.ndarray, channel: int) -> np.ndarray:
    frame[..., channel] //= 3
    return frame


def test_cuts_are_found_at_and_between_keyframes(tmp_path: Path) -> None:
    grounds = np.repeat(range(4), [7, 33, 29, 1])
    frames = [tinted(street(time, seed), seed % 3) for time, seed in enumerate(grounds)]
    assert starts_in(frames, tmp_path) == {7, 40, 69}


def test_a_pan_has_no_cut(tmp_path: Path) -> None:
    assert not starts_in([np.roll(street(time), 4 * time, 1) for time in range(30)], tmp_path)


def test_a_fast_object_on_a_plain_ground_makes_no_cut(tmp_path: Path) -> None:
    frames = np.full((4, 96, 240, 3), 30, np.uint8)
    for time, frame in enumerate(frames):
        frame[20:70, 60 * time : 60 * time + 40] = 255
    assert not starts_in([*frames], tmp_path)


def test_of_a_static_view_only_keyframes_are_decoded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    counts = []
    stream = FrameList.stream
    monkeypatch.setattr(
        FrameList, "stream", lambda self, *given: counts.append(len(self)) or stream(self, *given)
    )
    assert not starts_in([*map(street, range(70))], tmp_path)
    assert counts == [5]
