"""Hostile and broken media: each ends done or with a reason that a person understands, and the job goes on.

The files are made from a seed. All go through the stages that read them, and in a slow test through the commands.
"""

import json
import random
import struct
import zlib
from collections import defaultdict
from pathlib import Path

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest
from PIL import Image

from gwm.cli.main import main
from gwm.common.errors import PARTIAL
from gwm.flow.decode_clip import DecodeClip
from gwm.formats.dataset import Dataset
from gwm.masks.load_chunk import LoadChunk
from gwm.media.images import read_image
from gwm.resume.units import Failure
from tests.helpers.few_workers import WORDS

SEED = 20240607
VIDEO_FORMATS = {"mp4": "libx264", "avi": "mpeg4", "mkv": "libx264", "webm": "libvpx-vp9", "ts": "libx264"}
IMAGE_FORMATS = ("jpg", "png", "webp", "bmp", "tif")
HEIGHT_PX, WIDTH_PX, NUM_FRAMES = 64, 96, 12
SIDE_PX = 40_000
"""What headers claim."""
ODD_NAMES = (
    "new\nline",
    "percent%2F..%2F",
    "\x1b[31mred",
    "dog \N{DOG FACE}",
    "dots..",
    "reversed\u202e",
    "back\\slash",
    "quote'\"",
    "[glob]*?",
    "a" * 240,
    "-dash",
    "#hash",
    "s3:",
)

Files = dict[str, bytes]


