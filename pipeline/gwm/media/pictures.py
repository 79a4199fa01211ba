"""Draws masks, regions and flow for display, and encodes the images (uint8 RGB [H, W, 3])."""

import struct
import zlib
from collections.abc import Sequence

import cv2
import numpy as np
from jaxtyping import Bool, Float, UInt, UInt8

from gwm.media.legend import Colour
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
"""Returns the height and width at which a page shows an image, by default at most 854 px per side."""
OBJECT_COLOUR = np.array([255, 64, 96], np.uint8)
TINT = 0.38
"""The opacity of the colour that tints an object in an overlay."""
DARKER_AND_GREYER = np.float32(0.6) * (np.float32(0.5) * np.eye(3, dtype=np.float32) + np.float32(0.5 / 3))
"""Matrix for the background's colours: halfway to grey, then 0.6 of the brightness."""
BOX_COLOUR = (255, 214, 64)
LABEL_SCALE = 0.32
"""The font scale of a confidence above its box, at which digits are 8 px high."""
PALETTE_OBJECTS = 255
"""So many objects fit into a palette of 8 bits, which is the quickest way to colour them."""
PNG_HEADER_BYTES = 33


def colour_flow(flow: Float[np.ndarray, "2 H W"]) -> UInt8[np.ndarray, "H W 3"]:
    """The flow on a colour wheel: hue is the direction, saturation the length.

    Full saturation is at the 99th percentile of the length. Flow that is not finite is black.
    """
    finite = np.isfinite(flow).all(0)
    dx, dy = np.where(finite, flow, 0.0).astype(np.float32)
    length, degrees = cv2.cartToPolar(dx, dy, angleInDegrees=True)
    scale = max(float(np.percentile(length, 99)), 1e-3)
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
    """Resizes a binary mask by area averaging, which gives the share of each new pixel that it covers."""
    shown = cv2.resize(mask.astype(np.uint8) * 255, (width_px, height_px), interpolation=cv2.INTER_AREA)
    return np.asarray(shown / np.float32(255), np.float32)


def overlay_objects(
    image: UInt8[np.ndarray, "H W 3"],
    numbers: UInt[np.ndarray, "H W"],
    *,
    outline_px: int = 1,
    colours: Sequence[Colour] = (),
) -> UInt8[np.ndarray, "H W 3"]:
    """Like `overlay`, but colours each object by its ID in `numbers`; 0 is background.

    `colours` are those of the IDs from 1, outlines included. By default, those of `voc_palette` are used in turn.
    """
    highest = max(PALETTE_OBJECTS, int(numbers.max()))
    palette = np.zeros((highest + 1, 3), np.uint8)
    palette[1:] = np.resize(colours or voc_palette()[1:], (highest, 3))
    if highest == PALETTE_OBJECTS:
        numbers = numbers.astype(np.uint8)
        tints = cv2.LUT(cv2.merge([numbers] * 3), palette[None])
    else:
        tints = palette[numbers]
        # Outlining takes a pass over the image for each number, so several objects share one.
        numbers = np.where(numbers > 0, (numbers - 1) % PALETTE_OBJECTS + 1, 0).astype(np.uint8)
    picture = overlay(image, numbers > 0, colour=tints, outline_px=outline_px)
    for number in np.unique(numbers[numbers > 0]):
        _outlined(picture, numbers == number, outline_px, tints if colours else None)
    return picture


def draw_boxes(
    image: UInt8[np.ndarray, "H W 3"],
    boxes: Float[np.ndarray, "N 4"],
    size_px: Sequence[int],
    confidences: Sequence[float] = (),
    colours: Sequence[Colour] = (),
) -> UInt8[np.ndarray, "H W 3"]:
    """Returns the image with boxes, each labelled with its confidence if there are any; the first box is on top.

    `boxes` are x1, y1, x2, y2 in an image whose height and width are `size_px`. `colours` has one for each, or none.
    """
    picture, font, (height, width) = image.copy(), cv2.FONT_HERSHEY_SIMPLEX, image.shape[:2]
    scaled = boxes.reshape(-1, 4) * np.tile([width / size_px[1], height / size_px[0]], 2)
    corners = np.rint(scaled).clip(0, [width, height] * 2).astype(int).tolist()
    colours = colours or [BOX_COLOUR] * len(corners)
    for (left, top, right, bottom), colour in zip(corners, colours, strict=True):
        cv2.rectangle(picture, (left, top), (max(left, right - 1), max(top, bottom - 1)), colour)
    for (left, top, _, _), confidence, colour in reversed(
        [*zip(corners, confidences, colours, strict=False)]
    ):
        text = f"{confidence:.2f}".removeprefix("0")
        (text_width, text_height), _ = cv2.getTextSize(text, font, LABEL_SCALE, 1)
        x, y = min(left, width - text_width - 1), max(top, text_height + 1)
        cv2.rectangle(picture, (x, y - text_height - 1), (x + text_width, y), colour, cv2.FILLED)
        cv2.putText(picture, text, (x, y - 1), font, LABEL_SCALE, (0, 0, 0), 1, cv2.LINE_AA)
    return picture


