"""TIFFs that leave something open: pixels without data, a fourth band, unnamed axes, and the main image."""

import io
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import PIL.Image
import pytest
import tifffile

from gwm_model.image_io.decoding import MAX_PIXELS, UnreadableImageError, decode_file, decode_original
from gwm_model.image_io.estimated_range import EstimatedRange
from gwm_model.image_io.tiff.reader import TiffReader
from tests.helpers.tiff_files import frames_of, noise, seen, written

SIZE_PX = (48, 64)
PICTURE = noise(*SIZE_PX)
COLOURS = noise(*SIZE_PX, 3)
ROWS, COLUMNS = np.indices(SIZE_PX)
DISC = (np.hypot(ROWS - 24, COLUMNS - 32) < 14).astype(float)
LARGEST = float(np.finfo(np.float32).max)
GEO_KEYS = (34735, "H", 4, (1, 1, 0, 0), True)


def no_data_tag(text: str | None) -> list[tuple[Any, ...]]:
    return [] if text is None else [(42113, "s", 0, text, True)]


def assert_close(image: np.ndarray, expected: np.ndarray) -> None:
    assert image.shape == expected.shape
    assert np.abs(image.astype(int) - expected).max() <= 2


@pytest.mark.parametrize(
    ("dtype", "black", "fill", "stated"),
    [
        ("f4", 0, -LARGEST, "-3.4028234663852886e+38"),
        ("f4", 0, -LARGEST, "-3.40282e+38"),
        ("f4", 0, -3.4e38, "-3.4e+38"),
        ("f4", 0, -LARGEST, None),
        ("f4", 0, LARGEST, None),
        ("f4", 0, 9.96921e36, None),
        ("f4", 0, 1e20, None),
        ("f4", 0, -9999, None),
        ("f4", 0, np.nan, "nan"),
        ("f4", 0, np.inf, None),
        ("f4", 0, -LARGEST, "-1.7976931348623157e+308"),
        ("f8", 0, np.finfo(np.float64).min, None),
        ("i2", -100, -9999, "-9999.0"),
        ("i2", 0, -32768, None),
        ("u2", 29000, 0, "0"),
        ("u2", 29000, 0, None),
        ("u2", 300, 65535, "65535"),
    ],
)
def test_pixels_without_data_are_black_and_set_no_range(
    dtype: str, black: int, fill: float, stated: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    values = PICTURE.astype(dtype) + black
    values[:20] = fill
    image = seen(written(values, extratags=no_data_tag(stated)))[..., 0]
    assert not image[:20].any()
    assert_close(image[20:], PICTURE[20:])
    if stated is None and np.isfinite(fill):
        assert "stands for no data" in caplog.text


def test_no_data_in_8_bits_is_black_only_where_all_bands_have_it() -> None:
    colours = COLOURS // 2
    colours[:8] = 255
    colours[8] = 255, 0, 0
    image = seen(written(colours, extratags=no_data_tag("255")))
    assert not image[:8].any()
    assert np.array_equal(image[8:], colours[8:])


def test_no_data_holds_for_all_pages_and_is_not_blended() -> None:
    channels = np.stack([PICTURE.astype("f4")] * 5)
    channels[:, :8] = -5000
    file = written(channels, metadata={"axes": "CYX"}, compression="zlib", extratags=no_data_tag("-5000"))
    image = seen(file)
    assert not image[:8].any()
    assert_close(image[8:, :, 0], PICTURE[8:])


def test_saturation_stays_white_and_sets_no_range() -> None:
    values = PICTURE.astype("u2") + 300
    values[:20] = 65535
    image = seen(written(values))[..., 0]
    assert image[:20].min() == 255
    assert_close(image[20:], PICTURE[20:])


@pytest.mark.parametrize(("dtype", "bad"), [("f4", 1e12), ("f4", -1e12), ("u2", 60000), ("i4", -(10**9))])
def test_one_bad_pixel_does_not_spoil_a_small_image_with_a_border(dtype: str, bad: float) -> None:
    picture = np.resize(np.arange(256), (24, 32))
    values = picture.astype(dtype) + 10
    values[0] = 1
    values[-1, -1] = bad
    assert_close(seen(written(values, extratags=no_data_tag("1")))[1:-1, :, 0], picture[1:-1])


@pytest.mark.parametrize("value_range", [(), EstimatedRange(0, 60000)])
def test_an_image_that_a_shared_range_would_leave_dark_gets_its_own(value_range: tuple[float, ...]) -> None:
    file = written((100 + 1500 * DISC + PICTURE // 8).astype(np.uint16))
    assert np.array_equal(decode_file("a.tif", file, value_range=value_range), decode_file("a.tif", file))


def test_a_dark_ground_and_a_bright_object_are_data() -> None:
    labels = (DISC * 30000).astype("u2")
    assert np.array_equal(seen(written(labels))[..., 0], labels >> 8)
    values = np.random.default_rng(0).normal(300, 6, (400, 400)).astype("u2")
    values[:9, :9] = np.arange(9960, 10041).reshape(9, 9)
    assert seen(written(values))[:9, :9].min() > 250


def by_pillow(pixels: np.ndarray) -> bytes:
    file = io.BytesIO()
    PIL.Image.fromarray(pixels).save(file, "TIFF")
    return file.getvalue()


WRITERS: dict[str, Callable[[np.ndarray], bytes]] = {
    "planes": lambda pixels: written(pixels.transpose(2, 0, 1), photometric="rgb", planarconfig="separate"),
    "tifffile": lambda pixels: written(pixels, photometric="rgb"),
    "gdal": lambda pixels: written(
        pixels, photometric="rgb", metadata=None, software="", extratags=[GEO_KEYS]
    ),
    "opencv": lambda pixels: cv2.imencode(".tif", pixels[..., [2, 1, 0, 3]], [259, 1])[1].tobytes(),
    "pillow": by_pillow,
}
FULL = {"u1": 255, "u2": 65535, "f4": 1}
KINDS = [(writer, dtype) for writer in WRITERS for dtype in FULL if writer != "pillow" or dtype == "u1"]
HOT_PIXEL = (ROWS == 5) & (COLUMNS == 5)
DATA_BANDS = {
    "empty": 0 * DISC,
    "empty with a hot pixel": HOT_PIXEL,
    "dim with a hot pixel": np.maximum(PICTURE / 4096, HOT_PIXEL),
    "dim with a saturated cell": np.maximum((1 + PICTURE / 8) / 255, DISC),
    "sparse": np.exp(-((ROWS - 9) ** 2 + (COLUMNS - 9) ** 2) / 8),
}


def with_band(band: np.ndarray, dtype: str) -> np.ndarray:
    pixels = np.dstack([COLOURS / 255, band]) * FULL[dtype]
    return (pixels if dtype == "f4" else np.rint(pixels)).astype(dtype)


@pytest.mark.parametrize(("writer", "dtype"), KINDS)
def test_a_fourth_band_of_data_hides_nothing(
    writer: str, dtype: str, caplog: pytest.LogCaptureFixture
) -> None:
    bands = dict(DATA_BANDS)
    if writer in ("planes", "tifffile", "gdal"):
        bands["sparse and saturated"] = (ROWS < 5) & (COLUMNS < 6)
        bands["near infrared"] = 0.3 + PICTURE / 512
    for name, band in bands.items():
        caplog.clear()
        assert np.array_equal(seen(WRITERS[writer](with_band(band, dtype)), (0, FULL[dtype])), COLOURS), name
        assert "looks like data" in caplog.text, name


@pytest.mark.parametrize(("writer", "dtype"), KINDS)
def test_a_cut_out_keeps_its_transparency(writer: str, dtype: str) -> None:
    small = with_band((ROWS < 3) & (COLUMNS < 3), dtype)
    small[small[..., 3] == 0] = 0
    for pixels in (with_band(DISC, dtype), with_band(cv2.GaussianBlur(DISC, (0, 0), 2), dtype), small):
        original = decode_original("a.tif", WRITERS[writer](pixels), (0, FULL[dtype]))
        assert original.alpha is not None
        assert_close(original.alpha, pixels[..., 3] * (255 / FULL[dtype]))


@pytest.mark.parametrize("is_cut_out", [False, True])
def test_the_fourth_band_is_judged_once_for_all_frames(is_cut_out: bool) -> None:
    usual = DISC if is_cut_out else PICTURE / 4096
    stack = np.stack([with_band(band, "u2") for band in (0 * DISC, usual, np.maximum(usual, HOT_PIXEL))])
    reader = TiffReader(io.BytesIO(written(stack, photometric="rgb")), MAX_PIXELS)
    assert [reader.read(frame).alpha is not None for frame in reader.layout().frames] == [is_cut_out] * 3


def test_the_axes_give_the_other_reading_of_a_fourth_band(caplog: pytest.LogCaptureFixture) -> None:
    stain = WRITERS["planes"](with_band(DATA_BANDS["sparse"], "u1"))
    seen(stain)
    assert "decode.tiff_axes=CYX blends" in caplog.text
    assert "decode.tiff_axes=SYX reads it as opacity" in caplog.text
    assert decode_original("a", stain, tiff_axes="SYX").alpha is not None
    cut_out = WRITERS["tifffile"](with_band(DISC, "u1"))
    seen(cut_out)
    assert "decode.tiff_axes=YXC reads it as a channel" in caplog.text
    assert_close(
        decode_original("a", cut_out, tiff_axes="YXC").shown(), (COLOURS + 255 * DISC[..., None]) / 2
    )


def read_as(file: bytes, axes: str) -> np.ndarray:
    reader = TiffReader(io.BytesIO(file), MAX_PIXELS)
    return np.array([reader.read(frame).values for frame in reader.layout(axes).frames])


@pytest.mark.parametrize("kind", ["ome", "imagej", "shaped"])
@pytest.mark.parametrize("shape", [(60, 40, 48), (20, 40, 48, 3), (2, 40, 48, 3)], ids=str)
def test_a_time_lapse_without_a_named_axis_is_a_video(kind: str, shape: tuple[int, ...]) -> None:
    stack = noise(*shape)
    frames, layout = frames_of(written(stack, **{kind: True}))
    assert np.array_equal(frames, stack)
    if kind != "shaped" or len(shape) == 3:
        assert "decode.tiff_axes=CYX" in layout.notes[0]


@pytest.mark.parametrize("metadata", [{"Channel": {"Name": [*"abcdefghi"]}}, {"Creator": "OME Bio-Formats"}])
def test_many_channels_that_their_writer_knew_stay_one_image(metadata: dict[str, Any]) -> None:
    frames, _ = frames_of(written(noise(9, *SIZE_PX), ome=True, metadata=metadata))
    assert frames.shape == (1, *SIZE_PX, 3)


@pytest.mark.parametrize("kind", ["ome", "imagej", "shaped"])
def test_a_short_stack_says_how_to_get_the_other_reading(kind: str) -> None:
    stack = noise(2, *SIZE_PX)
    file = written(stack, **{kind: True})
    assert f"decode.tiff_axes={'CYX' if kind == 'shaped' else 'TYX'}" in frames_of(file)[1].notes[0]
    assert np.array_equal(read_as(file, "TYX"), stack)
    assert np.array_equal(read_as(file, "CYX"), [stack[[0, 1, 0]].transpose(1, 2, 0)])


def test_three_planes_that_were_stored_as_colours_can_be_frames() -> None:
    stack = noise(3, *SIZE_PX)
    file = written(stack, photometric="rgb", planarconfig="separate")
    assert "decode.tiff_axes=TYX" in frames_of(file)[1].notes[0]
    assert np.array_equal(read_as(file, "TYX"), stack)


def test_several_unnamed_axes_can_be_named() -> None:
    stack = noise(5, 2, *SIZE_PX)
    file = written(stack)
    assert "decode.tiff_axes=TCYX" in frames_of(file)[1].notes[0]
    assert np.array_equal(read_as(file, "TCYX"), stack[:, [0, 1, 0]].transpose(0, 2, 3, 1))


def test_axes_that_do_not_fit_a_file_leave_it_as_it_is(caplog: pytest.LogCaptureFixture) -> None:
    assert np.array_equal(decode_original("a", written(COLOURS), tiff_axes="TYX").pixels, COLOURS)
    assert not caplog.text
    assert np.array_equal(
        decode_original("a", written(np.stack([COLOURS] * 2)), tiff_axes="CYX").pixels, COLOURS
    )
    assert "does not fit a TIFF with the axes TYXS" in caplog.text


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"metadata": None},
        {"metadata": {"axes": "YXC"}},
        {"ome": True},
        {"imagej": True},
        {"compression": "zlib"},
    ],
    ids=str,
)
@pytest.mark.parametrize("num_bands", [2, 5, 8])
def test_bands_that_were_stored_as_pages_make_one_image(num_bands: int, options: dict[str, Any]) -> None:
    bands = noise(*SIZE_PX, num_bands)
    file = written(bands, **options)
    assert np.array_equal(seen(file), seen(written(bands.transpose(2, 0, 1), metadata={"axes": "CYX"})))
    assert np.array_equal(read_as(file, "TYX"), bands)
    assert np.array_equal(read_as(file, "YXT"), bands.transpose(2, 0, 1))


