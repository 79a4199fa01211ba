"""TIFFs as microscopes, satellites and scanners write them: which frames they have, and what these show."""

import io
import itertools
import random

import cv2
import numpy as np
import PIL.Image
import pytest
import tifffile

from gwm_model.image_io.decoding import MAX_PIXELS, UnreadableImageError, decode_file, decode_original
from gwm_model.image_io.estimated_range import EstimatedRange
from gwm_model.image_io.tiff.reader import TiffReader
from tests.helpers.tiff_files import frames_of, noise, seen, written

SIZE_PX = (21, 34)
LEVELS = {
    "u1": (0, 1),
    "u2": (300, 8),
    "i2": (-900, 7),
    "u4": (10**8, 3),
    "i4": (-(10**6), 999),
    "f4": (-2, 0.25),
}
"""For each type of sample, the value of black and the step from one grey level to the next."""
BANDS = [("minisblack", 1), ("miniswhite", 1), ("minisblack", 2), ("minisblack", 3), ("minisblack", 5)]
COLOUR_BANDS = [("rgb", 3), ("rgb", 4), ("rgb", 6)]
COMPRESSIONS = [None, "lzw", "zlib", "zstd", "packbits"]
STORAGES = [*itertools.product(BANDS + COLOUR_BANDS, (False, True), (None, (16, 16)), COMPRESSIONS)]


@pytest.mark.filterwarnings("ignore:Corrupt EXIF data")  # Pillow, of a big-endian BigTIFF
@pytest.mark.parametrize("num_files", [12, pytest.param(len(STORAGES), marks=pytest.mark.slow)])
@pytest.mark.parametrize("dtype", LEVELS)
def test_each_combination_gives_the_written_picture(
    dtype: str, num_files: int, caplog: pytest.LogCaptureFixture
) -> None:
    rng = random.Random(dtype)
    black, step = LEVELS[dtype]
    for (photometric, num_bands), is_planar, tile, compression in rng.sample(STORAGES, num_files):
        picture = noise(*SIZE_PX, num_bands)
        values = (black + step * picture.astype(float)).astype(dtype)
        planes = values.transpose(2, 0, 1) if is_planar else values
        file = written(
            planes.squeeze(),
            photometric=photometric,
            planarconfig=None if num_bands == 1 else "separate" if is_planar else "contig",
            extrasamples=["unspecified"] * (num_bands - (3 if photometric == "rgb" else 1)),
            tile=tile,
            rowsperstrip=8,
            compression=compression,
            byteorder=rng.choice("<>"),
            bigtiff=rng.random() < 0.5,
            metadata=rng.choice([None, {}]),
        )
        expected = picture[..., {1: [0, 0, 0], 2: [0, 1, 0]}.get(num_bands, [0, 1, 2])]
        caplog.clear()
        image = seen(file, (black, black + 255 * step))
        assert np.array_equal(image, 255 - expected if photometric == "miniswhite" else expected)
        assert ("further bands" in caplog.text) == (num_bands > 3)


@pytest.mark.parametrize("mode", ["1", "P", "LA", "CMYK", "YCbCr", "LAB"])
def test_other_colour_models_and_orientations_look_as_in_opencv(mode: str) -> None:
    picture = PIL.Image.fromarray(noise(*SIZE_PX, 3)).convert(mode)
    for orientation in range(1, 9):
        file = io.BytesIO()
        picture.save(file, "TIFF", compression="tiff_lzw", tiffinfo={274: orientation})
        expected = cv2.imdecode(np.frombuffer(file.getvalue(), np.uint8), cv2.IMREAD_COLOR_RGB)
        assert np.array_equal(seen(file.getvalue()), expected)


def test_a_fourth_band_is_opacity_only_if_its_values_can_be() -> None:
    picture = noise(*SIZE_PX, 4)
    as_alpha = {"photometric": "rgb", "extrasamples": ["unassalpha"]}
    with_alpha = decode_original("a", written(picture * np.uint16(257), **as_alpha))
    assert np.array_equal(with_alpha.alpha, picture[..., 3])
    assert np.array_equal(seen(written(picture * np.uint16(16), **as_alpha), (0, 4080)), picture[..., :3])