def damaged(bases: Files) -> Files:
    """Each file with flipped bits, cut off, and spliced with itself, another file and zeros."""
    rng, cases = random.Random(SEED), {}
    others = [*list(bases.values())[1:], next(iter(bases.values()))]
    for (suffix, base), other in zip(bases.items(), others, strict=True):
        middle, third = len(base) // 2, len(base) // 3
        for flips, within in (
            (1, len(base)),
            (8, len(base)),
            (64, len(base)),
            (6, 200),
        ):  # sizes are in front
            data = bytearray(base)
            for _ in range(flips):
                data[rng.randrange(min(within, len(data)))] ^= 1 << rng.randrange(8)
            cases[f"{flips}-flips.{suffix}"] = bytes(data)
        for percent in (2, 50, 97):
            cases[f"cut-at-{percent}.{suffix}"] = base[: len(base) * percent // 100]
        cases[f"head-of-another.{suffix}"] = other[: len(other) // 2] + base[middle:]
        cases[f"zeros.{suffix}"] = base[:third] + bytes(third) + base[2 * third :]
        cases[f"shuffled.{suffix}"] = base[middle:] + base[:middle]
    return cases


def patched(base: bytes, mark: bytes, offset: int, values: bytes) -> bytes:
    """The file with `values` at an offset behind the first `mark`."""
    start = base.index(mark) + len(mark) + offset
    return base[:start] + values + base[start + len(values) :]


def picture() -> np.ndarray:
    """RGB [64, 96, 3]: smooth, and different in each corner."""
    y, x = np.mgrid[0:HEIGHT_PX, 0:WIDTH_PX]
    return np.stack([255 - x - y, 3 * y, 2 * x], -1).astype(np.uint8)


def encoded(suffix: str, image: np.ndarray) -> bytes:
    return cv2.imencode(f".{suffix}", image[..., ::-1])[1].tobytes()


def claimed_png(width_px: int, height_px: int, rows: bytes) -> bytes:
    header, png = struct.pack(">IIBBBBB", width_px, height_px, 1, 0, 0, 0, 0), b"\x89PNG\r\n\x1a\n"
    for kind, data in ((b"IHDR", header), (b"IDAT", rows), (b"IEND", b"")):
        png += struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
    return png


def images_of_all_kinds(folder: Path) -> Files:
    """Images as cameras and tools write them: all can be read."""
    rgb, files = Image.fromarray(picture()), {}

    def save(name: str, image: Image.Image = rgb, **options) -> None:
        image.save(folder / name, **options)
        files[name] = (folder / name).read_bytes()
        (folder / name).unlink()

    for name, mode in {"grey.png": "L", "cmyk.jpg": "CMYK", "palette.png": "P", "one-bit.png": "1"}.items():
        save(name, rgb.convert(mode))
    for suffix in ("png", "webp"):
        save(f"alpha.{suffix}", rgb.convert("RGBA"))
        save(f"several.{suffix}", save_all=True, append_images=[rgb] * 3)
    save("progressive.jpg", progressive=True)
    for orientation in range(1, 9):
        exif = Image.Exif()
        exif[0x0112] = orientation
        save(f"exif-{orientation}.jpg", exif=exif)
    files["png-called.jpg"] = encoded("png", picture())
    files["sixteen-bit.png"] = encoded("png", picture().astype(np.uint16) * 257)
    files["one-row.png"] = encoded("png", np.zeros((1, 3000, 3), np.uint8))
    return files


def images_that_lie() -> Files:
    """Headers that claim far more pixels than there are, real bombs, and files that are something else."""
    jpeg, bmp = encoded("jpg", picture()), encoded("bmp", picture())
    return {
        "claims.png": claimed_png(SIDE_PX, SIDE_PX, zlib.compress(bytes(100))),
        "claims-nothing.png": claimed_png(0, 0, b""),
        "bomb.png": claimed_png(20_000, 20_000, zlib.compress(bytes((20_000 // 8 + 1) * 20_000), 9)),
        "claims.jpg": patched(jpeg, b"\xff\xc0", 3, struct.pack(">HH", SIDE_PX, SIDE_PX)),
        "claims.bmp": bmp[:18] + struct.pack("<ii", SIDE_PX, SIDE_PX) + bmp[26:],
        "claims-negative.bmp": bmp[:18] + struct.pack("<ii", -(2**31), -(2**31)) + bmp[26:],
        "claims.ppm": b"P6 40000 40000 255\n" + bytes(100),
        "nothing.jpg": b"",
        "text.jpg": b"this is text\n" * 20,
        "drawing.png": b"<svg xmlns='http://www.w3.org/2000/svg' width='40000' height='40000'/>",
    }


def videos_that_lie(mp4: bytes, avi: bytes) -> Files:
    """Headers that claim sizes, counts and times."""
    huge = patched(avi, b"strf", 8, struct.pack("<ii", SIDE_PX, SIDE_PX))
    return {
        "claims-size.mp4": patched(mp4, b"avc1", 24, struct.pack(">HH", SIDE_PX, SIDE_PX)),
        "claims-frames.mp4": patched(mp4, b"stsz", 8, struct.pack(">I", 10**6)),
        "claims-all-frames.mp4": patched(mp4, b"stsz", 4, struct.pack(">II", 1, 2**31)),
        "claims-chunks.mp4": patched(mp4, b"stco", 4, struct.pack(">I", 2**32 - 1)),
        "claims-durations.mp4": patched(mp4, b"stts", 4, struct.pack(">III", 1, 10**6, 2**31)),
        "claims-length.mp4": patched(mp4, b"mdat", -8, struct.pack(">I", 2**31)),
        "claims-size.avi": huge,
        "claims-raw-size.avi": huge.replace(b"FMP4", bytes(4)),
        "claims-frames.avi": patched(avi, b"avih", 20, struct.pack("<I", 10**6)),
    }


def write(folder: Path, done: Files, quarantined: Files, either: Files) -> dict[str, str]:
    """Writes files by how they end; returns the ends, empty where chance decides what is left of a file."""
    folder.mkdir(parents=True)
    for name, data in (done | quarantined | either).items():
        (folder / name).write_bytes(data)
    ends = dict.fromkeys(done, "done") | dict.fromkeys(quarantined, "quarantined") | dict.fromkeys(either, "")
    assert len(list(folder.iterdir())) == len(ends)
    return ends


@pytest.fixture
def videos(tmp_path: Path, make_video, make_audio) -> dict[str, str]:
    """All videos in videos/films, by name with their ends; other kinds of good ones are in media/test_video.py."""
    size = {"num_frames": NUM_FRAMES, "height_px": HEIGHT_PX, "width_px": WIDTH_PX, "keyframe_every": 5}
    bases = {
        suffix: make_video(f"x.{suffix}", codec=codec, **size).read_bytes()
        for suffix, codec in VIDEO_FORMATS.items()
    }
    secret = tmp_path / "secret.ts"
    secret.write_bytes(bases["ts"])
    bad = {
        "one-frame.mp4": make_video("x.mp4", **size | {"num_frames": 1}).read_bytes(),
        "sound.mp4": make_audio("x.mp4").read_bytes(),
        "nothing.mp4": b"",
        "noise.mkv": random.Random(SEED).randbytes(5000),
        "image.mp4": encoded("png", picture()),
        "playlist.mp4": f"#EXTM3U\n#EXTINF:1,\nfile://{secret}\n".encode(),
        "list.avi": f"ffconcat version 1.0\nfile '{secret}'\n".encode(),
    }
    (tmp_path / "videos").rename(tmp_path / "made")
    good = {f"good.{suffix}": data for suffix, data in bases.items()}
    either = videos_that_lie(bases["mp4"], bases["avi"]) | damaged(bases)
    return write(tmp_path / "videos" / "films", good, bad, either)


@pytest.fixture
def images(tmp_path: Path) -> dict[str, str]:
    """All images in videos/photos, some under strange names, with their ends."""
    bases = {suffix: encoded(suffix, picture()) for suffix in IMAGE_FORMATS}
    good = images_of_all_kinds(tmp_path) | {f"{name}.png": bases["png"] for name in ODD_NAMES}
    good["float.tif"] = encoded("tif", picture().astype(np.float32) / 255)
    return write(tmp_path / "videos" / "photos", good, images_that_lie(), damaged(bases))


def check_reason(reason: str) -> None:
    """One line that a person can read."""
    assert reason.isprintable()
    assert 0 < len(reason) < 700
    assert "Traceback" not in reason
    assert "nexpected" not in reason


def check_ends(expected: dict[str, str], ends: dict[str, set[str]]) -> None:
    """Every file has an end; where one is expected, it has that one."""
    assert ends.keys() == expected.keys()
    assert not {name: ends[name] for name, end in expected.items() if end and ends[name] != {end}}


def test_every_video_is_decoded_or_says_why_not(tmp_path: Path, videos: dict[str, str], stages) -> None:
    config = stages.config(videos=f"{tmp_path}/videos/films", decode={"max_bytes": 2**28})
    ends = defaultdict(set)
    for end in stages.pass_on(config, DecodeClip):
        if isinstance(end, Failure):
            check_reason(end.reason)
            ends[end.unit.source].add("quarantined")
        else:
            assert end.frames.shape[1:] == (3, end.height_px, end.width_px)
            ends[end.source].add("done")
    check_ends(videos, ends)


def test_every_image_is_loaded_or_says_why_not(
    tmp_path: Path, images: dict[str, str], segment_stages
) -> None:
    config = segment_stages.config(images=f"{tmp_path}/videos/photos")
    ends = {}
    for chunk in segment_stages.pass_on(config, LoadChunk):
        loaded = iter(chunk.loaded.pictures)
        names = [*chunk.chunk.names] * (len(chunk.loaded.errors) if chunk.chunk.is_video else 1)
        for name, error in zip(names, chunk.loaded.errors, strict=True):
            ends[name] = {"quarantined" if error else "done"}
            if error:
                check_reason(error)
            else:
                assert next(loaded).size
    check_ends(images, ends)


def test_images_of_all_kinds_are_upright_rgb(tmp_path: Path) -> None:
    rgb = picture().astype(float)
    turned = {"3": np.rot90(rgb, 2), "6": np.rot90(rgb, -1), "8": np.rot90(rgb)}
    turned |= {"2": rgb[:, ::-1], "4": rgb[::-1], "5": rgb.transpose(1, 0, 2)}
    turned["7"] = np.rot90(rgb, 2).transpose(1, 0, 2)
    for name, data in images_of_all_kinds(tmp_path).items():
        if name.startswith(("one-", "grey")):
            continue
        (tmp_path / name).write_bytes(data)
        image = read_image(str(tmp_path / name))
        expected = turned.get(name[5], rgb) if name.startswith("exif") else rgb
        assert (image.dtype, image.shape) == (np.uint8, expected.shape), name
        assert np.abs(image - expected).mean() < (20 if name.startswith(("palette", "cmyk")) else 6), name


@pytest.mark.slow
def test_commands_end_all_inputs_in_a_shard_or_in_quarantine(
    ray_local: None, videos: dict[str, str], images: dict[str, str], tiny_model: str, tmp_path: Path, capfd
) -> None:
    """They write nowhere else, say nothing that a terminal obeys, and find finished shards when they run again."""
    before = {path for path in tmp_path.rglob("*") if path.is_file()}
    films = {f"films/{name}": end for name, end in videos.items()}
    single = {f"films/{name}": "done" for name in ("one-frame.mp4", "image.mp4")}  # no flow, but a mask
    photos = {f"photos/{name}": end for name, end in images.items()}
    jobs = {
        "prepare": (videos, [f"videos={tmp_path}/videos/films", "estimate_flow.estimator=dis"]),
        "segment": (
            films | single | photos,
            [f"images={tmp_path}/videos", f"model={tiny_model}", "anchor_frames=4"],
        ),
    }
    for command, (expected, words) in jobs.items():
        output = tmp_path / "out" / command
        words += [f"output={output}", "decode.max_bytes=268435456"]
        for _ in range(2):
            assert main([command, *words, *WORDS[command]]) == PARTIAL
            said = capfd.readouterr().err
            assert "\x1b[31m" not in said
            assert "nexpected" not in said
        assert json.loads((output / "summary.json").read_text())["units"]["done"] == 0
        ends = defaultdict(set)
        for record in Dataset(url=str(output)).quarantined():
            check_reason(record["reason"])
            ends[record["source"]].add("quarantined")
        for shard in map(pq.read_table, Dataset(url=str(output)).shards()):
            rows = shard.select([name for name in ("video", "source", "error") if name in shard.column_names])
            for name, *error in zip(*rows.to_pydict().values(), strict=True):
                ends[name].add("quarantined" if any(error) else "done")
        check_ends(expected, ends)
    after = {path for path in tmp_path.rglob("*") if path.is_file()}
    assert {path for path in after - before if not path.is_relative_to(tmp_path / "out")} == set()
