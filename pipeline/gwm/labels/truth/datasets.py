"""Finds the label files of a dataset of objects, chooses its split, and finds the images that it brings."""

import posixpath
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from itertools import compress
from pathlib import PurePosixPath
from typing import Any

import numpy as np

from gwm.common.console import say_once
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.common.limits import MAX_DATA_YAML_BYTES, MAX_JSON_LABELS_BYTES
from gwm.common.text import text_of
from gwm.inputs.kinds import IMAGE_SUFFIXES, SIDE_FILES, suffix_of
from gwm.io import storage
from gwm.io.listing import in_order
from gwm.labels.label_files.entries import errors_of, label_name
from gwm.labels.label_files.reading import START_BYTES, ascii_of, ascii_start, read_text, read_within
from gwm.labels.label_files.yolo import YOLO_LINE, parse_data_yaml, parse_obj_data
from gwm.labels.truth.classes import ids_by_name
from gwm.labels.truth.files import COCO, FORMATS, LABELME, VOC, YOLO, read_label_file, read_yolo_file
from gwm.labels.truth.objects import ImageObjects, ObjectTruth, TrueObject
from gwm.labels.truth.pairing import ROBOFLOW
from gwm.labels.truth.splits import TO_SCORE, choose_split, split_in_path, split_named

DESCRIPTIONS = ("data.yaml", "data.yml", "dataset.yaml", "obj.data")
CLASS_LISTS = ("classes.txt", "obj.names", "_darknet.labels", "labels/classes.txt")
MARKS = {
    COCO: (r'"annotations"\s*:\s*\[', '"file_name"'),
    LABELME: (r'"shapes"\s*:\s*\[',),
    VOC: (r"<annotations?[\s>]",),
    YOLO: (rf"\A\s*{YOLO_LINE.pattern}",),
}
"""The patterns that together tell a label file from other files with its suffix."""
SUFFIXES = {COCO: ".json", LABELME: ".json", VOC: ".xml", YOLO: ".txt"}
CORNER_TOLERANCE = 0.01
"""How far a rotated box's corner may be off, as a share of the box's size."""


def read_object_truth(
    data: str, classes: Sequence[str] = (), formats: Sequence[str] = FORMATS, splits: Sequence[str] = TO_SCORE
) -> ObjectTruth | None:
    """Reads the boxes or instances in a file or folder; None if it has no labels. GwmError if they are damaged."""
    if not storage.exists(data):
        return None
    reader = _Reader(storage.absolute(data), splits)
    with as_gwm_error(UnitError):
        truth = reader.read(formats)
    if truth is None:
        return None
    return replace(_tidied(truth), root=reader.root).of_classes(classes, data)


def files_below(folder: str) -> list[str]:
    """Returns the URLs of all files below a folder, without hidden ones."""
    return [url for url in storage.list_files(folder) if not SIDE_FILES.search(storage.relative(url, folder))]


def images_among(urls: Iterable[str]) -> list[str]:
    """Returns the URLs that have the suffix of an image."""
    return [url for url in urls if suffix_of(url) in IMAGE_SUFFIXES]


def files_of_other_splits(folder: str, files: Sequence[str], splits: Sequence[str]) -> set[str]:
    """Returns the label files of COCO, LabelMe and YOLO in a folder that are not in the first of these splits."""
    reader = _Reader(folder, splits)
    others = set[str]()
    for kind in (COCO, LABELME, YOLO):
        labels = [*_marked(files, kind, or_empty=kind == YOLO)]
        split, chosen = reader.of_split(labels, by_name=kind == COCO)
        if left_out := {*labels} - {*chosen}:
            say_once(f"gwm: of the splits in {folder}, only {split} is read.")
            others |= left_out
    return others