def test_pixels_without_data_do_not_set_the_range() -> None:
    picture = noise(*SIZE_PX)
    heights = picture.astype(np.float32)
    heights[:4], heights[4], heights[5] = -9999, np.nan, -np.inf
    image = seen(written(heights, extratags=[(42113, "s", 0, "-9999", True)]))[..., 0]
    assert not image[:6].any()
    assert np.abs(image[6:].astype(int) - picture[6:]).max() <= 1


@pytest.mark.parametrize("compression", [None, "zlib"])
@pytest.mark.parametrize(
    ("kind", "axes"),
    [
        *itertools.product(["imagej", "ome", "shaped"], ["C", "T", "Z", "TC", "ZC", "TZ", "TZC"]),
        *itertools.product(["ome", "shaped"], ["CT", "CZT", "ZTC"]),
    ],
)
def test_channels_make_a_picture_and_time_makes_frames(kind: str, axes: str, compression: str | None) -> None:
    lengths = {"T": 4, "Z": 2, "C": 3}
    volume = noise(*(lengths[axis] if axis in axes else 1 for axis in "TZC"), *SIZE_PX)
    order = ["TZC".index(axis) for axis in dict.fromkeys(axes + "TZC")]
    stored = volume.transpose(*order, 3, 4).squeeze()
    options = {kind: True, "compression": compression, "metadata": {"axes": f"{axes}YX"}}
    frames, layout = frames_of(written(stored, photometric="minisblack", **options))
    expected = volume.max(1) if "T" in axes else volume[0]
    assert np.array_equal(frames.squeeze(), expected.transpose(0, 2, 3, 1).squeeze())
    assert any("axis Z" in note for note in layout.notes) == ("Z" in axes)
    assert layout.is_page_by_page == (axes in ("T", "Z"))
    assert not layout.is_cut_off


@pytest.mark.parametrize("num_channels", [2, 4, 9])
def test_an_object_in_any_channel_can_be_seen(num_channels: int, caplog: pytest.LogCaptureFixture) -> None:
    channels = np.zeros((num_channels, *SIZE_PX), np.uint8)
    for channel in range(num_channels):
        channels[channel, channel] = 255
    image = seen(written(channels, imagej=True, metadata={"axes": "CYX", "mode": "composite"}))
    assert (image.max((1, 2)) > 40).tolist() == [row < num_channels for row in range(SIZE_PX[0])]
    assert "channels" in caplog.text


def test_a_long_imagej_stack_whose_axis_was_not_named_stays_a_video() -> None:
    pages = noise(12, *SIZE_PX)
    frames, layout = frames_of(written(pages, imagej=True))
    assert np.array_equal(frames, pages)
    assert "a frame for each channel" in layout.notes[0]


def test_frames_inside_one_page_and_stacks_of_colour_images() -> None:
    grey, coloured = noise(3, 32, 32), noise(2, *SIZE_PX, 3)
    volumetric = written(grey, photometric="minisblack", volumetric=True, tile=(1, 16, 16), metadata=None)
    without_directories = written(grey, photometric="minisblack", truncate=True)
    for file in (volumetric, without_directories):
        assert np.array_equal(frames_of(file)[0], grey)
    for kind in ("imagej", "ome", "shaped"):
        file = written(coloured, photometric="rgb", metadata={"axes": "TYXS"}, **{kind: True})
        assert np.array_equal(frames_of(file)[0], coloured)


@pytest.mark.parametrize("options", [{"ome": True}, {"shaped": True}, {"shaped": False}], ids=str)
def test_thumbnails_and_pyramids_are_no_frames_and_other_images_are_mentioned(
    options: dict[str, bool],
) -> None:
    pages = noise(2, 32, 48)
    file = io.BytesIO()
    with tifffile.TiffWriter(file, **options) as writer:
        writer.write(pages[0, ::4, ::4], subfiletype=1)
        for page in pages:
            writer.write(page, subifds=1)
            writer.write(page[::2, ::2], subfiletype=1)
        writer.write(noise(9, 9))
    frames, layout = frames_of(file.getvalue())
    assert np.array_equal(frames, pages)
    assert any("several sizes" in note for note in layout.notes)


