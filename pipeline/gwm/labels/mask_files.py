"""Interprets mask image files from any tool, as ground truth or as predictions to score.

Stored values count, not brightness. The background is 0, or the commonest border value if no pixel is 0, and everything
else is the object. So labels of any bit depth, palette indices and colours need no conversion. Alongside other labels,
255 (in 16 bits also 65535) marks void pixels, which scores ignore.

Continuous grey levels (soft edges, JPEG artefacts, many networks' outputs) are read as foreground probabilities.
"""

import io
from typing import NamedTuple

import cv2
import numpy as np
import numpy.typing as npt
import PIL.Image
import PIL.ImageOps

from gwm.common.errors import UnitError, as_gwm_error
from gwm.config import DecodeLimits
from gwm.inputs.files import present
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.media.images import Mask

Map = npt.NDArray[np.bool_] | npt.NDArray[np.float32]
"""A mask, or foreground probabilities."""
Values = npt.NDArray[np.number]

VOID, VOID_16_BITS = 255, 65535
AS_STORED = ("L", "LA", "RGB", "RGBA", "I", "F", "I;16", "I;16L", "I;16B", "I;16N")
"""The Pillow image modes that need no conversion."""
FEWEST_TONES = 16
"""If all values of a mask are below this, they are labels rather than grey levels."""
NEIGHBOURS = np.ones((3, 3), np.uint8)
SMALL_STEP = 0.1
"""In a soft mask, the mean step between differing neighbours is at most this share of the distinct values."""


class MaskFile(NamedTuple):
    """The foreground and the void pixels of a mask file, each [H, W]."""

    found: Map
    """The binary mask, or foreground probabilities."""
    void: Mask

    @property
    def mask(self) -> Mask:
        """The binary mask. Probabilities are thresholded halfway between their minimum and maximum."""
        if self.found.dtype == np.bool_:
            return np.asarray(self.found, np.bool_)
        return np.asarray(self.found > np.mean([self.found.min(), self.found.max()]), np.bool_)


def read_mask_file(url: str) -> MaskFile:
    """Reads and interprets a mask file. Raises UnitError if it cannot be read."""
    with present(url):
        encoded = storage.read_bytes(url)
    return decode_mask_file(url, encoded)


def decode_mask_file(name: str, encoded: bytes) -> MaskFile:
    """Decodes and interprets the bytes of a mask file. Raises UnitError with `name` if they are unreadable."""
    PIL.Image.MAX_IMAGE_PIXELS = None  # the sandbox has a limit, which is the user's
    try:
        with PIL.Image.open(io.BytesIO(encoded)) as file:
            picture = _with_its_numbers(PIL.ImageOps.exif_transpose(file))
        pixels = np.atleast_3d(np.asarray(picture))
    except MemoryError:
        raise
    except Exception as error:  # of many kinds
        raise UnitError(f"{name} is not an image that can be read") from error
    return _meaning(pixels, has_alpha=picture.mode in ("LA", "RGBA"))


def _with_its_numbers(picture: PIL.Image.Image) -> PIL.Image.Image:
    """Returns the image with its stored values, but expands a palette that is all grey or has black above index 0."""
    if picture.mode != "P":
        return (
            picture if picture.mode in AS_STORED else picture.convert("L" if picture.mode == "1" else "RGB")
        )
    palette = np.reshape(picture.getpalette() or [], (-1, 3))
    numbers = np.unique(np.asarray(picture))
    numbers = numbers[numbers < min(len(palette), VOID)]
    has_colours = np.ptp(palette[numbers], axis=1).any()
    if has_colours and not numbers[~palette[numbers].any(1)].any():
        return picture
    return picture.convert("RGBA" if "transparency" in picture.info else "RGB")


def _meaning(pixels: Values, *, has_alpha: bool) -> MaskFile:
    colours = pixels[..., :-1] if has_alpha else pixels
    is_grey = bool((colours == colours[..., :1]).all())
    values = colours[..., 0] if is_grey else _contrast(colours)
    if has_alpha and np.ptp(pixels[..., -1]) and not _are_labels(values):
        values, is_grey = pixels[..., -1], True
    kinds, void = _kinds(values), np.zeros(values.shape, np.bool_)
    if len(kinds) == 1:
        return MaskFile(values > 0, void)
    if not _are_labels(values):
        return MaskFile(
            np.divide(values, VOID if kinds[-1] <= VOID else VOID_16_BITS, dtype=np.float32), void
        )
    is_scale = np.allclose(kinds, np.linspace(0, VOID, len(kinds)), atol=1)  # 0, 128, 255: objects in grey
    if is_grey and len(kinds) > 2 and not is_scale:
        void = np.isin(values, (VOID, VOID_16_BITS))
    return MaskFile((values != _background(values[..., None])) & ~void, void)


def _contrast(colours: Values) -> Values:
    """How much each pixel differs from the background."""
    return np.asarray(np.abs(colours.astype(np.float32) - _background(colours)).max(-1))


def _background(colours: Values) -> Values:
    """Returns the background colour: black if any pixel is black, else the commonest colour on the border."""
    if not colours.any(-1).all():
        return np.zeros(colours.shape[-1], colours.dtype)
    border = np.concatenate([colours[0], colours[-1], colours[:, 0], colours[:, -1]])
    found, counts = np.unique(border, axis=0, return_counts=True)
    return np.asarray(found[counts.argmax()])


def _kinds(values: Values) -> Values:
    """Returns the sorted distinct values. Binary masks skip the sort, which takes ten times as long as reading."""
    first, last = values.min(), values.max()
    return np.unique([first, last] if ((values == first) | (values == last)).all() else values)


def _are_labels(values: Values) -> bool:
    """Whether the values are discrete labels rather than grey levels: most fill areas, and transitions are abrupt."""
    kinds = _kinds(values)
    if len(kinds) < 3 or kinds[-1] < FEWEST_TONES:
        return len(kinds) > 1
    ranks = np.searchsorted(kinds, values).astype(np.float32)
    in_areas = kinds[
        np.unique(ranks[cv2.erode(ranks, NEIGHBOURS) == cv2.dilate(ranks, NEIGHBOURS)]).astype(int)
    ]
    labels = np.setdiff1d(kinds, (0, VOID, VOID_16_BITS))
    steps = np.concatenate([np.abs(np.diff(ranks, axis=axis)).ravel() for axis in (0, 1)])
    is_abrupt = steps[steps > 0].mean() > SMALL_STEP * (len(kinds) - 1)
    return bool(is_abrupt and 2 * np.isin(labels, in_areas).sum() >= len(labels))


def read_truth(url: str, limits: DecodeLimits) -> tuple[Mask, Mask]:
    """Returns a ground-truth file's object mask and void mask. Raises GwmError if it cannot be read."""
    with as_gwm_error(UnitError):
        truth = sandboxed(limits, read_mask_file, url)
    return truth.mask, truth.void
