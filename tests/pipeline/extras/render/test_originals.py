"""Cut-outs keep what the original had, and the network sees what a viewer shows. Files are drawn at random, seeded."""

import io
import json
import random
import struct
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import PIL.Image
import pillow_heif
import pytest
from PIL import ImageCms
from PIL.ExifTags import IFD, Base
from PIL.ImageOps import exif_transpose

import gwm
from gwm.cli.main import main
from gwm.common.errors import UnitError
from gwm.extras.render.cutouts import cutout_file
from gwm.formats.ownership.seals import sealed
from gwm.media.images import read_jpeg
from gwm.media.pictures import text_chunk, with_chunks
from gwm_model.image_io.decoding import decode_file, decode_original
from gwm_model.image_io.originals import Original

pillow_heif.register_heif_opener()
RIGHTS = "© 2026 Zoë"
MODES = {
    "JPEG": ("RGB", "L", "CMYK"),
    "PNG": ("RGB", "RGBA", "L", "LA", "P", "1"),
    "WEBP": ("RGB", "RGBA"),
    "TIFF": ("RGB", "RGBA", "L", "CMYK"),
    "AVIF": ("RGB", "RGBA"),
    "HEIF": ("RGB", "RGBA"),
    "GIF": ("P",),
    "BMP": ("RGB",),
}


def wide_profile() -> bytes:
    """An ICC profile with the primaries of Display P3."""
    profile = bytearray(ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes())
    primaries = {
        b"rXYZ": (0.515, 0.241, -0.001),
        b"gXYZ": (0.292, 0.692, 0.042),
        b"bXYZ": (0.157, 0.067, 0.784),
    }
    for tag, xyz in primaries.items():
        (start,) = struct.unpack_from(">I", profile, profile.index(tag) + 4)
        struct.pack_into(">3i", profile, start + 8, *(round(65536 * each) for each in xyz))
    return bytes(profile)


def viewed(file: bytes) -> np.ndarray:
    """sRGB and opacity, as Pillow and LittleCMS show a file."""
    picture = PIL.Image.open(io.BytesIO(file))
    profile, rgba = picture.info.get("icc_profile"), exif_transpose(picture).convert("RGBA")
    srgb = ImageCms.createProfile("sRGB")
    return np.asarray(ImageCms.profileToProfile(rgba, io.BytesIO(profile), srgb) if profile else rgba).astype(
        int
    )


def notes(orientation: int = 1) -> PIL.Image.Exif:
    exif = PIL.Image.Exif()
    exif[Base.Orientation], exif[Base.Copyright] = orientation, RIGHTS.encode()
    exif.get_ifd(IFD.GPSInfo)[1] = "N"
    return exif


def random_file(rng: random.Random, kind: str, mode: str) -> bytes:
    size = rng.randrange(33, 90), rng.randrange(33, 90)
    coarse = np.random.default_rng(rng.randrange(99)).integers(0, 256, (3, 3, 4), np.uint8)
    pixels = cv2.resize(coarse, size)
    pixels[..., 3], pixels[10:20, :, 3], pixels[20:24, :, 3] = 255, 0, 100
    picture, file = (
        PIL.Image.fromarray(pixels).convert("RGBA" if "A" in mode else "RGB").convert(mode),
        io.BytesIO(),
    )
    options: dict[str, Any] = {"quality": 95} if kind != "TIFF" else {}
    if kind not in ("GIF", "BMP"):
        options["exif"] = notes(rng.randrange(1, 9)).tobytes()
        options |= {"icc_profile": wide_profile()} if mode[0] in "RP" and rng.random() < 0.6 else {}
    options |= {"transparency": picture.getpixel((16, 16))} if mode == "P" else {}
    picture.save(file, kind, dpi=(300, 300), **options)
    return file.getvalue()


