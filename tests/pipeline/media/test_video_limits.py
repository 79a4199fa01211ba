"""A video that is too thin or too long is refused, in any form, and a job goes on with the others."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tifffile

from gwm.common.errors import UnitError
from gwm.common.limits import MAX_VIDEO_ASPECT
from gwm.inputs.sources import find_videos
from gwm.media.ffmpeg import index
from gwm.media.video import probe


@pytest.fixture
def write(make_video: Any, make_frame_folder: Any, tmp_path: Path) -> Any:
    """Writes four frames in a form that a suffix names, or as a folder."""

    def written(suffix: str, height_px: int, width_px: int) -> None:
        size = {"num_frames": 4, "height_px": height_px, "width_px": width_px}
        if suffix == ".tif":
            (tmp_path / "videos").mkdir()
            pages = np.zeros((4, height_px, width_px), np.uint8)
            tifffile.imwrite(tmp_path / "videos/strip.tif", pages, imagej=True, metadata={"axes": "TYX"})
        else:
            (make_video if suffix else make_frame_folder)(f"strip{suffix}", **size)

    return written


@pytest.mark.parametrize("suffix", [".mp4", ".tif", ""])
@pytest.mark.parametrize("size_px", [(16, 1024), (1024, 16)])
def test_a_thin_video_is_refused(write: Any, tmp_path: Path, suffix: str, size_px: tuple[int, int]) -> None:
    write(suffix, *size_px)
    (source,) = find_videos(str(tmp_path / "videos"), frames=True)
    with pytest.raises(UnitError, match=f"at most {MAX_VIDEO_ASPECT} times as long as the other"):
        probe(source)


@pytest.mark.parametrize("suffix", [".mp4", ".mkv", ".tif", ""])
def test_a_long_video_is_refused(
    write: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suffix: str
) -> None:
    write(suffix, 48, 64)
    (source,) = find_videos(str(tmp_path / "videos"), frames=True)
    monkeypatch.setattr(index, "MAX_VIDEO_FRAMES", 3)
    with pytest.raises(UnitError, match="has 4 frames, and gwm reads at most 3"):
        probe(source)


def test_both_jobs_go_on_with_a_video_at_the_limit(make_video: Any, stages: Any, segment_stages: Any) -> None:
    make_video("at.mp4", num_frames=3, height_px=16, width_px=16 * MAX_VIDEO_ASPECT)
    make_video("past.mp4", num_frames=3, height_px=16, width_px=8192)
    for job in (stages, segment_stages):
        outcomes = job.run(job.config())
        assert {each.source: each.status for each in outcomes} == {
            "at.mp4": "done",
            "past.mp4": "quarantined",
        }
