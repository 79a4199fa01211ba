import numpy as np
import pytest

from gwm.engine import planning
from gwm.flow.decode_clip import DecodeClip
from gwm.inputs.kinds import Source
from gwm.masks import load_chunk
from gwm.masks.load_chunk import LoadChunk
from gwm.media import frames
from gwm.media.ffmpeg import streams
from gwm.media.video import close_video, probe
from gwm_model.config import RefineConfig

MOST = 1.3
"""Frames that are decoded for each frame of a video."""


@pytest.fixture
def counted(monkeypatch):
    """The number of frames that were decoded since, and of times that a video was opened for it."""
    original, counts = streams.decoded, {"frames": 0, "opened": 0}

    def decoded(*given):
        counts["opened"] += 1
        for frame in original(*given):
            counts["frames"] += 1
            yield frame

    monkeypatch.setattr(streams, "decoded", decoded)
    for module in (frames, planning, load_chunk):
        monkeypatch.setattr(module, "sandboxed", lambda _, function, *args, **words: function(*args, **words))
    return counts


def each_run_elsewhere(stage, job, units):
    """What a stage makes of the units of a video when a new worker gets each run."""
    worker = stage(job)
    for unit in units:
        yield from worker(unit)
        if not unit.is_continued:
            close_video()
            worker = stage(job)


@pytest.mark.parametrize(
    ("num_frames", "keyframe_every"),
    [
        (300, 250),
        pytest.param(3000, 250, marks=pytest.mark.slow),
        (300, 1),
        pytest.param(1500, 1, marks=pytest.mark.slow),
        (700, 12),
        (1500, 9999),
    ],
)
def test_hardly_any_frame_is_decoded_twice(
    make_video, stages, segment_stages, counted, num_frames, keyframe_every
):
    """Whatever the distance of its keyframes: masks and their anchors, and likewise flow."""
    x264 = {"x264-params": "scenecut=0", "preset": "ultrafast"}
    path = make_video(num_frames=num_frames, keyframe_every=keyframe_every, b_frames=0, options=x264)
    config = segment_stages.config(chunk_images=64, refine=RefineConfig())
    job = segment_stages.job(config)
    images, anchors = [], dict[int, list]()
    for unit in each_run_elsewhere(LoadChunk, job, segment_stages.plan(config)):
        chunk, loaded = unit.chunk, unit.loaded
        assert len(loaded.pictures) == len(chunk.frame_index)
        images.append(np.transpose(loaded.pictures, (0, 3, 1, 2)))
        anchors.setdefault(chunk.window_start, []).append(np.transpose(loaded.anchors, (0, 3, 1, 2)))
    assert num_frames <= counted["frames"] <= MOST * num_frames

    counted["frames"] = 0
    size_px = images[0].shape[2:]
    config = stages.config(decode={"clip_frames": 32, "height_px": size_px[0], "width_px": size_px[1]})
    clips = list(each_run_elsewhere(DecodeClip, stages.job(config), stages.plan(config)))
    assert num_frames <= counted["frames"] <= MOST * num_frames

    every = np.concatenate(images)
    source = Source(url=str(path), name="v", kind="video")
    from_start = frames.all_frames(source, probe(source)).read(*size_px, config.decode)
    assert np.array_equal(every, from_start)
    assert all(np.array_equal(clip.frames, every[clip.frame_index]) for clip in clips)
    borders = [*anchors, num_frames]
    for (start, found), stop in zip(anchors.items(), borders[1:], strict=True):
        assert all(np.array_equal(each, found[0]) for each in found)
        assert (
            len({frame.tobytes() for frame in found[0]} & {frame.tobytes() for frame in every[start:stop]})
            == 16
        )
