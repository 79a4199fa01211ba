"""Draws and encodes pictures for people: numpy uint8 RGB [H, W, 3]."""

from collections.abc import Sequence
from io import BytesIO

import cv2
import numpy as np
from jaxtyping import Bool, Float, UInt, UInt8
from PIL import Image, ImageColor

from gwm.common import storage
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits
from gwm.media.images import read_image
from gwm.media.sandbox import sandboxed
from gwm_model.images import downscaled_size, encode_pixels, resize_image
from gwm_model.postprocessing.components import around

REGION_COLOURS = np.array(
    [
        [52, 101, 164],
        [245, 151, 48],
        [78, 154, 86],
        [204, 70, 85],
        [125, 95, 172],
        [96, 186, 197],
        [226, 196, 70],
        [140, 110, 90],
    ],
    np.uint8,
)
picture_size = downscaled_size
"""Height and width of the picture by which a page shows an image; by default no side is longer than 854 px."""
OBJECT_COLOUR = np.array([255, 64, 96], np.uint8)
TINT = 0.38
"""Share of an object's colour in its pixels."""
DARKER_AND_GREYER = np.float32(0.6) * (np.float32(0.5) * np.eye(3, dtype=np.float32) + np.float32(0.5 / 3))
"""Matrix for the background's colours: halfway to grey, then 0.6 of the brightness."""


def colour_flow(flow: Float[np.ndarray, "2 H W"], max_px: float | None = None) -> UInt8[np.ndarray, "H W 3"]:
    """The flow on a colour wheel: hue is the direction, saturation the length.

    Full saturation is at `max_px`, or at the 99th percentile of the length. Flow that is not finite is black.
    """
    finite = np.isfinite(flow).all(0)
    dx, dy = np.where(finite, flow, 0.0).astype(np.float32)
    length, degrees = cv2.cartToPolar(dx, dy, angleInDegrees=True)
    scale = max_px if max_px is not None else max(float(np.percentile(length, 99)), 1e-3)
    saturation = np.clip(length / scale, 0, 1)
    hsv = np.stack([degrees, saturation, finite.astype(np.float32)], -1)
    return np.asarray(np.rint(cv2.cvtColor(hsv, cv2.COLOR_HSV2RGB) * 255), np.uint8)


def colour_regions(probabilities: Float[np.ndarray, "K H W"]) -> UInt8[np.ndarray, "H W 3"]:
    """The regions' colours mixed by their probabilities."""
    colours = REGION_COLOURS[np.arange(len(probabilities)) % len(REGION_COLOURS)].astype(np.float32)
    mixed = np.einsum("khw,kc->hwc", probabilities.astype(np.float32), colours)
    return np.asarray(np.clip(np.rint(mixed), 0, 255), np.uint8)


def overlay(
    image: UInt8[np.ndarray, "H W 3"],
    mask: Float[np.ndarray, "H W"] | Bool[np.ndarray, "H W"],
    *,
    colour: UInt8[np.ndarray, "3"] | UInt8[np.ndarray, "H W 3"] = OBJECT_COLOUR,
    outline_px: int = 1,
) -> UInt8[np.ndarray, "H W 3"]:
    """The image with the object tinted, its outline drawn and the background darkened and greyed."""
    picture, box = cv2.transform(image, DARKER_AND_GREYER), around(mask > 0)
    if (weight := np.clip(np.ascontiguousarray(mask[box], np.float32), 0, 1)).size:
        tint = np.ascontiguousarray(np.broadcast_to(colour, image.shape)[box])
        tinted = cv2.addWeighted(image[box], 1 - TINT, tint, TINT, 0)
        picture[box] = cv2.blendLinear(tinted, picture[box], weight, 1 - weight)
    return _outlined(picture, mask > 0.5, outline_px)


def covered_shares(mask: Bool[np.ndarray, "H W"], height_px: int, width_px: int) -> Float[np.ndarray, "h w"]:
    """The share of each pixel of a smaller or larger picture that a mask covers."""
    shown = cv2.resize(mask.astype(np.uint8) * 255, (width_px, height_px), interpolation=cv2.INTER_AREA)
    return np.asarray(shown / np.float32(255), np.float32)


def overlay_objects(
    image: UInt8[np.ndarray, "H W 3"], numbers: UInt8[np.ndarray, "H W"], *, outline_px: int = 1
) -> UInt8[np.ndarray, "H W 3"]:
    """Like `overlay`, with each object in the colour of its number (`voc_palette`); 0 is background."""
    colours = cv2.LUT(cv2.merge([numbers] * 3), voc_palette()[None])
    picture = overlay(image, numbers > 0, colour=colours, outline_px=outline_px)
    for number in np.unique(numbers[numbers > 0]):
        _outlined(picture, numbers == number, outline_px)
    return picture


def _outlined(
    picture: UInt8[np.ndarray, "H W 3"], mask: Bool[np.ndarray, "H W"], outline_px: int
) -> UInt8[np.ndarray, "H W 3"]:
    """Draws the mask's outline on the picture, and returns it."""
    contours, _ = cv2.findContours(mask.astype(np.uint8), cv2.RETR_CCOMP, cv2.CHAIN_APPROX_NONE)
    cv2.drawContours(picture, contours, -1, (255, 255, 255), outline_px)
    return picture


