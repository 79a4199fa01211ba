"""Images as phones, browsers, cameras and microscopes write them."""

import base64
import zlib
from pathlib import Path

import cv2
import numpy as np
import PIL.Image
import pytest
from PIL import ImageCms
from PIL.ExifTags import Base

from gwm.common.errors import UnitError
from gwm.masks.load_chunk import LoadChunk
from gwm.media.images import downscale_fetched, read_downscaled, read_image
from gwm_model.images import InputSize, decode_image, downscaled, encode_image
from gwm_model.stills import Downscaler

PHONE = (
    "c-m!A%P#{#82@I5wvq-Bn#Q4CAs!dKG?9odDk0+J51@9pI!U*kY!`J9srUn&+$1=QM{sd-!PU*d!A;`AMbZRa-^?!YnCx%9*YA7md;k#5IIALSavk"
    "tkJQMeH@@Sb(8obkyHFCDEgW$RYe@?yNj-@n)nB=*FDwhJN0fGvG22sX<`c}8Hm~V}v3?bLErcovk3!LXOs;Z2%pkY$UKu&g9kHaq~{qI!MEZW@o&B"
    "S68C9VqhbKA`L|Ilb~YY{W3R}AWPqo}L-<&<|^*aGDV7kU9@37d@*CS6-9J@x|cAC(F~1DnU3s7AuXbtQpG29saxf@*0D4vZ1<C$igKuHAl`>O0KS)"
    "^JF=ZsZlx7LXrIkxToyQ^PjRyeLe6V$H`-UkNdcsN;6Qk%PB!VSVk90ik6IR9=j-O>}KoMp~}3wU->#J#;1ZlkVH?np?fU-m9LUZq2%pk?&~7(9)b+"
    "Jy>~OzhX)EEV2_Ee66URl~m7w_pCEB(69DMNrQUH0HTL9`P&Y7vy2LnGvO1BCval"
)
"""A HEIC of 60 x 120 pixels, red above blue: two tiles side by side, which the file and its EXIF data both turn."""
RED, BLUE = (254, 0, 0), (0, 0, 254)


