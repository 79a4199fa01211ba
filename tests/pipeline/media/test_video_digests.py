"""A video's digest follows its pictures, and neither its container nor its archive."""

from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pytest

from gwm.config import DecodeLimits
from gwm.inputs.contents import read_contents
from gwm.inputs.kinds import Source
from gwm.media.frames import probed_frames
from gwm.media.video_digests import FIRST_PACKETS, video_digest
from tests.helpers.input_files import remuxed, write_tar
from tests.helpers.released import LATEST
from tests.helpers.stages import moving_texture

LIMITS = DecodeLimits()


def digest_of(video: Source | Path) -> bytes:
    if isinstance(video, Path):
        video = Source(url=str(video), name=video.name, kind="frames" if video.is_dir() else "video")
    return video_digest(probed_frames(video, LIMITS), LIMITS)


def written(path: Path, codec: str, num_frames: int, inverted: int | None = None) -> Path:
    (picture,) = moving_texture(1, 64, 64)
    with av.open(str(path), "w") as container:
        stream: Any = container.add_stream(codec, 25, options={"g": "50", "x265-params": "log-level=none"})
        stream.height = stream.width = 64
        for number in range(num_frames):
            frame = np.roll(~picture if number == inverted else picture, number, 1)
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "rgb24")))
        container.mux(stream.encode())
    return path


@pytest.mark.parametrize(
    ("codec", "suffixes", "num_frames"),
    [
        ("libx264", ".mkv .ts .mov .h264", 12),
        ("libx264", ".mkv .ts .h264", 2 * FIRST_PACKETS),
        ("libx265", ".mkv .ts", 12),
        ("mpeg4", ".avi .mkv", 2 * FIRST_PACKETS),
    ],
)
def test_a_remux_keeps_the_digest_and_another_end_changes_it(
    codec: str, suffixes: str, num_frames: int, tmp_path: Path
) -> None:
    video = written(tmp_path / "a.mp4", codec, num_frames)
    copies = [remuxed(video, video.with_suffix(suffix)) for suffix in suffixes.split()]
    assert {*map(digest_of, copies)} == {digest_of(video)} != {b""}
    assert digest_of(written(tmp_path / "b.mp4", codec, num_frames, num_frames - 2)) != digest_of(video)


def test_frames_and_stacks_keep_their_digests_in_an_archive(tmp_path: Path) -> None:
    videos = tmp_path / "videos"
    for seed in range(2):
        frames = moving_texture(8, 48, 64, seed)
        (videos / f"frames{seed}").mkdir(parents=True)
        for number, frame in enumerate(frames):
            cv2.imwrite(str(videos / f"frames{seed}/{number:05d}.jpg"), frame)
        cv2.imwritemulti(str(videos / f"stack{seed}.tif"), [*frames])
    for kind in ("frames", "stack"):
        paths = sorted(filter(Path.is_file, [*videos.glob(f"{kind}?/*"), *videos.glob(f"{kind}*")]))
        tar = write_tar(
            tmp_path / f"{kind}.tar", {str(path.relative_to(videos)): path.read_bytes() for path in paths}
        )
        archive = Source(url=str(tar), name=tar.name, kind="archive")
        loose = {*map(digest_of, videos.glob(f"{kind}*"))}
        assert len(loose - {b""}) == 2
        assert {*map(digest_of, read_contents(archive, (), None, LIMITS, kind == "frames").members)} == loose


def test_the_digests_that_models_have_recorded_stay() -> None:
    assert digest_of(LATEST / "videos/sound.mp4").hex() == "25059af7b0d4f605"