def test_an_image_of_rows_keeps_to_the_limits() -> None:
    file = written(noise(*SIZE_PX, 5))
    with pytest.raises(UnreadableImageError, match=r"more pixels than decode\.max_bytes allows"):
        decode_file("a.tif", file, max_pixels=1000)
    with pytest.raises(UnreadableImageError, match="it is cut off"):
        decode_file("a.tif", written(noise(*SIZE_PX, 5), metadata={"axes": "YXC"})[:9000])


@pytest.mark.parametrize("options", [{"ome": True}, {"shaped": True}, {"shaped": False}], ids=str)
@pytest.mark.parametrize("before", [[(30, 40)], [(60, 20)], [(30, 40), (30, 40)]], ids=str)
def test_the_largest_image_of_a_slide_is_its_main_one(
    before: list[tuple[int, int]], options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    file = io.BytesIO()
    with tifffile.TiffWriter(file, **options) as writer:
        for size in before:
            writer.write(noise(*size, 3))
        writer.write(COLOURS, tile=(16, 16))
        writer.write(COLOURS[::2, ::2], tile=(16, 16))
    assert np.array_equal(frames_of(file.getvalue())[0], [COLOURS])
    seen(file.getvalue())
    assert "several sizes" in caplog.text


def test_a_label_is_not_the_main_image_even_if_it_is_larger() -> None:
    file = io.BytesIO()
    with tifffile.TiffWriter(file, shaped=False) as writer:
        writer.write(noise(90, 90, 3), description="Label_Image")
        writer.write(COLOURS, description="level=0 mag=40")
    assert np.array_equal(seen(file.getvalue()), COLOURS)


def test_named_channels_behind_a_thumbnail_stay_channels() -> None:
    file = io.BytesIO()
    with tifffile.TiffWriter(file) as writer:
        writer.write(COLOURS[::4, ::4])
        writer.write(COLOURS.transpose(2, 0, 1), photometric="minisblack", metadata={"axes": "CYX"})
    assert np.array_equal(frames_of(file.getvalue())[0], [COLOURS])


@pytest.mark.parametrize("num_pages", [2, 3])
def test_an_imagej_stack_with_directories_between_its_pixels(num_pages: int, tmp_path: Path) -> None:
    pages = noise(num_pages, *SIZE_PX)
    first, *others = map(PIL.Image.fromarray, pages)
    description = f"ImageJ=1.54f\nimages={num_pages}\nframes={num_pages}\n"
    options: dict[str, Any] = {"save_all": True, "append_images": others, "description": description}
    with pytest.MonkeyPatch.context() as patch:  # libtiff puts each directory behind its pixels
        patch.setattr("PIL.TiffImagePlugin.WRITE_LIBTIFF", True)
        first.save(tmp_path / "a.tif", **options)
    assert np.array_equal(frames_of((tmp_path / "a.tif").read_bytes())[0], pages)