def _tidied(truth: ObjectTruth) -> ObjectTruth:
    """Joins the entries of an image that is listed twice, and drops repeated objects and those without an area."""
    images, ignored = dict[str, ImageObjects](), Counter(truth.ignored)
    for image in truth.images:
        every = [*(images[image.path].objects if image.path in images else ()), *image.objects]
        with_area = [each for each in every if min(each.box[2:]) > 0]
        objects = _without_duplicates(with_area)
        ignored["points, lines or empty boxes"] += len(every) - len(with_area)
        ignored["duplicate objects"] += len(with_area) - len(objects)
        images[image.path] = image._replace(
            objects=objects, fit="stretch" if ROBOFLOW.search(image.path) else image.fit
        )
    return replace(truth, images=[*images.values()], ignored=ignored)


def _without_duplicates(objects: Iterable[TrueObject]) -> list[TrueObject]:
    unique = []
    by_box = defaultdict[tuple[float, ...], list[TrueObject]](list)
    for each in objects:
        if each not in by_box[each.box]:
            by_box[each.box].append(each)
            unique.append(each)
    return unique


class _Reader:
    """Reads one dataset, and lists each of its folders once."""

    def __init__(self, data: str, splits: Sequence[str]) -> None:
        self._data, self._splits = data, splits
        self.root = data if storage.is_folder(data) else posixpath.dirname(data)
        self._by_stem = cache(_files_by_stem)

    def read(self, formats: Sequence[str]) -> ObjectTruth | None:
        """Returns the labels in the first of these formats that is there."""
        if self._data != self.root:
            return self._of_file(self._data)
        folders = filter(storage.is_folder, (self.root, storage.join(self.root, "annotations")))
        near = [url for folder in folders for url in storage.list_folder(folder)]
        if COCO in formats and (found := [*_marked(near, COCO)]):
            return self._coco(found)
        if YOLO in formats and (file := _first_of(self.root, DESCRIPTIONS)):
            return self._of_file(file)
        files = files_below(self.root)
        has_labels = storage.is_folder(storage.join(self.root, "labels"))
        for kind in sorted(formats, key=lambda each: (each == YOLO) != has_labels):
            if kind == YOLO and any(_marked(files, YOLO)):
                return self._yolo_dataset(files)
            if found := [*_marked(files, kind)]:
                return self._coco(found) if kind == COCO else self._per_image(found, files)
        return None

    def _of_file(self, file: str) -> ObjectTruth | None:
        match suffix_of(file):
            case ".yaml" | ".yml" | ".data":
                return self._yolo_described(file)
            case ".txt":
                return self._yolo([file], self._description_near(), "all")
            case ".json" | ".xml":
                truth = read_label_file(file)
                return self._located(truth, file) if truth.dataset == COCO else self._per_image([file], [])
            case ".zip":
                raise GwmError(f"{file} is an archive: unpack it, and name its folder.")
        return None

    def _choose(self, names: Iterable[str]) -> str | None:
        """Returns the name of the split to read; None if no name is that of a split."""
        return choose_split(names, self._splits)

    def of_split(self, files: Sequence[str], *, by_name: bool = False) -> tuple[str, list[str]]:
        """Returns the chosen split and its files, if folders or file names put all of them into splits."""
        by_split = defaultdict[str, list[str]](list)
        for url in files:
            by_split[split_in_path(storage.relative(url, self.root), by_name=by_name) or "all"].append(url)
        split = None if "all" in by_split else self._choose(by_split)
        if split:
            return split, by_split[split]
        return self._choose([posixpath.basename(self.root)]) or "all", [*files]

    def _file(self, url: str, suffixes: Iterable[str] = IMAGE_SUFFIXES) -> str:
        """Returns this file if it exists, or else the only one with this stem and such a suffix, or else nothing."""
        folder, name = posixpath.split(url)
        stem = posixpath.splitext(name)[0] if suffix_of(name) in suffixes else name
        found = [
            each for each in self._by_stem(folder).get(stem, ()) if each == url or suffix_of(each) in suffixes
        ]
        return url if url in found else found[0] if len(found) == 1 else ""

    def _coco(self, files: Sequence[str]) -> ObjectTruth:
        of_instances = [url for url in files if posixpath.basename(url).startswith("instances_")]
        _, files = self.of_split(of_instances or files, by_name=True)
        if len(files) > 1:
            raise GwmError(f"{self.root} has {len(files)} COCO files: name one of them, such as {files[0]}.")
        return self._located(read_label_file(files[0]), files[0])

    def _located(self, truth: ObjectTruth, file: str) -> ObjectTruth:
        """Finds a COCO file's images in that of the usual folders which has most of them."""
        folder, stem = posixpath.dirname(file), PurePosixPath(file).stem
        subsets = stem.rpartition("_")[2], stem.partition("_")[2] or stem  # instances_val2017
        of_subset = [f"{parent}/{each}" for each in subsets for parent in (".", "images", "..", "../images")]
        paths, best = [each.path for each in truth.images], [""] * len(truth.images)
        bare = [*map(posixpath.basename, paths)]
        near = ("images", ".", "data", *of_subset, "../images", "..")
        folders = [*filter(storage.is_folder, dict.fromkeys(storage.follow(folder, each) for each in near))]
        for names in (paths, bare) if bare != paths and len({*bare}) == len({*paths}) else (paths,):
            for root in folders:
                if not all(best):
                    urls = (storage.follow(root, name) for name in names)
                    found = [url if self._file(url) == url else "" for url in urls]
                    best = min(best, found, key=lambda each: each.count(""))
        images = [
            each._replace(path=url or each.path, url=url)
            for each, url in zip(truth.images, best, strict=True)
        ]
        return replace(truth, images=images, split=self.of_split([file], by_name=True)[0])

    def _per_image(self, labels: Sequence[str], files: Sequence[str]) -> ObjectTruth:
        """Reads a file of Pascal VOC or LabelMe for each image. Only images that a split lists may lack one."""
        (split, chosen), empty = self.of_split(labels), list[ImageObjects]()
        lists = _image_sets(files)
        if listed := self._choose(lists) or "default" * ("default" in lists):  # as CVAT calls its only one
            root, known = lists[listed].rpartition("/ImageSets/")[0], {url[:-4]: url for url in labels}
            own = {line: known.get(f"{root}/Annotations/{line}") for line in _lines(lists[listed])}
            split, chosen = listed, [*filter(None, own.values())]
            paths = (f"{root}/JPEGImages/{line}" for line in own if not own[line])
            empty = [ImageObjects(self._file(path) or path, [], url=self._file(path)) for path in paths]
        self._refuse_cvat_masks(chosen)
        read = [*in_order(read_label_file, chosen)]
        images = [
            self._with_image(each.images[0], url) for each, url in zip(read, chosen, strict=True)
        ] + empty
        owners = dict[str, str]()
        for file, image in zip(chosen, images, strict=False):
            if owners.setdefault(image.path, file) != file:
                raise GwmError(f"{owners[image.path]} and {file} are both the labels of {image.path}.")
        folders = {posixpath.dirname(each.url) for each in images}
        unlabelled = {url for url in images_among(files) if posixpath.dirname(url) in folders and not listed}
        ignored = {"images without a label file": len(unlabelled - {each.url for each in images})}
        return ObjectTruth(read[0].dataset if read else VOC, images, split, ignored=ignored)

    def _refuse_cvat_masks(self, labels: Sequence[str]) -> None:
        """Raises GwmError if CVAT's export of Pascal VOC, which has a labelmap.txt, has masks beside these labels."""
        is_of_cvat = cache(lambda root: storage.exists(f"{root}/labelmap.txt"))
        for url in labels:
            root, _, name = url.rpartition("/Annotations/")
            if not root or not is_of_cvat(root):
                continue
            if mask := self._file(f"{root}/SegmentationObject/{posixpath.splitext(name)[0]}.png"):
                raise GwmError(
                    f"{url} lacks the objects of {mask}, since CVAT's Pascal VOC has no boxes for masks and "
                    "polygons: export COCO instead."
                )

    def _with_image(self, image: ImageObjects, file: str) -> ImageObjects:
        """Finds the image of a label file. Its own name counts first, since renaming leaves the stated one behind."""
        stated = storage.follow(posixpath.dirname(file), image.path.replace("\\", "/") or file)
        own = posixpath.splitext(file)[0]
        own += posixpath.splitext(stated)[1] * (
            suffix_of(stated) in IMAGE_SUFFIXES and not images_among([own])
        )
        paths = [own, stated] if posixpath.basename(own) != posixpath.basename(stated) else [stated, own]
        url = ""
        for path in paths:
            apart = (
                _swapped(path, "annotations|labels", name) for name in ("JPEGImages", "images", "Images")
            )
            url = url or next(filter(None, map(self._file, (path, *apart))), "")
        return image._replace(path=url or own, url=url)

    def _description_near(self) -> dict[str, Any]:
        """Returns the classes and keypoints of YOLO labels, from a file in their folder or up to two above it."""
        for folder in (storage.follow(self.root, up) for up in (".", "..", "../..")):
            if file := _first_of(folder, CLASS_LISTS):
                return {"names": _lines(file)}
            if file := _first_of(folder, DESCRIPTIONS):
                return _description(file)
            if len(described := _yaml_files_with_classes(folder)) == 1:
                return _description(described[0])
            if not (split_named(name := posixpath.basename(folder)) or re.fullmatch("labels|obj_.*", name)):
                break
        return {}

    def _yolo_dataset(self, files: Sequence[str]) -> ObjectTruth:
        """Reads YOLO labels by their only YAML file, by lists such as train.txt, or else by their folders."""
        described = _yaml_files_with_classes(self.root)
        if len(described) > 1:
            raise GwmError(
                f"{self.root} has {len(described)} YAML files of YOLO: name one of them, such as {described[0]}."
            )
        if described:
            return self._yolo_described(described[0])
        lists = _image_lists(self.root)
        if split := self._choose(lists):
            listed = self._named(lists[split], "", posixpath.basename(lists[split]))
            return self._yolo([*listed], self._description_near(), split)
        return self._yolo_folder(files, self._description_near())

    def _yolo_described(self, file: str) -> ObjectTruth:
        """Reads the split of a data.yaml, or all that it lists if none has a usual name, or else all beside it."""
        content = _description(file)
        if not isinstance(content.get("names"), list | dict):
            content["names"] = self._description_near().get("names")
        split = self._choose(key for key in content if content[key])
        of_lists = [key for key in content if str(content[key]).endswith(".txt") and key != "names"]
        keys = [split] if split else of_lists
        if not keys:
            return self._yolo_folder(files_below(self.root), content)
        root, files = str(content.get("path") or ""), list[str]()
        for key in keys:
            for name in content[key] if isinstance(content[key], list) else [content[key]]:
                files += self._named(file, root, str(name))
        return self._yolo(files, content, " and ".join(keys))

    def _named(self, file: str, root: str, name: str) -> Iterator[str]:
        """Yields the files of a folder that a data.yaml names and their labels, or the images of a list."""
        name = name.replace("\\", "/")
        places = [
            storage.follow(self.root, posixpath.join(root.replace("\\", "/"), name)),
            *self._tails(name),
        ]
        for url in places:
            folders = [*filter(storage.is_folder, dict.fromkeys((url, _swapped(url, "images", "labels"))))]
            if folders:
                yield from (each for folder in folders for each in files_below(folder))
                return
            if storage.exists(url):
                for line in _lines(url):
                    paths = [storage.follow(posixpath.dirname(url), line), *self._tails(line)]
                    yield next((each for each in paths if self._file(each) or self._labels(each)), paths[0])
                return
        raise GwmError(f"{file} names the images {name}, which are not in {self.root}.")

    def _tails(self, path: str) -> list[str]:
        """Returns a path below the root without ever more of its folders, but never without that of its split.

        Paths are often those of another machine. Roboflow puts a needless `../` before them, and CVAT `data/`.
        """
        parts = path.split("/")
        last = max((at for at, part in enumerate(parts) if split_named(part)), default=len(parts) - 1)
        return [storage.follow(self.root, "/".join(parts[first:])) for first in range(last + 1)]

    def _labels(self, image: str) -> str:
        """Returns an image's YOLO label file, if it has one in `labels` or beside it."""
        beside = posixpath.splitext(image)[0] + ".txt"
        return self._file(_swapped(beside, "images|JPEGImages", "labels"), [".txt"]) or self._file(
            beside, [".txt"]
        )

    def _yolo_folder(self, files: Sequence[str], description: Mapping[str, Any]) -> ObjectTruth:
        inner = [url for url in files if re.search("/(images|labels)/", url.removeprefix(self.root))]
        files = inner or [*images_among(files), *_marked(files, YOLO, or_empty=True)]
        split, chosen = self.of_split([*images_among(files), *_label_texts(files)])
        return self._yolo(chosen, description, split)

    def _yolo(self, files: Sequence[str], description: Mapping[str, Any], split: str) -> ObjectTruth:
        """Reads the labels of the images among the files; without any image, all label files."""
        labels, given = {url: self._labels(url) for url in images_among(files)}, description.get("names")
        texts = {*_label_texts(files)}
        labels = labels or {_swapped(url[:-4], "labels", "images"): url for url in sorted(texts)}
        pairs = (
            given.items() if isinstance(given, dict) else enumerate(given if isinstance(given, list) else ())
        )
        names = {int(number): label_name(name) for number, name in pairs if str(number).isdecimal()}

        def read(path: str) -> ImageObjects:
            file, url, has_keypoints = labels[path], self._file(path), bool(description.get("kpt_shape"))
            objects = read_yolo_file(file, names, has_keypoints=has_keypoints) if file else []
            return ImageObjects(url or path, objects, (1, 1), "stretch", url)

        ignored = {"label files without an image": len(texts - {*labels.values()})}
        images = _without_outlines_of_rotated_boxes([*in_order(read, labels)])
        return ObjectTruth(
            YOLO, images, split, [*names.values()], ignored, category_ids=_yolo_ids(images, names)
        )


