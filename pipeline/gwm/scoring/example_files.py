"""The masks of `examples=`: a folder of mask files, or a COCO file as CVAT and Label Studio write it."""

import hashlib
import json
import posixpath
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import unquote

import numpy as np
from pycocotools import mask as coco

from gwm.common import storage
from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.datasets.masks import decode_mask, encode_mask
from gwm.inputs.kinds import IMAGE_SUFFIXES, SIDE_FILES, suffix_of
from gwm.media.sandbox import sandboxed
from gwm.scoring.mask_files import read_mask_file
from gwm_model.errors import first_line

MOST_EXAMPLES = 200
"""More would take gigabytes, and teach a linear probe little more."""
UPLOADED = re.compile(r"(?<![^/])[0-9a-f]{8}(-|__)(?=[^/]+$)")
"""What Label Studio puts before the name of a file."""


class ExampleMask(NamedTuple):
    """One example's mask."""

    path: str
    """Of the mask's file below its folder; in a COCO file, of its image."""
    size_px: tuple[int, int]
    rle: bytes
    is_coco: bool = False


def read_example_masks(spec: str, limits: DecodeLimits) -> list[ExampleMask]:
    """All masks, sorted by path; GwmError names what cannot be read."""
    if not storage.exists(spec):
        raise GwmError(f"examples={spec}: there is no such folder or file.")
    try:
        if storage.is_folder(spec):
            paths = mask_paths(spec)
            _check_number(len(paths), spec)
            masks = [sandboxed(limits, read_example_mask, spec, path) for path in paths]
        else:
            masks = sandboxed(limits, _from_coco, spec)
    except UnitError as error:
        raise GwmError(f"examples: {printable(str(error))}.") from error
    if all(is_empty(mask) for mask in masks):
        raise GwmError(f"All masks of examples={spec} are empty: at least one must show the object.")
    if num_empty := sum(map(is_empty, masks)):
        say_once(
            f"gwm: {num_empty} of the {len(masks)} examples are empty, and so teach that nothing is there."
        )
    return sorted(masks)


def mask_paths(folder: str) -> list[str]:
    """The paths of the mask files below a folder."""
    paths = (storage.relative(url, folder) for url in storage.list_files(storage.absolute(folder)))
    return [path for path in paths if suffix_of(path) in IMAGE_SUFFIXES and not SIDE_FILES.search(path)]


def read_example_mask(folder: str, path: str) -> ExampleMask:
    """One mask of a folder; UnitError if it cannot be read."""
    mask = read_mask_file(storage.join(storage.absolute(folder), path)).mask
    return ExampleMask(path, (mask.shape[0], mask.shape[1]), encode_mask(mask))


def is_empty(mask: ExampleMask) -> bool:
    """Whether it says that nothing is there."""
    return not coco.area({"size": [*mask.size_px], "counts": mask.rle})


def examples_digest(masks: Sequence[ExampleMask]) -> str:
    """Equal for the same masks of the same images, wherever they lie."""
    return hashlib.sha256(repr([tuple(mask[:3]) for mask in masks]).encode()).hexdigest()


def _check_number(count: int, spec: str) -> None:
    if not count:
        raise GwmError(
            f"examples={spec} has no mask: it is a folder of masks named like their images, or a COCO file."
        )
    if count > MOST_EXAMPLES:
        raise GwmError(
            f"examples={spec} has {count:,} masks, and gwm takes up to {MOST_EXAMPLES}: choose some."
        )


def _from_coco(url: str) -> list[ExampleMask]:
    """For each image, the union of its annotations of all categories."""
    try:
        content = json.loads(storage.read_bytes(url))
        by_image = defaultdict[object, list[Any]](list)
        for annotation in content["annotations"]:
            by_image[annotation["image_id"]].append(annotation)
        _check_number(len(content["images"]), url)
        return [_of_image(image, by_image[image["id"]]) for image in content["images"]]
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        reason = f"it lacks {error}" if isinstance(error, KeyError) else first_line(error)
        raise UnitError(
            f"{url} is no folder of masks, and no COCO file that can be read: {reason}"
        ) from error


def _of_image(image: Mapping[str, Any], annotations: Sequence[Mapping[str, Any]]) -> ExampleMask:
    name, size = str(image["file_name"]).replace("\\", "/"), (int(image["height"]), int(image["width"]))
    name = unquote(name.partition("?d=")[2]) or name  # Label Studio's address of a local file
    mask = np.zeros(size, np.bool_)
    for annotation in annotations:
        shape = annotation.get("segmentation")
        if not shape:
            raise UnitError(f"{name} has a box without a mask: draw polygons or masks, or use gwm review")
        if isinstance(shape, dict) and tuple(shape["size"]) != size:
            raise UnitError(f"{name} has a mask of another size than its own")
        if isinstance(shape, list):
            shape = coco.merge(coco.frPyObjects([part for part in shape if len(part) >= 6], *size))
        elif isinstance(shape["counts"], list):
            shape = coco.frPyObjects(shape, *size)
        mask |= decode_mask(shape["counts"], *size)
    return ExampleMask(posixpath.normpath(name), size, encode_mask(mask), is_coco=True)
