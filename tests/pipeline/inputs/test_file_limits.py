"""A config, a video, an image or an archive past its limit gets a clear refusal from a small process."""

import struct
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
import tifffile

from gwm.common import limits
from gwm.config import DecodeLimits
from tests.helpers.caps import capped
from tests.helpers.input_files import pack, put
from tests.helpers.web_server import web_server

pytestmark = pytest.mark.slow

IMAGE = cv2.imencode(".png", np.zeros((48, 64, 3), np.uint8))[1].tobytes()
TOO_MANY_FRAMES = limits.MAX_VIDEO_FRAMES + 1
LARGEST_MEMBER_BYTES = DecodeLimits().max_bytes // 8
ALIASES = ", ".join(["&a0 [x]", *(f"&a{level + 1} [{f'*a{level},' * 10}]" for level in range(10))])


@pytest.mark.parametrize(
    ("content", "limit"),
    [
        (lambda: "#" * 10**8, "it is larger than 256 KiB"),
        (lambda: f"extends: [{ALIASES}]", "with its aliases written out, it is larger than 256 KiB"),
        (lambda: "videos: " + "[" * 100_000 + "]" * 100_000, "nested more than 20 deep"),
    ],
)
def test_a_config_past_a_limit(content: Callable[[], str], limit: str, tmp_path: Path) -> None:
    put(tmp_path, {"a.yaml": content()})
    code, said = capped(tmp_path, "prepare", "videos", "flow", "--config", "a.yaml")
    assert code == 1
    assert limit in said


def refusal_of_video(folder: Path, *options: str) -> str:
    """Runs gwm prepare on `videos`, which has one bad video, and returns all that it says of it."""
    code, said = capped(folder, "prepare", "videos", "flow", "estimate_flow.estimator=dis", *options)
    assert code in (1, 2)
    return said + "".join(file.read_text() for file in folder.glob("flow/quarantine/*"))


def test_a_thin_video(make_video: Any, tmp_path: Path) -> None:
    make_video(num_frames=4, height_px=16, width_px=8192)
    assert "at most 32 times as long as the other" in refusal_of_video(tmp_path)


def test_a_long_stack(tmp_path: Path) -> None:
    (tmp_path / "videos").mkdir()
    frames = np.zeros((TOO_MANY_FRAMES, 2, 2), np.uint8)
    tifffile.imwrite(tmp_path / "videos/a.tif", frames, imagej=True, truncate=True, metadata={"axes": "TYX"})
    assert "10,000,001 frames, and gwm reads at most 10,000,000" in refusal_of_video(tmp_path)


def test_a_long_mp4(make_video: Any, tmp_path: Path) -> None:
    """Its tables state that its one frame is repeated."""
    make_video("a.mp4", num_frames=1)
    content = bytearray((tmp_path / "videos/a.mp4").read_bytes())
    for table, offset in ((b"stts", 12), (b"stsc", 16), (b"stsz", 12)):
        struct.pack_into(">I", content, content.rindex(table) + offset, TOO_MANY_FRAMES)
    put(tmp_path, {"videos/a.mp4": bytes(content).replace(b"edts", b"free")})
    assert "10,000,001 frames, and gwm reads at most 10,000,000" in refusal_of_video(tmp_path)


@pytest.mark.parametrize(
    ("option", "limit"),
    [("decode.max_bytes=100000", "decode.max_bytes"), ("decode.timeout_s=0.000001", "decode.timeout_s")],
)
def test_a_video_past_an_option(option: str, limit: str, make_video: Any, tmp_path: Path) -> None:
    make_video(num_frames=4, height_px=720, width_px=1280)
    assert limit in refusal_of_video(tmp_path, option)


def rows_beside_a_good_image(folder: Path, model: str, *options: str) -> tuple[str, dict[str, Any]]:
    """Segments `in` with one more image, and returns what gwm says and the rows by their sources."""
    put(folder, {"in/good.png": IMAGE})
    _, said = capped(folder, "segment", "in", "masks", f"model={model}", "report.num_samples=0", *options)
    rows = {row["source"]: row for row in pq.read_table(folder / "masks/shards").to_pylist()}
    assert rows["good.png"]["mask_rle"]
    return said + "".join(file.read_text() for file in folder.glob("masks/quarantine/*")), rows


def write_zeros(path: Path, name: str, num_bytes: int) -> None:
    """Adds a member of zeros to a zip."""
    path.parent.mkdir(exist_ok=True)
    with zipfile.ZipFile(path, "a", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        archive.writestr(name, bytes(num_bytes))


def test_a_large_image_and_a_large_member(tiny_model: str, tmp_path: Path) -> None:
    write_zeros(tmp_path / "in/a.zip", "a.png", LARGEST_MEMBER_BYTES + 1)
    jpeg = bytearray(cv2.imencode(".jpg", np.zeros((8, 8, 3), np.uint8))[1])
    struct.pack_into(">HH", jpeg, jpeg.index(b"\xff\xc0") + 5, 60_000, 60_000)
    put(tmp_path, {"in/b.jpg": bytes(jpeg)})
    _, rows = rows_beside_a_good_image(tmp_path, tiny_model)
    assert "decode.max_bytes" in rows["a.zip/a.png"]["error"]
    assert "decode.max_bytes" in rows["b.jpg"]["error"]


def test_a_large_image_on_the_web(tiny_model: str, tmp_path: Path) -> None:
    with web_server(IMAGE + bytes(LARGEST_MEMBER_BYTES)) as server:
        capped(tmp_path, "segment", f"{server.url}/a.png", "masks", f"model={tiny_model}")
    (row,) = pq.read_table(tmp_path / "masks/shards").to_pylist()
    assert "an eighth of decode.max_bytes" in row["error"]


def test_a_large_sidecar(tiny_model: str, tmp_path: Path) -> None:
    pack(tmp_path / "in/a.zip", {"a.png": IMAGE, "b.png": IMAGE, "b.json": b'{"caption": "kept"}'})
    write_zeros(tmp_path / "in/a.zip", "a.json", 300 * limits.MAX_SIDECAR_BYTES)
    _, rows = rows_beside_a_good_image(tmp_path, tiny_model, "keep_columns=[caption]")
    assert "a.json cannot be read: it is larger than 1 MiB" in rows["a.zip/a.png"]["error"]
    assert [rows[f"a.zip/{name}.png"]["caption"] for name in "ab"] == [None, "kept"]


def test_an_archive_with_too_many_members_for_its_memory(tiny_model: str, tmp_path: Path) -> None:
    pack(tmp_path / "in/a.zip", {f"{number:060000}.png": b"" for number in range(2000)})
    said, _ = rows_beside_a_good_image(tmp_path, tiny_model, "decode.max_bytes=100000000")
    assert "a.zip" in said
    assert "needed more memory than decode.max_bytes" in said