def _yolo_ids(images: Sequence[ImageObjects], names: Mapping[int, str]) -> dict[str, int]:
    """Returns the index of each category. One that has no name is called by its index."""
    unnamed = {found.category for image in images for found in image.objects} - {*names.values()}
    by_index = {name: name for name in unnamed} | {str(index): name for index, name in names.items()}
    return ids_by_name(by_index.items())


def _without_outlines_of_rotated_boxes(images: list[ImageObjects]) -> list[ImageObjects]:
    """YOLO stores a rotated box like a polygon. A dataset has such boxes if all its polygons have four corners."""
    objects = [found for image in images for found in image.objects]
    if not all(found.shape and len(found.shape[0]) == 8 for found in objects):
        return images
    parallelograms = [
        *filter(_is_parallelogram, objects)
    ]  # the others may have been cut at the image's border
    if 2 * len(parallelograms) <= len(objects) or not any(map(_is_rotated, parallelograms)):
        return images
    say_once("gwm: the YOLO labels are rotated boxes, so the upright box around each one is used.")
    return [
        image._replace(objects=[found._replace(shape=None) for found in image.objects]) for image in images
    ]


def _is_parallelogram(found: TrueObject) -> bool:
    corners = np.reshape(found.shape, (4, 2))
    between_diagonals = corners[0] + corners[2] - corners[1] - corners[3]
    return bool(np.abs(between_diagonals).max() <= CORNER_TOLERANCE * max(found.box[2:]))


