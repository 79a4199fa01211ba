"""The right mask of every form in which people and tools store one."""

import io
from collections.abc import Callable

import cv2
import numpy as np
import numpy.typing as npt
import PIL.Image
import pytest

from gwm.common.errors import UnitError
from gwm.labels.mask_files import decode_mask_file, read_mask_file
from gwm.media.pictures import voc_palette

Pixels = npt.NDArray[np.generic]

LABELS = np.zeros((60, 80), np.uint8)
"""Two objects that touch, and a third."""
LABELS[10:40, 10:30], LABELS[10:40, 30:50], LABELS[45:55, 60:75] = 1, 2, 3
OBJECT = LABELS > 0
RIM = np.not_equal(*(shape(LABELS, np.ones((5, 5), np.uint8)) for shape in (cv2.erode, cv2.dilate)))
VIRIDIS = np.array([[68, 1, 84], [253, 231, 37]], np.uint8)
"""The two colours of a mask that matplotlib has saved."""
WHITE = np.full((60, 80, 3), 255, np.uint8)


def stored(pixels: Pixels, form: str = "PNG", **options: object) -> bytes:
    """An image file with these pixels; `palette` has the colours of their numbers."""
    image, sink = PIL.Image.fromarray(pixels), io.BytesIO()
    if "palette" in options:
        image.putpalette(np.asarray(options.pop("palette"), np.uint8).tobytes())
    image.save(sink, form, **options)
    return sink.getvalue()


def soft(pixels: Pixels) -> Pixels:
    return np.asarray(cv2.GaussianBlur(pixels, (0, 0), 0.6))


@pytest.mark.parametrize(
    "encoded",
    [
        *(stored(OBJECT * np.uint8(value)) for value in (1, 128, 255)),
        stored(OBJECT),
        *(stored(LABELS.astype(kind), form) for kind, form in (("u1", "BMP"), ("u2", "PNG"), ("u2", "TIFF"))),
        *(stored((LABELS * 100).astype(kind), "TIFF") for kind in ("i4", "f4")),
        stored(np.array([0, 128, 255, 255], np.uint8)[LABELS]),
        stored(LABELS, palette=voc_palette()),
        stored(LABELS, palette=255 - voc_palette()),
        stored(1 - OBJECT.astype(np.uint8), palette=[[255] * 3, [0] * 3]),
        stored(voc_palette()[LABELS]),
        stored(np.array([[0] * 3, [255] * 3, [128, 0, 0], [0, 0, 90]], np.uint8)[LABELS]),
        stored(VIRIDIS[OBJECT.astype(int)]),
        stored(np.array([30, 200], np.uint8)[OBJECT.astype(int)]),
        stored(np.dstack([WHITE, OBJECT * np.uint8(255)])),
        stored(np.dstack([WHITE[..., 0], OBJECT * np.uint8(255)])),
        stored(np.dstack([OBJECT * np.uint8(255)] * 3 + [WHITE[..., 0]])),
        *(stored(soft(OBJECT * np.uint8(value))) for value in (128, 255)),
        *(stored(OBJECT * np.uint8(value), "JPEG", quality=90) for value in (128, 255)),
        stored(VIRIDIS[OBJECT.astype(int)], "JPEG", quality=90),
    ],
)
def test_every_form_is_the_same_mask(encoded: bytes) -> None:
    found = decode_mask_file("mask", encoded)
    assert np.array_equal(found.mask, OBJECT)
    assert not found.void.any()


def test_a_photograph_cut_out_is_the_mask_of_its_object() -> None:
    photograph = np.random.default_rng(0).integers(0, 255, (60, 80, 3), np.uint8)
    found = decode_mask_file("mask", stored(np.dstack([photograph, OBJECT * np.uint8(255)])))
    assert np.array_equal(found.mask, OBJECT)


@pytest.mark.parametrize(
    "encode",
    [
        lambda labels: stored(np.where(RIM, 255, labels).astype("u1")),
        lambda labels: stored(np.where(RIM, 255, labels).astype("u1"), palette=voc_palette()),
        lambda labels: stored(np.where(RIM, 255, labels).astype("u2")),
        lambda labels: stored(np.where(RIM, 65535, labels).astype("u2")),
    ],
)
@pytest.mark.parametrize("labels", [LABELS, OBJECT * 15])
def test_255_is_void_beside_other_labels(encode: Callable[[Pixels], bytes], labels: Pixels) -> None:
    found = decode_mask_file("mask", encode(labels))
    assert np.array_equal(found.void, RIM)
    assert np.array_equal(found.mask, OBJECT & ~RIM)


def test_tones_are_shares_of_the_object() -> None:
    """Also faint ones without a sharp edge, as a network writes them where it finds little."""
    for brightest in (255, 40):
        tones = cv2.GaussianBlur(OBJECT * np.float32(brightest), (0, 0), 8).astype(np.uint8)
        found = decode_mask_file("map", stored(tones)).found
        assert found == pytest.approx(tones / 255)


def test_an_image_of_one_value_is_all_or_nothing() -> None:
    assert not decode_mask_file("mask", stored(np.zeros((4, 6), np.uint8))).mask.any()
    assert all(
        decode_mask_file("mask", stored(np.full((4, 6), value, np.uint8))).mask.all() for value in (1, 255)
    )


def test_what_is_no_image_is_named(tmp_path) -> None:
    (tmp_path / "a.png").write_text("text")
    with pytest.raises(UnitError, match=r"a\.png is not an image that can be read"):
        read_mask_file(str(tmp_path / "a.png"))