@pytest.mark.parametrize(("kind", "mode"), [(kind, mode) for kind in MODES for mode in MODES[kind]])
def test_opaque_pixels_look_as_in_the_original(kind: str, mode: str) -> None:
    rng = random.Random(kind + mode)
    for _ in range(6):
        file = random_file(rng, kind, mode)
        expected, mask = viewed(file), np.zeros(viewed(file).shape[:2], np.bool_)
        mask[4:-4, 4:-4] = True
        seen, is_opaque = decode_file("a", file)[..., ::-1], expected[..., 3] == 255
        assert np.abs(seen - expected[..., :3])[is_opaque].max() <= 3
        assert (seen[expected[..., 3] == 0] % 255 == 0).all()
        for suffix, tolerance in ((".png", 1), (".webp", 6 if mode not in "1P" else 60)):
            cutout = cutout_file(decode_original("a", file), mask, suffix)
            found, picture = viewed(cutout), PIL.Image.open(io.BytesIO(cutout))
            assert (found[..., 3] <= expected[..., 3]).all()
            assert (found[8:-8, 8:-8, 3] == expected[8:-8, 8:-8, 3]).all()
            assert np.abs(found - expected)[found[..., 3] == 255].mean() <= tolerance
            exif = picture.getexif()
            assert IFD.GPSInfo not in exif
            if kind not in ("GIF", "BMP"):  # into TIFF and AVIF, Pillow writes ASCII alone
                rights = exif[Base.Copyright].encode("latin-1").decode()
                assert rights == ("?? 2026 Zo??" if kind in ("TIFF", "AVIF") else RIGHTS)
            if kind in ("JPEG", "PNG", "TIFF", "BMP"):
                dpi = picture.info["dpi"][0] if suffix == ".png" else exif[Base.XResolution]
                assert dpi == pytest.approx(300, abs=0.1)


@pytest.mark.parametrize("suffix", [".png", ".tif"])
@pytest.mark.parametrize("channels", [1, 3, 4])
def test_sixteen_bits_stay(suffix: str, channels: int) -> None:
    for orientation in range(1, 9 if suffix == ".png" else 2):
        values = np.random.default_rng(0).integers(0, 4096 * orientation, (41, 57, channels), np.uint16)
        values[..., 3:], values[15:20, :, 3:] = 65535, 1000
        file = cv2.imencode(suffix, values)[1].tobytes()
        if suffix == ".png":
            file = with_chunks(file, [b"eXIf" + notes(orientation).tobytes()[6:], text_chunk("Title", "x")])
        numbers = PIL.Image.fromarray(np.arange(41 * 57, dtype=np.int32).reshape(41, 57))
        numbers.getexif()[Base.Orientation] = orientation
        expected = values.reshape(-1, channels)[np.asarray(exif_transpose(numbers))]
        cutout = cutout_file(decode_original("a", file), np.ones(expected.shape[:2], np.bool_))
        found = cv2.imdecode(np.frombuffer(cutout, np.uint8), cv2.IMREAD_UNCHANGED)
        is_opaque = found[..., 3] == 65535
        assert (found[..., :3] == expected[..., :3])[is_opaque].all()
        assert is_opaque.mean() > 0.8
        assert channels < 4 or (found[..., 3] <= expected[..., 3]).all()


def test_what_is_white_on_a_transparent_background_can_be_seen() -> None:
    for level in (0, 255):
        pixels = np.full((40, 40, 4), level, np.uint8)
        pixels[..., 3] = np.pad(np.full((20, 20), 255), 10)
        shown = Original.of(pixels).shown()
        assert (shown[20, 20, 0], shown[0, 0, 0]) == (level, 255 - level)


def test_a_background_has_its_own_colour_in_a_wide_profile() -> None:
    original = Original(pixels=np.zeros((9, 9, 3), np.uint8), profile=wide_profile())
    png = cutout_file(original, np.zeros((9, 9), np.bool_), background=np.array([[[200, 40, 30]]], np.uint8))
    assert np.abs(viewed(png)[0, 0] - (200, 40, 30, 255)).max() <= 2