def _outlined(
    picture: UInt8[np.ndarray, "H W 3"],
    mask: Bool[np.ndarray, "H W"],
    outline_px: int,
    tints: UInt8[np.ndarray, "H W 3"] | None = None,
) -> UInt8[np.ndarray, "H W 3"]:
    """Draws a mask's outlines into a picture: in white, or each in the colour that `tints` has there."""
    contours, _ = cv2.findContours(mask.astype(np.uint8), cv2.RETR_CCOMP, cv2.CHAIN_APPROX_NONE)
    if tints is None:
        cv2.drawContours(picture, contours, -1, (255, 255, 255), outline_px)
        return picture
    for contour in contours:
        x, y = contour[0, 0]
        cv2.drawContours(picture, [contour], -1, tints[y, x].tolist(), outline_px)
    return picture


def resize(image: UInt8[np.ndarray, "H W 3"], *, height_px: int) -> UInt8[np.ndarray, "h w 3"]:
    """The image at another height, its aspect ratio kept."""
    return resize_image(image, height_px, max(1, round(image.shape[1] * height_px / image.shape[0])))


def side_by_side(
    pictures: Sequence[UInt8[np.ndarray, "H W 3"]], gap_px: int = 4
) -> UInt8[np.ndarray, "H W2 3"]:
    """Joins images in one row at the height of the first, with white gaps between them."""
    height_px = pictures[0].shape[0]
    gap = np.full((height_px, gap_px, 3), 255, np.uint8)
    row = [pictures[0]]
    for picture in pictures[1:]:
        row += [gap, picture if picture.shape[0] == height_px else resize(picture, height_px=height_px)]
    return np.concatenate(row, axis=1)


def encode_png(image: UInt8[np.ndarray, "H W 3"] | UInt8[np.ndarray, "H W"]) -> bytes:
    """Encodes an RGB or greyscale image as PNG."""
    return encode_pixels(".png", image, [cv2.IMWRITE_PNG_COMPRESSION, 6])


def encode_mask_png(mask: Bool[np.ndarray, "H W"]) -> bytes:
    """PNG bytes of a mask: 255 where the object is, else 0."""
    return encode_pixels(".png", mask.astype(np.uint8) * 255)  # OpenCV's level is four times as fast as 6


def voc_palette() -> UInt8[np.ndarray, "256 3"]:
    """Returns the PASCAL VOC palette, in which an index's bits become, in turn, the high bits of R, G and B."""
    numbers = np.arange(256)[:, None]
    bits = [(numbers >> (3 * place + np.arange(3)) & 1) << (7 - place) for place in range(8)]
    return np.asarray(np.sum(bits, axis=0), np.uint8)


def encode_jpeg(image: UInt8[np.ndarray, "H W 3"] | UInt8[np.ndarray, "H W"], quality: int = 88) -> bytes:
    """Encodes an RGB or greyscale image as JPEG."""
    return encode_pixels(".jpg", image, [cv2.IMWRITE_JPEG_QUALITY, quality])


def text_chunk(keyword: str, text: str) -> bytes:
    """Returns the type and data of a PNG iTXt chunk, for `with_chunks`."""
    return b"iTXt" + keyword.encode() + bytes(5) + text.encode(errors="replace")


def with_chunks(png: bytes, chunks: list[bytes]) -> bytes:
    """Returns the PNG with extra chunks inserted after its header. Each is given as its type and data."""
    whole = (struct.pack(">I", len(each) - 4) + each + struct.pack(">I", zlib.crc32(each)) for each in chunks)
    return b"".join([png[:PNG_HEADER_BYTES], *whole, memoryview(png)[PNG_HEADER_BYTES:]]) if chunks else png
