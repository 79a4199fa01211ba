"""Frames and flow are stored no larger than their video, unless an option gives their height or width."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import gwm
from gwm.formats.video_flow import read_video_flow

pytestmark = pytest.mark.usefixtures("without_ray")


def prepared(video: Path, **options: Any) -> list[Any]:
    output = video.parent / "flow"
    gwm.prepare(video, output, estimate_flow={"estimator": "dis", "gaps": [1]}, **options)
    return sorted(gwm.FrameReader(gwm.open_flow_dataset(output)), key=lambda frame: frame.frame_index)


@pytest.mark.parametrize(
    ("options", "size"),
    [
        ({"decode": {"short_side_px": 96}}, (48, 64)),
        ({"decode": {"short_side_px": 24}}, (24, 32)),
        ({"decode": {"height_px": 96}}, (96, 128)),
    ],
)
def test_only_a_given_height_enlarges(
    options: dict[str, Any], size: tuple[int, int], make_video: Any
) -> None:
    first = prepared(make_video(num_frames=3, height_px=48, width_px=64), **options)[0]
    assert first.image.shape[:2] == first.flow.shape[2:] == size


def test_an_output_with_enlarged_frames_goes_on(make_video: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    video = make_video(num_frames=8, height_px=48, width_px=64)
    decode = {"short_side_px": 96, "clip_frames": 4}
    with monkeypatch.context() as as_earlier_versions:
        as_earlier_versions.setattr("gwm.flow.estimate_flow.stored_size", lambda *_: (96, 128))
        enlarged = prepared(video, decode=decode)
    next(video.parent.glob("flow/shards/*.parquet")).unlink()
    frames = prepared(video, decode=decode)
    assert sorted(len(frame.image) for frame in frames) == [48] * 4 + [96] * 4
    flow = read_video_flow(str(video.parent / "flow"), video.name, range(7)).flow
    expected_px = np.median([frame.flow for frame in enlarged[:7]], (3, 4)) * flow.shape[3] / 96
    assert np.median(flow, (3, 4)) == pytest.approx(expected_px, abs=0.1)