def _is_rotated(found: TrueObject) -> bool:
    corners = np.reshape(found.shape, (4, 2))
    return bool(np.abs(corners[1] - corners[0]).min() > CORNER_TOLERANCE * max(found.box[2:]))


def _image_sets(files: Sequence[str]) -> dict[str, str]:
    """Returns Pascal VOC's lists of images by their names, from the first of the usual folders that has any."""
    for folder in ("/ImageSets/Main", "/ImageSets", "/ImageSets/Segmentation"):
        if lists := [url for url in files if posixpath.dirname(url).endswith(folder)]:
            return {PurePosixPath(url).stem: url for url in lists}
    return {}


def _image_lists(folder: str) -> dict[str, str]:
    """Returns a folder's text files that list the images of a split, such as train.txt, by their names."""
    texts = {PurePosixPath(url).stem: url for url in storage.list_folder(folder) if suffix_of(url) == ".txt"}
    return {name: url for name, url in texts.items() if split_named(name) and images_among(_lines(url))}


def _label_texts(files: Iterable[str]) -> list[str]:
    """Returns the text files that are not lists of classes."""
    return [url for url in files if suffix_of(url) == ".txt" and posixpath.basename(url) not in CLASS_LISTS]


def _yaml_files_with_classes(folder: str) -> list[str]:
    """Returns the YAML files of a folder that describe a YOLO dataset, whatever they are called."""
    described = []
    for url in sorted(storage.list_folder(folder)):
        if suffix_of(url) in (".yaml", ".yml") and not SIDE_FILES.search(posixpath.basename(url)):
            with suppress(GwmError, UnitError):
                if _description(url).keys() & {"names", "nc"}:
                    described.append(url)
    return described


