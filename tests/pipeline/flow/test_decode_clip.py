import os
import socket
from dataclasses import replace

import numpy as np
import pytest

from gwm.common.errors import GwmError
from gwm.flow.decode_clip import DecodeClip
from gwm.io import retries
from gwm.media import frames
from gwm.resume.units import Failure


def test_any_split_into_clips_gives_the_frames_of_the_whole_video(make_video, stages, tmp_path):
    make_video(num_frames=30)

    def clips_of(clip_frames):
        decode = {"clip_frames": clip_frames, "height_px": 32}
        config = stages.config(decode=decode, output=str(tmp_path / str(clip_frames)))
        return stages.pass_on(config, DecodeClip)

    (clip,) = clips_of(100)
    whole = clip.frames
    assert whole.shape == (30, 3, 32, 42)
    for clip_frames in (1, 4, 7, 16):
        for clip in clips_of(clip_frames):
            assert np.array_equal(clip.frames, whole[clip.frame_index])


def test_a_folder_of_frames(make_frame_folder, stages):
    make_frame_folder(num_frames=6)
    (clip,) = stages.pass_on(stages.config(), DecodeClip)
    assert clip.frames.shape == (6, 3, 48, 64)
    assert clip.seconds["decode_clip"] > 0


def test_a_clip_that_cannot_be_decoded_becomes_a_failure(make_video, stages):
    path = make_video()
    config = stages.config()
    clip = stages.plan(config)[1]
    path.unlink()
    (failed,) = stages.pass_on(config, DecodeClip, planned=[clip])
    assert isinstance(failed, Failure)
    assert (failed.unit.unit, failed.stage) == (clip.unit, "decode_clip")
    assert not hasattr(failed.unit, "frames")


def test_a_clip_that_takes_for_ever_becomes_a_failure(make_video, stages):
    path = make_video()
    clip = stages.plan(stages.config())[0]
    path.unlink()
    os.mkfifo(path)  # opening it waits for somebody who writes
    (failed,) = stages.pass_on(stages.config(decode={"timeout_s": 0.5}), DecodeClip, planned=[clip])
    assert failed.reason == "decoding took longer than decode.timeout_s (0.5 s)"
    assert failed.attempts == 2


def test_storage_that_is_gone_ends_the_job(make_video, stages, monkeypatch, use_server):
    make_video()
    config = stages.config()
    clip = stages.plan(config)[0]
    clip.files = replace(clip.files, urls=("s3://bucket/video.mp4",))
    monkeypatch.setattr(frames, "sandboxed", lambda _, function, *args, **words: function(*args, **words))
    for patience in ("FIRST_CONTACT_S", "GIVE_UP_AFTER_S"):  # another test may have reached such a bucket
        monkeypatch.setattr(retries, patience, 0.0)  # in this process, which decodes therefore
    with socket.socket() as closed:  # nobody listens there
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        use_server(AWS_ENDPOINT_URL=url, AWS_ACCESS_KEY_ID="any", AWS_SECRET_ACCESS_KEY="any")
        with pytest.raises(GwmError, match="Cannot reach"):
            stages.pass_on(config, DecodeClip, planned=[clip])