def test_a_file_of_an_ome_set_is_read_by_itself() -> None:
    pages = noise(2, *SIZE_PX)
    planes = "".join(
        f'<TiffData FirstC="{channel}" FirstT="{time}" IFD="{time}"><UUID FileName="{channel}.tif">{channel}</UUID>'
        "</TiffData>"
        for channel in range(2)
        for time in range(2)
    )
    sizes = 'SizeX="34" SizeY="21" SizeZ="1" SizeC="2" SizeT="2"'
    xml = f'<OME UUID="1"><Image><Pixels DimensionOrder="XYCZT" {sizes}>{planes}</Pixels></Image></OME>'
    frames, layout = frames_of(written(pages, description=xml, metadata=None))
    assert np.array_equal(frames, pages)
    assert any("several files" in note for note in layout.notes)


def test_a_description_that_was_copied_from_a_stack_does_no_harm() -> None:
    page = noise(*SIZE_PX)
    description = "ImageJ=1.54f\nimages=900000000\nchannels=3\nframes=300000000\n"
    assert np.array_equal(seen(written(page, description=description, metadata=None))[..., 0], page)


@pytest.mark.parametrize("compression", [None, "zlib"])
@pytest.mark.parametrize("kind", ["imagej", "shaped"])
def test_a_file_that_is_cut_off_gives_its_whole_frames_and_says_so(
    kind: str, compression: str | None
) -> None:
    volume = noise(4, 3, *SIZE_PX)
    options = {kind: True, "compression": compression, "metadata": {"axes": "TCYX"}}
    file = written(volume, photometric="minisblack", **options)
    frames, layout = frames_of(file[: len(file) * 6 // 10])
    assert 0 < len(frames) < 4
    assert np.array_equal(frames, volume[: len(frames)].transpose(0, 2, 3, 1))
    assert layout.is_cut_off
    with pytest.raises(UnreadableImageError, match="is not an image that can be read: it is cut off"):
        decode_file("a.tif", file[: len(file) // 8])


def test_refusals_name_their_cause() -> None:
    with pytest.raises(UnreadableImageError, match=r"more pixels than decode\.max_bytes allows"):
        decode_file("a.tif", written(noise(10, 10)), max_pixels=99)
    with pytest.raises(UnreadableImageError, match="not integers or real numbers"):
        decode_file("a.tif", written(np.ones(SIZE_PX, np.complex64)))


def test_a_failing_storage_is_not_taken_for_the_end_of_the_file() -> None:
    class Failing(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            if self.tell() > 20_000:
                raise ConnectionResetError
            return super().read(size)

    file = written(noise(9, 64, 64), compression="zlib", metadata=None)
    with pytest.raises(ConnectionResetError):
        TiffReader(Failing(file), MAX_PIXELS).layout()


@pytest.mark.parametrize("suffix", [".tif", ".png"])
@pytest.mark.parametrize(("background", "contrast"), [(300, 8), (9000, -8), (30000, 8)])
def test_a_sparse_object_keeps_its_detail(
    suffix: str, background: int, contrast: int, caplog: pytest.LogCaptureFixture
) -> None:
    values = np.random.default_rng(0).normal(background, 6, (400, 400))
    stripes = np.resize([100, 150, 200], 9)
    values[50:59, 50:59] += contrast * stripes
    values[200, 200], values[300, :30] = 60_000, 50_000  # a hot pixel and a part of a broken row
    file = cv2.imencode(suffix, values.astype(np.uint16))[1].tobytes()
    levels = seen(file)[50:59, 50:59, 0].mean(0)
    assert np.abs((levels if contrast > 0 else 255 - levels) - stripes * 255 / 200).max() < 6
    assert not caplog.record_tuples
    assert np.array_equal(seen(file, EstimatedRange(background - 20, background + 20)), seen(file))
