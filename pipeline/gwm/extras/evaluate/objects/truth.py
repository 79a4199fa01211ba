"""Finds ground truth of separate objects, and its images: a COCO JSON file, or YOLO's `labels/` beside `images/`."""

import posixpath
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import PurePosixPath

import yaml

from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.extras.evaluate.layouts import AUTO, COCO, YOLO, fitting_layouts
from gwm.formats.annotations import ANNOTATED, ImageObjects, read_coco_objects, read_yolo_objects
from gwm.formats.dataset import kind_of
from gwm.formats.manifest import READERS
from gwm.inputs.kinds import IMAGE_SUFFIXES, SIDE_FILES, suffix_of
from gwm.io import storage

YAML_SUFFIXES = (".yaml", ".yml")
YAML_NAMES = ("data.yaml", "data.yml", "dataset.yaml")
SPLITS = ("val", "test", "train")
"""The first of these that a data.yaml names is scored."""
LAST_IMAGES_FOLDER = re.compile(r"(.*)/images/")


@dataclass(frozen=True, slots=True)
class ObjectTruth:
    """Images with their true objects. The `path` of each image is its URL."""

    dataset: str
    images: list[ImageObjects]

    @property
    def has_masks(self) -> bool:
        """Whether every object has a mask beside its box."""
        return all(each.shape or each.is_crowd for image in self.images for each in image.objects)


def find_object_truth(dataset: str, data: str, images: str | None = None) -> ObjectTruth | None:
    """Reads the boxes or instances at `data`; None if it has another kind of ground truth, or none.

    `images` is the folder of a COCO file's images, if they are not near it. GwmError: a file cannot be read, or there
    is no object to find.
    """
    if dataset not in (AUTO, COCO, YOLO) or (dataset == AUTO and _has_true_masks(data)):
        return None
    url, truth = storage.absolute(data), None
    with as_gwm_error(UnitError):
        if dataset != YOLO and (file := _coco_file(url)):
            truth = ObjectTruth(COCO, _located(read_coco_objects(file), file, images))
        elif dataset != COCO and (urls := _yolo_images(url)):
            with ThreadPoolExecutor(READERS) as threads:
                truth = ObjectTruth(YOLO, [*threads.map(_with_yolo_labels, urls)])
    if truth is None and dataset != AUTO:
        wanted = (
            "JSON file with images and annotations"
            if dataset == COCO
            else "data.yaml, or images/ and labels/"
        )
        raise GwmError(f"dataset={dataset} needs a {wanted}, and {data} has none.")
    if truth and all(each.is_crowd for image in truth.images for each in image.objects):
        raise GwmError(f"The ground truth in {data} has no objects, so there is nothing to score against.")
    return truth


def _has_true_masks(data: str) -> bool:
    """Whether `data` is in a layout of masks; a folder `masks` that `gwm segment` wrote is no ground truth."""
    return (
        storage.is_folder(data) and bool(fitting_layouts(data)) and not kind_of(storage.join(data, "masks"))
    )


def _coco_file(data: str) -> str | None:
    """The COCO file that `data` is, or the only one in that folder or in its `annotations/`."""
    if not storage.is_folder(data):
        return data if suffix_of(data) == ".json" and storage.exists(data) else None
    folders = filter(storage.is_folder, (data, storage.join(data, "annotations")))
    files = (url for folder in folders for url in storage.list_folder(folder) if suffix_of(url) == ".json")
    found = [
        url for url in files if ANNOTATED.search(text := storage.read_bytes(url)) and b'"file_name"' in text
    ]
    if len(found) > 1:
        raise GwmError(
            f"{data} has {len(found)} COCO files: name the one to score against, such as {found[0]}."
        )
    return found[0] if found else None


def _located(images: list[ImageObjects], file: str, given: str | None) -> list[ImageObjects]:
    """Turns the paths of a COCO file's images into URLs, in the first of the usual folders that has the first image."""
    folder, split = posixpath.dirname(file), PurePosixPath(file).stem.rpartition("_")[2]  # instances_val2017
    near = "images", ".", "data", split, f"../{split}", f"../images/{split}", "../images", ".."
    roots = [storage.absolute(given)] if given else [storage.follow(folder, each) for each in near]
    for name_of in (str, posixpath.basename) if images else ():
        for root in roots:
            if storage.exists(storage.follow(root, name_of(images[0].path))):
                return [each._replace(path=storage.follow(root, name_of(each.path))) for each in images]
    return [
        each._replace(path=storage.follow(roots[0], each.path)) for each in images
    ]  # masks need no images


def _yolo_images(data: str) -> list[str]:
    """The images that a data.yaml names for validation, or else all in `images/`; none if this is not YOLO's layout."""
    if not storage.is_folder(data):
        return [*_named_in(data)] if suffix_of(data) in YAML_SUFFIXES and storage.exists(data) else []
    for file in (storage.join(data, name) for name in YAML_NAMES):
        if storage.exists(file):
            return [*_named_in(file)]
    has_labels = all(storage.is_folder(storage.join(data, name)) for name in ("images", "labels"))
    return _images_below(storage.join(data, "images")) if has_labels else []


def _named_in(file: str) -> Iterator[str]:
    """Yields the images of a data.yaml's split, which is one or more folders or text files with a path on each line."""
    with as_gwm_error(
        (yaml.YAMLError, ValueError, TypeError, RecursionError), f"{file} is not YOLO's data.yaml"
    ):
        content = dict(yaml.safe_load(storage.read_bytes(file)))
    split = next((content[name] for name in SPLITS if content.get(name)), None)
    if split is None:
        raise GwmError(f"{file} names no images: it needs a line such as `val: images`.")
    folder = posixpath.dirname(file)
    for name in map(str, split if isinstance(split, list) else [split]):
        # `path` is often that of another machine, and Roboflow's paths begin with a needless `../`.
        paths = posixpath.join(str(content.get("path") or ""), name), name, name.removeprefix("../")
        url = next(filter(storage.exists, (storage.follow(folder, path) for path in paths)), None)
        if url is None:
            raise GwmError(f"{file} names the images {name}, which are not in {folder}.")
        if storage.is_folder(url):
            yield from _images_below(url)
        else:
            lines = storage.read_bytes(url).decode("utf-8-sig", "replace").splitlines()
            yield from (
                storage.follow(posixpath.dirname(url), line) for line in map(str.strip, lines) if line
            )


def _images_below(folder: str) -> list[str]:
    urls = (url for url in storage.list_files(folder) if suffix_of(url) in IMAGE_SUFFIXES)
    return [url for url in urls if not SIDE_FILES.search(storage.relative(url, folder))]


def _with_yolo_labels(url: str) -> ImageObjects:
    """As in Ultralytics, the last folder `images` becomes `labels`, and an image without a file there has no object."""
    labels = posixpath.splitext(LAST_IMAGES_FOLDER.sub(r"\1/labels/", url, count=1))[0] + ".txt"
    return ImageObjects(url, read_yolo_objects(labels), is_relative=True)
