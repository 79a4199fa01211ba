"""Reads the labels of `examples=`: a folder of mask files, or what a labelling tool has saved or exported."""

import hashlib
import posixpath
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from pycocotools import mask as coco

from gwm.common.console import say_once
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.common.limits import MAX_EXAMPLES
from gwm.common.text import text_of
from gwm.config import AdaptConfig, DecodeLimits, SegmentConfig
from gwm.formats.record import DatasetRecord, read_record
from gwm.formats.rle import encode_mask
from gwm.inputs.kinds import IMAGE_SUFFIXES, suffix_of
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.labels.annotations import YOLO_SIZE_PX, ExampleMask, read_annotations
from gwm.labels.label_files.entries import errors_of
from gwm.labels.mask_files import read_mask_file
from gwm.labels.truth.datasets import files_below, files_of_other_splits, images_among, read_object_truth
from gwm.labels.truth.files import LABELME, VOC
from gwm.labels.truth.objects import ImageObjects, ObjectTruth, TrueObject, in_pixels, object_runs
from gwm.labels.truth.pictures import bare_name
from gwm.labels.truth.splits import TO_TRAIN

MASK_MARK = re.compile(r"[_-]mask(?=\.\w+$)", re.IGNORECASE)
"""The ending that marks a mask's file name: `photo_mask.png` may be the mask of `photo.jpg`."""
IMAGES_TRIED = 8
"""The number of a folder's images that are read to tell whether it holds photographs."""
NEAR_THE_END = 0.15
"""A tone counts as background or object if it is within this fraction of either end of its image's range."""
OF_OBJECTS = "objects-"
"""The prefix of the digest of examples that train the instance head."""
OF_LABELME = "labelme-"
"""The prefix of the digest of LabelMe's shapes as masks. Earlier versions drew other edges, and wrote no prefix."""
TO_KEEP_EMPTY = (
    f" If they show only background, give gwm distill keep_empty=true, with at most {MAX_EXAMPLES} examples."
)


class ExampleLabels(NamedTuple):
    """The labels of `examples=`: masks of the foreground, or else separate objects."""

    masks: Sequence[ExampleMask] = ()
    objects: ObjectTruth | None = None
    earlier_digest: str | None = None
    """The digest under which an earlier version has recorded them, if today's differs."""

    @property
    def digest(self) -> str | None:
        """A hash of the labels and their images' names, wherever the files are stored; None if there are no labels."""
        if self.objects is None:
            return self.earlier_digest or (examples_digest(self.masks) if self.masks else None)
        images = [image.as_spelled or image for image in self.objects.images]
        named = zip(map(bare_name, self.objects.short_names()), images, strict=True)
        plain = TrueObject.as_plain_values
        labels = sorted(
            repr([name, [*map(plain, each.objects)], [*map(plain, each.others)]]) for name, each in named
        )
        return OF_OBJECTS + hashlib.sha256(repr(labels).encode()).hexdigest()


def read_examples(config: AdaptConfig | SegmentConfig, *, keep_empty: bool | None = None) -> ExampleLabels:
    """Reads a command's examples, as foreground masks or as separate objects.

    Outlines are read as objects if the command writes objects, unless its existing output took them as masks.
    `keep_empty` is the option of that name, or None if the command has none.
    """
    if (spec := config.examples) is None:
        return ExampleLabels()
    begun = read_record(config.output) or read_record(storage.join(config.output, "model"))
    takes_boxes = isinstance(config, AdaptConfig) or config.write_objects
    if begun and (digest := begun.text("examples_sha256")):
        prefers_objects = digest.startswith(OF_OBJECTS)
    else:
        prefers_objects = _has_only_rectangles(spec) if isinstance(config, AdaptConfig) else takes_boxes
    needs_objects = prefers_objects or config.classes
    truth = read_object_truth(spec, config.classes, splits=TO_TRAIN) if needs_objects else None
    if truth is None:
        try:
            masks = read_example_masks(spec, config.decode)
        except GwmError:
            if (truth := read_object_truth(spec, splits=TO_TRAIN)) is None or truth.has_masks:
                raise
        else:
            if config.classes:
                raise GwmError(f"The mask files of examples={spec} have no class names: leave classes= out.")
            return ExampleLabels(masks, earlier_digest=_earlier_digest(masks, spec, begun))
    truth = _labelled(truth, spec, keep_empty=keep_empty)
    if truth.has_masks and not prefers_objects:
        with as_gwm_error(UnitError, "examples"):
            named = zip(truth.images, truth.short_names(), strict=True)
            return ExampleLabels(sorted(sandboxed(config.decode, _as_mask, *each) for each in named))
    if not takes_boxes:
        raise GwmError(
            f"examples={spec} has boxes, which teach separate objects: give gwm segment write_objects=true."
        )
    return ExampleLabels(objects=truth)