def test_a_format_that_is_too_small_says_so() -> None:
    with pytest.raises(UnitError, match="WebP allows no side above 16,383"):
        cutout_file(
            Original(pixels=np.zeros((2, 16400, 3), np.uint8)), np.ones((2, 16400), np.bool_), ".webp"
        )


def test_command_exports_and_python_keep_the_same(tiny_model: str, without_ray: None, tmp_path: Path) -> None:
    photo, pixels = (
        tmp_path / "a.jpg",
        cv2.resize(np.random.default_rng(0).integers(0, 255, (4, 4, 3), np.uint8), (63, 47)),
    )
    PIL.Image.fromarray(pixels).save(photo, icc_profile=wide_profile(), dpi=(300, 300), exif=notes())
    gwm.segment(photo, tmp_path / "out", model=tiny_model, cutouts=True)
    for output in ("cutouts", "coco.json"):
        assert main(["export", str(tmp_path / "out"), str(tmp_path / output)]) == 0
    find = gwm.load(tiny_model)
    expected = (tmp_path / "cutouts/a.png").read_bytes()
    assert find(photo).cutout_png() == expected
    assert (tmp_path / "out/cutouts/a.png").read_bytes() == sealed(expected, "cutouts/a.png")
    for given, suffix in ((photo, "png"), (PIL.Image.open(photo), "webp")):
        find(given).cutout().save(tmp_path / f"saved.{suffix}")
        saved = PIL.Image.open(tmp_path / f"saved.{suffix}")
        assert (saved.info["icc_profile"][128:], Base.Copyright in saved.getexif()) == (
            wide_profile()[128:],
            True,
        )
    exported = PIL.Image.open(io.BytesIO(read_jpeg(str(photo))[0]))
    assert IFD.GPSInfo not in exported.getexif()
    assert np.array_equal(viewed(read_jpeg(str(photo))[0]), viewed(photo.read_bytes()))
    assert {"info", "licenses"} <= json.loads((tmp_path / "coco.json").read_text()).keys()


HIDDEN_VIDEO = b"\0\0\0\x18ftypmp42\xff\xd9\xa9xyz+47.3769+008.5417/"


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("JPEG", {}),
        ("JPEG", {"progressive": True, "restart_marker_rows": 1, "comment": b"\xff\xd9"}),
        ("JPEG", {"xmp": b'<rdf:Description GCamera:MotionPhoto="1"/>'}),
        ("MPO", {"save_all": True, "append_images": [PIL.Image.new("RGB", (8, 8))]}),
        ("PNG", {}),
        ("WEBP", {}),
    ],
)
def test_nothing_behind_a_photographs_end_is_exported(
    kind: str, options: dict[str, Any], tmp_path: Path
) -> None:
    picture = PIL.Image.fromarray(np.random.default_rng(0).integers(0, 256, (40, 56, 3), np.uint8))
    picture.save(plain := tmp_path / "plain", kind, exif=notes(), **options)
    (photo := tmp_path / "photo").write_bytes(plain.read_bytes() + HIDDEN_VIDEO)
    jpeg, _ = read_jpeg(str(photo))
    assert jpeg == read_jpeg(str(plain))[0]
    exported = PIL.Image.open(io.BytesIO(jpeg))
    assert (exported.format, jpeg.count(b"\xff\xd8\xff"), b"MotionPhoto" in jpeg) == ("JPEG", 1, False)
    assert IFD.GPSInfo not in exported.getexif()
    if kind in ("JPEG", "MPO"):
        assert np.array_equal(exported, PIL.Image.open(plain))


