"""What a mask file means, whoever wrote it: ground truth, or masks to be scored.

The stored values count, not their brightness: 0 is the background, and where nothing is 0, what most of the border has.
All else is the object. So labels of any depth, the numbers of a palette and colours need no conversion. Beside other
labels, 255 (in 16 bits also 65535) is void: pixels that count neither for nor against a mask.

Tones are shares of the object instead: soft edges, what JPEG makes of a mask, and what many networks write.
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
"""Pillow's names for pixels that need no conversion."""
FEWEST_TONES = 16
"""Where all values are lower, they are no brightnesses."""
NEIGHBOURS = np.ones((3, 3), np.uint8)
SMALL_STEP = 0.1
"""Where neighbours differ, tones do so by less than this share of all values that occur, and labels by more."""


class MaskFile(NamedTuple):
    """What a file says of each pixel [H, W]."""

    found: Map
    """The object, or its shares."""
    void: Mask

    @property
    def mask(self) -> Mask:
        """The object; of shares those that are nearer to the highest than to the lowest."""
        if self.found.dtype == np.bool_:
            return np.asarray(self.found, np.bool_)
        return np.asarray(self.found > np.mean([self.found.min(), self.found.max()]), np.bool_)


def read_mask_file(url: str) -> MaskFile:
    """The content of a mask file; UnitError if it cannot be read."""
    with present(url):
        encoded = storage.read_bytes(url)
    return decode_mask_file(url, encoded)


def decode_mask_file(name: str, encoded: bytes) -> MaskFile:
    """The content of an encoded mask; UnitError names one that cannot be read."""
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
    """The picture as it is stored; but colours where a palette only saves space.

    It does so where it has nothing but greys, or black at another place than the first.
    """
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
    """The colour of the background."""
    if not colours.any(-1).all():
        return np.zeros(colours.shape[-1], colours.dtype)
    border = np.concatenate([colours[0], colours[-1], colours[:, 0], colours[:, -1]])
    found, counts = np.unique(border, axis=0, return_counts=True)
    return np.asarray(found[counts.argmax()])


def _kinds(values: Values) -> Values:
    """The values that occur, ascending; sorting a mask of two takes ten times as long as reading it."""
    first, last = values.min(), values.max()
    return np.unique([first, last] if ((values == first) | (values == last)).all() else values)


def _are_labels(values: Values) -> bool:
    """Whether the values are those of labels: most of them fill areas, and none passes into another."""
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
    """The object, and the pixels that do not count; GwmError if the file cannot be read."""
    with as_gwm_error(UnitError):
        truth = sandboxed(limits, read_mask_file, url)
    return truth.mask, truth.void
