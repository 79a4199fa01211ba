"""Turns the shapes of labels into pixels: polygons, run lengths and LabelMe's PNGs.

Examples, regions of interest and ground truth are all drawn here, so a shape has the same pixels in every role and in
every file format. Polygons are filled as COCO's own tools fill them.
"""

import io
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import PIL.Image
from pycocotools import mask as coco

from gwm.formats.rle import decode_mask
from gwm.labels.label_files.entries import LabelError
from gwm.media.images import Mask, Size


def points_of(polygon: Sequence[float]) -> np.ndarray:
    """Returns a polygon's corners [N, 2]. Raises LabelError if its last corner lacks y."""
    if len(polygon) % 2:
        raise LabelError(
            f"the polygon that begins at {polygon[0]:g}, {polygon[1]:g} needs x and y of each corner, but has an odd "
            "count of numbers"
        )
    return np.reshape(polygon, (-1, 2))


def mask_of_runs(runs: Mapping[str, Any], size: Size, owner: str) -> Mask:
    """Decodes the run lengths of an image or object, which messages call `owner`. LabelError for another size."""
    height_px, width_px = runs["size"]
    if (height_px, width_px) != size:
        raise LabelError(
            f"{owner} has a mask of {width_px} x {height_px} pixels, but the image has {size[1]} x {size[0]}"
        )
    return decode_mask(runs["counts"], *size)


def mask_of_png(png: bytes, corner: Sequence[float], size: Size) -> Mask:
    """Returns a mask of this size with LabelMe's PNG of an object at its top left corner."""
    left, top = int(corner[0]), int(corner[1])
    try:
        with PIL.Image.open(io.BytesIO(png)) as picture:
            inside = np.atleast_3d(np.asarray(picture))[..., 0] > 0
    except (OSError, SyntaxError, ValueError, PIL.Image.DecompressionBombError) as error:
        raise LabelError(f"the shape at {left}, {top} has a damaged PNG in 'mask'") from error
    canvas = PIL.Image.new("1", size[::-1])
    canvas.paste(PIL.Image.fromarray(inside), (left, top))
    return np.array(canvas, np.uint8) > 0


def runs_of_polygons(polygons: Sequence[Sequence[float]], size: Size) -> dict[str, Any]:
    """Returns the union of one or more polygons as COCO's run lengths."""
    runs = coco.frPyObjects(polygons, *size)
    while len(runs) > 1:  # in pairs, since merging one after another takes quadratic time
        runs = [coco.merge(runs[first : first + 2]) for first in range(0, len(runs), 2)]
    return dict(runs[0])


def filled(polygons: Sequence[Sequence[float]], size: Size) -> Mask:
    """Returns the union of polygons as a mask of this size."""
    if not polygons:
        return np.zeros(size, np.bool_)
    return decode_mask(runs_of_polygons(polygons, size)["counts"], *size)