def _marked(files: Iterable[str], kind: str, *, or_empty: bool = False) -> Iterator[str]:
    """Yields the files that are labels of a format."""
    urls = [url for url in files if suffix_of(url) == SUFFIXES[kind]]
    return compress(urls, in_order(partial(_is_marked, kind=kind, or_empty=or_empty), urls))


def _is_marked(url: str, *, kind: str, or_empty: bool) -> bool:
    text = ascii_start(url)
    if kind == YOLO:
        text = text.replace(",", ".")
    if _has_marks(text, kind) or (or_empty and not text.strip()):
        return True
    if SUFFIXES[kind] != ".json" or (size_bytes := storage.size_bytes(url)) <= START_BYTES:
        return False
    # The keys of JSON may come in any order. A file past the limit is refused if it is chosen.
    return size_bytes > MAX_JSON_LABELS_BYTES or _has_marks(ascii_of(storage.read_bytes(url)), kind)


def _has_marks(text: str, kind: str) -> bool:
    return all(re.search(pattern, text) for pattern in MARKS[kind])


def _description(file: str) -> dict[str, Any]:
    """Reads YOLO's data.yaml, or Darknet's obj.data. Raises UnitError if it is damaged."""
    with errors_of(file, "YOLO"):
        text = text_of(read_within(file, MAX_DATA_YAML_BYTES))
        return parse_obj_data(text) if suffix_of(file) == ".data" else parse_data_yaml(text)


def _files_by_stem(folder: str) -> dict[str, list[str]]:
    found = defaultdict[str, list[str]](list)
    for url in storage.list_folder(folder) if storage.is_folder(folder) else ():
        found[PurePosixPath(url).stem].append(url)
    return found


def _first_of(folder: str, names: Iterable[str]) -> str | None:
    return next(filter(storage.exists, (storage.join(folder, name) for name in names)), None)


def _lines(url: str) -> list[str]:
    with errors_of(url, "text"):
        return [*filter(None, map(str.strip, read_text(url).replace("\\", "/").splitlines()))]


def _swapped(url: str, folders: str, other: str) -> str:
    """Renames the last folder of a URL that matches `folders`."""
    return re.sub(rf"(?i)\A(.*)/(?:{folders})(?=/|$)", rf"\1/{other}", url)
