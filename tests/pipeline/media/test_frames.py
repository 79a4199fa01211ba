import pickle

import cv2
import numpy as np
import pytest

from gwm.common.errors import UnitError
from gwm.config import DecodeLimits
from gwm.inputs.kinds import Source
from gwm.media.frames import all_frames
from gwm.media.video import decode_frames, probe

LIMITS = DecodeLimits()


def test_frames_of_a_video_file(make_video):
    source = Source(url=str(make_video(num_frames=20)), name="v.mp4", kind="video")
    frames = all_frames(source, probe(source))
    some = frames.pick([2, 3, 19])
    assert (len(frames), len(some)) == (20, 3)
    assert pickle.loads(pickle.dumps(some)) == some
    whole, small = (
        decode_frames(source.url, frames.pts, seek_pts=frames.seek_pts, timed=True, size_px=size_px)
        for size_px in ((33, 47), (16, 24))
    )
    assert np.array_equal(some.read(33, 47, LIMITS), whole[[2, 3, 19]])
    assert np.array_equal(some.read(16, 24, LIMITS), small[[2, 3, 19]])
    assert len(frames.pick([]).read(33, 47, LIMITS)) == 0


def test_frames_of_a_folder(make_frame_folder):
    folder = make_frame_folder(num_frames=5)
    source = Source(url=str(folder), name="v", kind="frames")
    frames = all_frames(source, probe(source))
    images = [cv2.imread(url, cv2.IMREAD_COLOR_RGB) for url in frames.urls]
    assert np.array_equal(frames.read(48, 64, LIMITS), np.stack(images).transpose(0, 3, 1, 2))
    smaller = cv2.resize(images[4], (32, 24), interpolation=cv2.INTER_AREA)
    assert np.array_equal(frames.pick([1, 4]).read(24, 32, LIMITS)[1], smaller.transpose(2, 0, 1))
    (folder / "00003.png").write_bytes(b"not a picture")
    with pytest.raises(UnitError, match=r"00003\.png is not an image"):
        frames.read(48, 64, LIMITS)
    assert len(frames.read(48, 64, LIMITS, skip_broken=True)) == 4