def _earlier_digest(masks: Sequence[ExampleMask], spec: str, begun: DatasetRecord | None) -> str | None:
    """Returns the digest that an earlier version has recorded for these LabelMe files, so that its output goes on."""
    if begun is None or begun.text("examples") != storage.absolute(spec):
        return None
    recorded = begun.text("examples_sha256")
    if not recorded or recorded.startswith(OF_LABELME) or not any(mask.is_of_labelme for mask in masks):
        return None
    say_once(
        f"gwm: an earlier version began this output, so changes to examples={spec} are not noticed: to learn from "
        "changed examples, choose another output."
    )
    return recorded


def _has_only_rectangles(spec: str) -> bool:
    with suppress(GwmError):  # it is raised again later if the examples are not masks either
        if truth := read_object_truth(spec, formats=(VOC, LABELME), splits=TO_TRAIN):
            return not any(each.shape for image in truth.images for each in image.objects)
    return False


def _labelled(truth: ObjectTruth, spec: str, *, keep_empty: bool | None) -> ObjectTruth:
    """Returns the ground truth without the images that count as unlabelled.

    Raises GwmError if too many images are labelled, or if none shows an object.
    """
    drawn = [each for each in truth.images if each.objects or each.others]
    if not truth.counts:
        raise GwmError(
            f"At least one of examples={spec} must show an object, but they are {truth.in_words()}"
        )
    num_labelled = len(truth.images if keep_empty else drawn)
    if num_labelled > MAX_EXAMPLES:
        raise GwmError(
            f"examples={spec} has {num_labelled:,} labelled images, and gwm takes up to {MAX_EXAMPLES}: choose some."
        )
    are_unlabelled = _are_unlabelled(
        len(truth.images) - len(drawn),
        len(truth.images),
        are_exported=not keep_empty,
        advice="" if keep_empty is None else TO_KEEP_EMPTY,
    )
    return replace(truth, images=drawn) if are_unlabelled else truth


def _as_mask(image: ImageObjects, name: str) -> ExampleMask:
    """Returns the union of an image's objects as one example mask."""
    with errors_of(f"the file with the labels of {name}"):
        size, fit = YOLO_SIZE_PX if image.size_px == (1, 1) else image.size_px, image.fit
        if size is None:
            side_px = 1 + int(max((sum(each.box) for each in image.objects), default=0))
            size, fit = (side_px, side_px), "corner"
        runs = [object_runs(each, size) for each in in_pixels(image, size)]
        rle = coco.merge(runs)["counts"] if runs else encode_mask(np.zeros(size, np.bool_))
    drawn_on = image.url if ".rf." in name else ""
    as_spelled = _as_mask(image.as_spelled, name) if image.as_spelled else None
    return ExampleMask(name, size, rle, is_annotation=True, fit=fit, drawn_on=drawn_on, as_spelled=as_spelled)