@pytest.mark.parametrize("name", ["IMG_0001.HEIC", "IMG_0001.jpg"])
def test_a_heic_of_a_phone_is_turned_once(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_bytes(zlib.decompress(base64.b85decode(PHONE)))
    image = read_image(str(tmp_path / name))
    assert image.shape == (120, 60, 3)
    assert (tuple(image[5, 30]), tuple(image[-5, 30])) == (RED, BLUE)


@pytest.mark.parametrize("orientation", [1, 3, 6, 8])
def test_an_avif_is_upright(tmp_path: Path, orientation: int) -> None:
    stored, exif = np.zeros((60, 100, 3), np.uint8), PIL.Image.Exif()
    stored[:20, :20] = 255
    exif[Base.Orientation] = orientation
    PIL.Image.fromarray(stored).save(tmp_path / "a.avif", exif=exif)
    expected = np.rot90(stored, {1: 0, 3: 2, 6: 3, 8: 1}[orientation])
    image = read_image(str(tmp_path / "a.avif"))
    assert image.shape == expected.shape
    assert np.abs(image.astype(int) - expected).mean() < 2


def texture(brightness: float) -> np.ndarray:
    """Grey values from 0 to `brightness`, 1 at most."""
    noise = cv2.GaussianBlur(np.random.default_rng(0).uniform(0, 1, (64, 96)), (0, 0), 2)
    return brightness * cv2.normalize(noise, None, 0, 1, cv2.NORM_MINMAX)


@pytest.mark.parametrize(
    ("suffix", "kind", "black", "white"),
    [("png", np.uint16, 0, 4095), ("tif", np.uint16, 7000, 9000), ("tif", np.float32, -20.0, 35.5)],
)
def test_cameras_of_other_ranges_use_the_same_one_in_all_images(
    segment_stages, tmp_path: Path, suffix: str, kind: type, black: float, white: float
) -> None:
    """12 bits in 16, a thermal camera, and degrees: the darker image stays the darker one, also in a later run."""
    folder = tmp_path / "videos"
    folder.mkdir()
    for name, brightness in (("dark", 0.3), ("light", 1.0)):
        values = black + texture(brightness) * (white - black)
        cv2.imwrite(str(folder / f"{name}.{suffix}"), values.astype(kind))

    def brightness_of_images() -> list[float]:
        (chunk,) = segment_stages.pass_on(segment_stages.config(retry_quarantined=True), LoadChunk)
        assert chunk.loaded.errors == ["", ""]
        return [float(picture.mean()) for picture in chunk.loaded.pictures]

    dark, light = brightness_of_images()
    assert dark < 0.5 * light
    assert 80 < light < 180
    cv2.imwrite(str(folder / f"dark.{suffix}"), np.full((64, 96), white, kind))
    assert brightness_of_images()[0] > 200


def test_a_16_bit_image_of_full_range_is_read_as_opencv_reads_it(tmp_path: Path) -> None:
    path = str(tmp_path / "a.png")
    cv2.imwrite(path, (texture(1.0) * 65535).astype(np.uint16))
    assert np.array_equal(read_image(path), cv2.imread(path))


def test_an_image_that_cannot_be_read_says_why(tmp_path: Path) -> None:
    jpeg = cv2.imencode(".jpg", np.random.default_rng(0).integers(0, 255, (64, 64, 3), np.uint8))[1].tobytes()
    contents = {
        "it is empty": b"",
        "it is cut off": jpeg[: len(jpeg) // 20],
        "it is a web page": b"\n<!DOCTYPE html><html>",
        "it is a Git LFS pointer": b"version https://git-lfs.github.com/spec/v1\noid sha256:0\n",
    }
    for reason, content in contents.items():
        (tmp_path / "a.jpg").write_bytes(content)
        with pytest.raises(UnitError, match=f"a.jpg is not an image that can be read: {reason}"):
            read_image(str(tmp_path / "a.jpg"))


@pytest.mark.parametrize("orientation", [1, 6])
@pytest.mark.parametrize("share", [1, 2, 4, 8])
def test_a_large_jpeg_is_decoded_small_and_gives_the_same_guide(
    tmp_path: Path, orientation: int, share: int
) -> None:
    stored = cv2.resize(coloured(), (share * 900, share * 601))
    exif = PIL.Image.Exif()
    exif[Base.Orientation] = orientation
    PIL.Image.fromarray(stored).save(tmp_path / "a.jpg", exif=exif, quality=95, subsampling=0)
    guide, size = read_downscaled(str(tmp_path / "a.jpg"))
    image = read_image(str(tmp_path / "a.jpg"))
    assert size == image.shape[:2]
    expected = decode_image(encode_image(downscaled(image)))
    assert decode_image(guide).shape == expected.shape
    assert np.abs(decode_image(guide).astype(int) - expected).mean() < 1


FOR_NETWORK = Downscaler(inputs=InputSize((252, 448), 14), removes_bars=True)


@pytest.mark.parametrize(
    ("width_px", "downscaler", "decoded_px", "kept_px"),
    [
        (854, FOR_NETWORK, 854, 448),
        (1280, FOR_NETWORK, 1280, 448),
        (1920, FOR_NETWORK, 480, 448),
        (3840, FOR_NETWORK, 480, 448),
        (1920, Downscaler(), 960, 854),
    ],
)
def test_a_jpeg_is_decoded_once_at_the_smallest_size_that_will_do(
    width_px: int, downscaler: Downscaler, decoded_px: int, kept_px: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    image = cv2.resize(coloured(), (width_px, round(width_px * 9 / 16)))
    encoded, widths, decode = cv2.imencode(".jpg", image[..., ::-1])[1].tobytes(), [], cv2.imdecode
    monkeypatch.setattr(
        cv2, "imdecode", lambda *given: widths.append((made := decode(*given)).shape[1]) or made
    )
    monkeypatch.delattr(cv2, "imencode")
    (small,), size, *_ = downscale_fetched(("a.jpg", encoded), [downscaler])
    assert (widths, small.shape[1], size) == ([decoded_px], kept_px, image.shape[:2])
    assert cv2.absdiff(small, cv2.resize(image, small.shape[1::-1], interpolation=cv2.INTER_AREA)).mean() < 2


def test_a_letterboxed_image_keeps_enough_pixels_for_its_content() -> None:
    image = np.pad(cv2.resize(coloured(), (720, 1080)), ((0, 0), (600, 600), (0, 0)))
    (small,), *_ = downscale_fetched(("a.jpg", cv2.imencode(".jpg", image)[1].tobytes()), [FOR_NETWORK])
    assert small.shape == (480, 854, 3)


def test_a_reduced_jpeg_has_the_size_and_the_colours_of_the_whole_one(tmp_path: Path) -> None:
    """Pillow honours an orientation in XMP data, and OpenCV does not."""
    exif, path = PIL.Image.Exif(), tmp_path / "a.jpg"
    exif[Base.Make] = "a camera"
    srgb = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    swapping = srgb.replace(b"rXYZ", b"....").replace(b"bXYZ", b"rXYZ").replace(b"....", b"bXYZ")
    stored = cv2.resize(coloured(), (1800, 1200))
    for xmp in (b"", b'<x tiff:Orientation="6"/>'):
        PIL.Image.fromarray(stored).save(path, exif=exif, xmp=xmp, icc_profile=swapping)
        (small,), size, *_ = downscale_fetched((str(path), None), [FOR_NETWORK])
        assert size == read_image(str(path)).shape[:2] == (1200, 1800)
        assert cv2.absdiff(small, FOR_NETWORK(np.ascontiguousarray(stored[..., ::-1]))).mean() < 3


def coloured() -> np.ndarray:
    """A smooth picture in colour."""
    noise = np.random.default_rng(0).integers(0, 255, (12, 18, 3)).astype(np.uint8)
    return np.asarray(cv2.resize(noise, (180, 120), interpolation=cv2.INTER_CUBIC))