def resize(image: UInt8[np.ndarray, "H W 3"], *, height_px: int) -> UInt8[np.ndarray, "h w 3"]:
    """The image at another height, its aspect ratio kept."""
    return resize_image(image, height_px, max(1, round(image.shape[1] * height_px / image.shape[0])))


def side_by_side(
    pictures: Sequence[UInt8[np.ndarray, "H W 3"]], gap_px: int = 4
) -> UInt8[np.ndarray, "H W2 3"]:
    """The pictures in one row at the height of the first, with white gaps between them."""
    height_px = pictures[0].shape[0]
    gap = np.full((height_px, gap_px, 3), 255, np.uint8)
    row = [pictures[0]]
    for picture in pictures[1:]:
        row += [gap, picture if picture.shape[0] == height_px else resize(picture, height_px=height_px)]
    return np.concatenate(row, axis=1)


def put_before(
    found: UInt[np.ndarray, "H W 4"], background: UInt8[np.ndarray, "h w 3"]
) -> UInt[np.ndarray, "H W 3"]:
    """A cut-out before a picture, which is scaled to fill it and cut evenly on both sides; or before one colour."""
    height, width = found.shape[:2]
    scale = max(height / background.shape[0], width / background.shape[1])
    size = (
        max(side, round(length * scale))
        for side, length in zip((height, width), background.shape, strict=False)
    )
    filled = resize_image(background, *size)
    top, left = (filled.shape[0] - height) // 2, (filled.shape[1] - width) // 2
    behind = np.ascontiguousarray(filled[top : top + height, left : left + width])
    opacity = found[..., 3].astype(np.float32) / np.iinfo(found.dtype).max
    if found.dtype.itemsize > 1:
        mixed = opacity[..., None] * found[..., :3] + (1 - opacity[..., None]) * behind * np.float32(257)
        return np.asarray(np.rint(mixed), found.dtype)
    return np.asarray(
        cv2.blendLinear(np.ascontiguousarray(found[..., :3]), behind, opacity, 1 - opacity), np.uint8
    )


def read_background(named: str, limits: DecodeLimits) -> UInt8[np.ndarray, "H W 3"]:
    """A picture, or one pixel of a colour."""
    try:
        return np.array([[ImageColor.getrgb(named)[:3]]], np.uint8)
    except ValueError:
        if not storage.exists(named):
            raise GwmError(
                f"background={named} is neither a colour, such as white or #ffd700, nor an image file."
            ) from None
    with as_gwm_error(UnitError, f"background={named} cannot be read"):
        return sandboxed(limits, read_image, storage.absolute(named))


def encode_cutout(found: UInt[np.ndarray, "H W C"], suffix: str) -> bytes:
    """PNG or WebP bytes of a cut-out, with or without a background."""
    return encode_pixels(suffix, found, [cv2.IMWRITE_WEBP_QUALITY, 90] if suffix == ".webp" else [])


def opaque_part(png: bytes) -> Bool[np.ndarray, "H W"]:
    """Where a picture with transparency is mostly opaque; UnitError for any other file."""
    pixels = cv2.imdecode(np.frombuffer(png, np.uint8), cv2.IMREAD_UNCHANGED) if png else None
    if pixels is None or pixels.ndim != 3 or pixels.shape[2] != 4:
        raise UnitError("A mask is sent as a PNG with transparency.")
    return np.asarray(pixels[..., 3] > 127)


def encode_png(image: UInt8[np.ndarray, "H W 3"] | UInt8[np.ndarray, "H W"]) -> bytes:
    """PNG bytes of an RGB or grey picture."""
    return encode_pixels(".png", image, [cv2.IMWRITE_PNG_COMPRESSION, 6])


def encode_mask_png(mask: Bool[np.ndarray, "H W"]) -> bytes:
    """PNG bytes of a mask: 255 where the object is, else 0."""
    return encode_pixels(".png", mask.astype(np.uint8) * 255)  # OpenCV's level is four times as fast as 6


def encode_indexed_png(numbers: UInt8[np.ndarray, "H W"]) -> bytes:
    """PNG bytes of a picture that holds numbers, shown in the palette of PASCAL VOC and DAVIS; 0 is black."""
    picture = Image.fromarray(numbers)
    picture.putpalette(voc_palette().tobytes())
    encoded = BytesIO()
    picture.save(encoded, format="PNG")
    return encoded.getvalue()


def voc_palette() -> UInt8[np.ndarray, "256 3"]:
    """Colours of numbers as PASCAL VOC defines them: a number's bits in turn become the highest bits of R, G and B."""
    numbers = np.arange(256)[:, None]
    bits = [(numbers >> (3 * place + np.arange(3)) & 1) << (7 - place) for place in range(8)]
    return np.asarray(np.sum(bits, axis=0), np.uint8)


def encode_jpeg(image: UInt8[np.ndarray, "H W 3"] | UInt8[np.ndarray, "H W"], quality: int = 88) -> bytes:
    """JPEG bytes of an RGB or grey picture."""
    return encode_pixels(".jpg", image, [cv2.IMWRITE_JPEG_QUALITY, quality])