def read_example_masks(spec: str, limits: DecodeLimits) -> list[ExampleMask]:
    """Reads all example masks in a folder or an annotation file, and returns them sorted by path.

    Raises GwmError if a file cannot be read, and names it, or if no mask shows an object.
    """
    if not storage.exists(spec):
        raise GwmError(f"examples={spec}: there is no such folder or file.")
    url = storage.absolute(spec)
    is_folder = storage.is_folder(url)
    if not is_folder and suffix_of(url) in (".yaml", ".yml", ".data"):
        raise GwmError(f"examples={spec} describes a dataset: to use its outlines as masks, name its folder.")
    with as_gwm_error(UnitError, "examples"):
        masks = _of_folder(url, limits) if is_folder else sandboxed(limits, read_annotations, url)
        masks = _with_copies(masks, url if is_folder else posixpath.dirname(url))
    if not masks:
        raise GwmError(
            f"examples={spec} has no mask{', only photographs' * (is_folder and bool(mask_paths(url)))}: it takes "
            "masks that are named like their images, or labels of COCO, YOLO, Pascal VOC or LabelMe."
        )
    if all(map(is_empty, masks)):
        raise GwmError(f"All masks of examples={spec} are empty: at least one must show the object.")
    return sorted(_without_unlabelled(masks))


def mask_paths(folder: str) -> list[str]:
    """Returns the relative paths of all images below a folder."""
    return images_among(_paths(folder))


def read_example_mask(folder: str, path: str) -> ExampleMask:
    """Reads one image of a folder as a mask, and marks it as unused if it is clearly a photograph.

    Even soft masks are mostly background or object. So are photographs of something against black or white, which only
    their similarity to an input reveals. Raises UnitError if the image cannot be read.
    """
    url = storage.join(storage.absolute(folder), path)
    file = read_mask_file(url)
    low, between, high = 1, 0, 1
    if file.found.dtype != np.bool_:
        tones = (file.found - file.found.min()) / np.ptp(file.found)
        low, between, high = np.histogram(tones, (0, NEAR_THE_END, 1 - NEAR_THE_END, 1))[0].tolist()
    return ExampleMask(
        path,
        (file.found.shape[0], file.found.shape[1]),
        encode_mask(file.mask),
        url=url,
        may_be_photograph=4 * between > min(low, high),
        is_used=between <= low + high,
    )


def has_only_masks(spec: str, limits: DecodeLimits) -> bool:
    """Returns whether a folder has no photographs or annotations, so that examples may be written and deleted in it."""
    if not storage.is_folder(spec):
        return False
    with as_gwm_error(UnitError, "examples"):
        masks = _of_folder(storage.absolute(spec), limits)
    are_files = not any(mask.is_annotation or mask.may_be_photograph for mask in masks)
    return are_files and len(masks) == len(mask_paths(spec))


def is_empty(mask: ExampleMask) -> bool:
    """Returns whether a mask has no foreground pixel."""
    return not coco.area({"size": [*mask.size_px], "counts": mask.rle})


def examples_digest(masks: Sequence[ExampleMask]) -> str:
    """Returns a hash of the masks and their relative paths, which does not depend on where their folder is."""
    as_spelled = (mask.as_spelled or mask for mask in masks)
    prefix = OF_LABELME if any(mask.is_of_labelme for mask in masks) else ""
    return prefix + hashlib.sha256(repr([tuple(mask[:3]) for mask in as_spelled]).encode()).hexdigest()


def _paths(folder: str) -> list[str]:
    return [storage.relative(url, folder) for url in files_below(storage.absolute(folder))]