def write_video(
    path: Path, rate: Fraction, frames: np.ndarray, codec: str, pixels: str, sound: str | None
) -> None:
    with av.open(str(path), "w") as container:
        stream: Any = container.add_stream(codec, rate=rate)
        stream.height, stream.width, stream.pix_fmt = *frames.shape[1:3], pixels
        audio: Any = sound and container.add_stream(sound, rate=48000, layout="mono")
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "rgba").reformat(format=pixels)))
        container.mux(stream.encode())
        if sound:
            tone = np.sin(np.arange(round(48000 * len(frames) / rate), dtype=np.float32) / 20)[None] / 2
            samples = av.AudioFrame.from_ndarray(tone, "fltp", "mono")
            samples.sample_rate, samples.pts = 48000, 0
            container.mux([*audio.encode(samples), *audio.encode()])


@pytest.mark.slow
def test_films_keep_rate_length_size_sound_and_transparency(
    tiny_model: str, without_ray: None, tmp_path: Path, capfd: Any
) -> None:
    rng, made = random.Random(0), {}
    kinds = [
        ("mp4", "libx264", "yuv444p", "aac"),
        ("mkv", "ffv1", "yuv444p", "ac3"),
        ("mov", "prores_ks", "yuva444p10le", "pcm_s16le"),
        ("webm", "libvpx-vp9", "yuva420p", "libopus"),
        ("avi", "mjpeg", "yuvj444p", None),
    ]
    (tmp_path / "in").mkdir()
    for number, rate in enumerate(map(Fraction, (5, "24000/1001", 25, "30000/1001", 60, "25/2", 120))):
        suffix, *encoding = kinds[number % len(kinds)]
        size = rng.randrange(40, 60), rng.randrange(60, 80)
        frame = cv2.resize(np.random.default_rng(number).integers(0, 255, (4, 4, 4), np.uint8), size[::-1])
        frame[..., 3], frame[:16, :, 3] = 255, 0
        made[f"{number}.{suffix}"] = rate, rng.randrange(6, 12), size, encoding
        write_video(
            tmp_path / f"in/{number}.{suffix}",
            rate,
            np.stack([frame] * made[f"{number}.{suffix}"][1]),
            *encoding,
        )
    gwm.segment(tmp_path / "in", tmp_path / "out", model=tiny_model, cutouts=True, report={"num_samples": 0})
    assert "H.264 has even sides" in capfd.readouterr().err
    assert main(["export", str(tmp_path / "out"), str(tmp_path / "web"), "format=web_cutouts"]) == 0
    for name, (rate, count, size, (_, pixels, sound)) in made.items():
        for folder in ("out", "out/cutouts", "web"):
            (path,) = (tmp_path / folder).glob(f"{name[0]}.*")
            with av.open(str(path)) as film:
                stream = film.streams.video[0]
                packets = [each for each in film.demux(stream) if each.size]
                length_s = (packets[-1].pts + packets[-1].duration - packets[0].pts) * stream.time_base
                assert float(stream.average_rate) == pytest.approx(rate, rel=1e-4), path
                assert (len(packets), float(length_s)) == (count, pytest.approx(count / rate, abs=0.002)), (
                    path
                )
                assert (stream.height, stream.width) == (
                    size if folder != "out" else pytest.approx(size, abs=1)
                )
                assert len(film.streams.audio) == bool(sound)
                if folder != "out":
                    decoder = av.CodecContext.create("libvpx-vp9", "r") if folder == "web" else stream
                    alpha = decoder.decode(packets[0])[0].to_ndarray(format="rgba")[..., 3]
                    assert alpha.min() < 5 < 250 < alpha.max() or "yuva" in pixels, path
                    assert "yuva" not in pixels or alpha[:12].max() < 5, path
            if sound:
                with av.open(str(path)) as film:
                    heard = [*film.decode(audio=0)]
                assert sum(each.samples / each.sample_rate for each in heard) == pytest.approx(
                    count / rate, abs=0.07
                )
                assert max(np.abs(each.to_ndarray()).max() for each in heard) > 0.2
