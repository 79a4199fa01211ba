"""An input with more than 8 bits that the output's estimated range does not fit gets its own; a given range holds."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pytest
import tifffile

from gwm.config import DecodeLimits, FrameSelection
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.masks.chunks import LoadedChunk
from gwm.masks.load_chunk import LoadChunk
from gwm.media.frames import probed_frames
from gwm.media.images import read_image
from gwm_model.image_io.decoding import decode_file
from gwm_model.image_io.estimated_range import EstimatedRange
from gwm_model.images import as_pixels

SIZE = 64, 96
ESTIMATED = DecodeLimits(value_range=EstimatedRange(100, 1100))


def scene(black: float, white: float, dtype: Any = np.uint16) -> np.ndarray:
    """A disc of the value `white` and a bar of the middle value, on a ground of the value `black`."""
    shares = cv2.circle(np.zeros(SIZE, np.float32), (30, 30), 15, 1, cv2.FILLED)
    shares[:, 70:80] = 0.5
    return (black + shares * (white - black)).astype(dtype)


def greys(image: np.ndarray) -> list[int]:
    """Returns the levels of a scene's ground, bar and disc."""
    return image[[2, 30, 30], [2, 75, 30], 1].tolist()


@pytest.mark.parametrize("suffix", ["png", "tif"])
@pytest.mark.parametrize("ends", [(900, 2900), (9000, 12000), (100, 140)], ids=["bright", "far above", "dim"])
def test_an_image_that_the_range_does_not_fit_is_read_as_by_itself(
    tmp_path: Path, suffix: str, ends: tuple[int, int]
) -> None:
    path = tmp_path / f"later.{suffix}"
    cv2.imwrite(str(path), scene(*ends))
    image = sandboxed(ESTIMATED, read_image, str(path))
    assert greys(image) == pytest.approx([0, 128, 255], abs=1)
    assert np.array_equal(image, decode_file("", path.read_bytes()))


def test_noise_and_padding_keep_the_shared_range(tmp_path: Path) -> None:
    shading = np.linspace(100, 110, SIZE[1])
    cv2.imwrite(
        str(tmp_path / "empty.png"), np.random.default_rng(0).normal(shading, 4, SIZE).astype(np.uint16)
    )
    assert sandboxed(ESTIMATED, read_image, str(tmp_path / "empty.png")).max() < 16
    cv2.imwrite(str(tmp_path / "padded.png"), np.pad(scene(7000, 7100), ((0, 20), (0, 0))))
    narrow = DecodeLimits(value_range=EstimatedRange(7000, 7200))
    assert greys(sandboxed(narrow, read_image, str(tmp_path / "padded.png"))) == [0, 64, 128]


@pytest.mark.parametrize(
    ("given", "expected"), [((), [0, 128, 255]), ((100, 1100), [204, 255, 255])], ids=["estimated", "given"]
)
def test_a_rerun_knows_whether_the_range_was_given(
    segment_stages: Any, tmp_path: Path, given: tuple[int, ...], expected: list[int]
) -> None:
    (tmp_path / "videos").mkdir()
    cv2.imwrite(str(tmp_path / "videos/first.png"), scene(100, 1100))
    segment_stages.run(segment_stages.config(decode=FrameSelection(value_range=given)))
    cv2.imwrite(str(tmp_path / "videos/later.png"), scene(900, 2900))
    chunks = segment_stages.pass_on(segment_stages.config(), LoadChunk)
    (later,) = (
        picture for chunk in chunks if isinstance(chunk, LoadedChunk) for picture in chunk.loaded.pictures
    )
    assert greys(cv2.resize(as_pixels(later), SIZE[::-1])) == pytest.approx(expected, abs=2)


def video_greys(path: Path, frames: Sequence[np.ndarray], limits: DecodeLimits) -> list[list[int]]:
    if path.suffix == ".tif":
        tifffile.imwrite(path, np.stack(frames), photometric="minisblack")
    else:
        with av.open(str(path), "w") as container:
            stream: Any = container.add_stream("ffv1", 25, options={"g": "1"})
            stream.height, stream.width, stream.pix_fmt = *SIZE, "gray16le"
            for frame in frames:
                container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray16le")))
            container.mux(stream.encode(None))
    read = probed_frames(Source(url=str(path), name=path.name, kind="video"), limits).read(*SIZE, limits)
    return [greys(frame.transpose(1, 2, 0)) for frame in read]


@pytest.mark.parametrize("name", ["later.tif", "later.mkv"])
@pytest.mark.parametrize("limits", [ESTIMATED, DecodeLimits()], ids=["too narrow", "too wide"])
def test_a_video_gets_one_range_of_its_own(tmp_path: Path, name: str, limits: DecodeLimits) -> None:
    frames = [scene(9000, 11000), scene(9000, 10000), np.zeros(SIZE, np.uint16), scene(9000, 11000)]
    expected = [[0, 128, 255], [0, 64, 128], [0, 0, 0], [0, 128, 255]]
    assert video_greys(tmp_path / name, frames, limits) == expected


@pytest.mark.parametrize("name", ["long.tif", "long.mkv"])
def test_an_object_that_no_sampled_frame_has_is_not_clipped(tmp_path: Path, name: str) -> None:
    frames = [scene(100, 4100 if number == 1 else 600) for number in range(20)]
    assert video_greys(tmp_path / name, frames, ESTIMATED)[:2] == [[0, 64, 128], [0, 128, 255]]