def _of_folder(folder: str, limits: DecodeLimits) -> list[ExampleMask]:
    """Reads a folder's example masks from its annotation files, or else from those of its images that are masks.

    The annotations are used if they show an object and the folder's images are not masks themselves.
    """
    paths = _paths(folder)
    images = images_among(paths)
    texts = [storage.join(folder, path) for path in paths if suffix_of(path) in (".json", ".txt")]
    if texts and not _are_masks(folder, images[:IMAGES_TRIED], texts, limits):
        left_out = files_of_other_splits(folder, texts, TO_TRAIN)  # they stay part of the digest
        masks = _limited(
            mask._replace(is_used=False) if url in left_out else mask
            for url in texts
            for mask in sandboxed(limits, read_annotations, url, folder)
        )
        if not all(map(is_empty, masks)):
            return masks
    have_masks = {_stem(MASK_MARK.sub("", path)) for path in images if MASK_MARK.search(path)}
    files = (sandboxed(limits, read_example_mask, folder, path) for path in images)
    masks = _limited(
        mask
        for mask in files
        if mask.is_used and not (mask.may_be_photograph and _stem(mask.path) in have_masks)
    )
    if masks and (count := len(images) - len(masks)):
        say_once(
            f"gwm: {count:,} of the files among the examples are ordinary images, not masks, and are left out."
        )
    return masks


def _are_masks(folder: str, images: Sequence[str], texts: Sequence[str], limits: DecodeLimits) -> bool:
    """Returns whether a folder's images are masks.

    They are not if there are none, if one is in a folder `images`, has the tones of a photograph, or is named in a JSON
    annotation.
    """
    if not images or any("images" in path.split("/") for path in images):
        return False
    if any(sandboxed(limits, read_example_mask, folder, path).may_be_photograph for path in images):
        return False
    names = [f'{posixpath.basename(path)}"' for path in images]
    contents = (text_of(storage.read_bytes(url)) for url in texts if suffix_of(url) == ".json")
    return not any(name in content for content in contents for name in names)


def _limited(masks: Iterable[ExampleMask]) -> list[ExampleMask]:
    """Collects masks into a list, and raises UnitError as soon as more than MAX_EXAMPLES of them are not empty."""
    taken, count = [], 0
    for mask in masks:
        taken.append(mask)
        if (count := count + (not is_empty(mask))) > MAX_EXAMPLES:
            raise UnitError(f"there are more than the {MAX_EXAMPLES} masks that gwm takes: choose some")
    return taken


def _with_copies(masks: Sequence[ExampleMask], folder: str) -> list[ExampleMask]:
    """Returns the masks, and gives those from Roboflow the URL of the image copy beside them, always a JPEG."""
    stems = [_stem(MASK_MARK.sub("", mask.path)) for mask in masks]
    return [
        mask._replace(fit="stretch", drawn_on=storage.join(folder, f"{stem}.jpg")) if ".rf." in stem else mask
        for mask, stem in zip(masks, stems, strict=True)
    ]


def _without_unlabelled(masks: Sequence[ExampleMask]) -> Iterator[ExampleMask]:
    """Marks the masks of unlabelled images as unused, but keeps them because existing outputs' digests include them."""
    used = [mask for mask in masks if mask.is_used]
    drops = _are_unlabelled(sum(map(is_empty, used)), len(used), are_exported=used[0].is_annotation)
    return (mask._replace(is_used=False) if drops and is_empty(mask) else mask for mask in masks)


def _are_unlabelled(count: int, total: int, *, are_exported: bool, advice: str = "") -> bool:
    """Returns whether `count` empty examples of `total` are so many that they count as unlabelled, and tells the user.

    Labelling tools export all images of a task, also those that nobody has looked at.
    """
    are_unlabelled = total > MAX_EXAMPLES or (are_exported and 2 * count > total)
    if are_unlabelled:
        say_once(
            f"gwm: {count:,} of the {total:,} images of the examples have no annotation. Because they are so "
            f"many, they count as not labelled, and are left out.{advice}"
        )
    elif count:
        say_once(
            f"gwm: {count} of the {total} examples are empty, so they train the model to find nothing in such "
            "images."
        )
    return are_unlabelled


def _stem(path: str) -> str:
    return posixpath.splitext(path)[0] if suffix_of(path) in IMAGE_SUFFIXES else path
