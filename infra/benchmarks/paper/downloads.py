"""Copies a download of one of the paper's data sets into the folders that gwm reads.

| data set   | what of it                                   | foreground                          | must be there   |
|------------|----------------------------------------------|-------------------------------------|-----------------|
| davis2016  | the sequences of ImageSets/2016 (or of 480p) | all objects                         | 50, 3455 frames |
| davis2017  | the sequences of ImageSets/2017              | all objects                         | 90              |
| segtrackv2 | all                                          | all objects                         | 14, 1066 frames |
| fbms59     | all; ground truth for some frames            | grey levels, all objects            | 59 = 29 + 30    |
| cub        | the images that the split file marks 2       | above half; centre squares          | 1000 images     |
| duts-te    | all                                          | above half                          | 5019 images     |
| ecssd      | all                                          | above half                          | 1000 images     |
| dut-omron  | all                                          | above half                          | 5168 images     |

The grey levels of fbms59, and that its .ppm files go before .pgm, are those of MotionGrouping's tools/FBMS_clean.py,
to which the paper's code refers. Its tools/SegTrack_clean.py merges the objects of five of the six sequences that
have several, and leaves penguin's six apart; here penguin's are merged too, since one mask is scored.

The 1000 images of cub are the test split that ReDO published (Chen et al., NeurIPS 2019). The paper's code, as that of
Melas-Kyriazi et al., from whom it has its image benchmarks, scores folders of 1000 test images and does not say
which they are; this is the published split of that size.
"""

import argparse
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import PurePosixPath

import cv2
import numpy as np

from gwm.common.console import Progress, say
from gwm.common.errors import DONE, FAILED, INTERRUPTED, PARTIAL, GwmError, UnitError
from gwm.extras.evaluate.layouts import FBMS_TEST, FBMS_TRAINING, LAYOUTS, SEGTRACK
from gwm.inputs.kinds import IMAGE_SUFFIXES
from gwm.io import storage
from gwm.labels.mask_files import read_mask_file
from gwm.media.images import Mask, read_image
from gwm.media.pictures import encode_png
from gwm_model.images import Image

LEVELS = {"marple7": 0.05, "marple2": 0.4}
"""Grey levels above which objects begin, for the sequences of FBMS59 that differ from the others."""
WHITE = 0.99
"""In .ppm files of FBMS59 background is white, and objects are coloured."""
NOT_TRUTH = "PROB"
"""FBMS59 has these letters in the names of files that are no segmentations."""
TEST = "2"
"""The test images' mark in CUB's split file."""
THREADS = 8
PROBLEMS_SHOWN = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Download:
    """The layout of a download. Among alternative folders, the first one with images is used."""

    layout: str
    """The name under which `gwm evaluate` reads it."""
    images: tuple[str, ...]
    """Folders; {sequence} stands for a video's name."""
    truth: tuple[str, ...]
    sequences: tuple[str, ...] = ()
    """Names of the videos; a name with a slash at its end is a folder whose train.txt and val.txt list them."""
    truth_suffixes: tuple[frozenset[str], ...] = (IMAGE_SUFFIXES,)
    """Alternative groups of suffixes; the first one with files is used."""
    level: float | None = None
    """Objects are above this share of white; without it, as `gwm evaluate` reads masks."""
    test_split: tuple[str, ...] = ()
    """The files that number the images and assign each number to a split; images are cut to their centre squares."""
    spare_truth: tuple[tuple[str, int], ...] = ()
    """The sequences and numbers of masks that are published without a frame."""
    num_sequences: int | None = None
    num_images: int | None = None


DOWNLOADS: Mapping[str, Download] = {
    "davis2016": Download(
        layout="davis2016",
        images=("JPEGImages/480p/{sequence}",),
        truth=("Annotations/480p/{sequence}",),
        sequences=("ImageSets/2016/", "ImageSets/480p/"),
        num_sequences=50,
        num_images=3455,
    ),
    "davis2017": Download(
        layout="davis2016",
        images=("JPEGImages/480p/{sequence}",),
        truth=("Annotations/480p/{sequence}",),
        sequences=("ImageSets/2017/",),
        num_sequences=90,
    ),
    "segtrackv2": Download(
        layout="segtrackv2",
        images=("JPEGImages/{sequence}", "PNGImages/{sequence}"),
        truth=("GroundTruth/{sequence}",),
        sequences=tuple(SEGTRACK.split()),
        spare_truth=(("worm", 0),),
        num_images=1066,
    ),
    "fbms59": Download(
        layout="fbms59",
        images=("Trainingset/{sequence}", "Testset/{sequence}"),
        truth=("Trainingset/{sequence}/GroundTruth", "Testset/{sequence}/GroundTruth"),
        sequences=(*FBMS_TRAINING.split(), *FBMS_TEST.split()),
        truth_suffixes=(frozenset({".ppm"}), frozenset({".pgm"})),
        level=0.1,
    ),
    "cub": Download(
        layout="images",
        images=("images",),
        truth=("segmentations",),
        level=0.5,
        test_split=("images.txt", "train_val_test_split.txt"),
        num_images=1000,
    ),
    "duts-te": Download(
        layout="images", images=("DUTS-TE-Image",), truth=("DUTS-TE-Mask",), level=0.5, num_images=5019
    ),
    "ecssd": Download(
        layout="images", images=("images",), truth=("ground_truth_mask",), level=0.5, num_images=1000
    ),
    "dut-omron": Download(
        layout="images",
        images=("DUT-OMRON-image",),
        truth=("pixelwiseGT-new-PNG",),
        level=0.5,
        num_images=5168,
    ),
}


@dataclass(frozen=True, slots=True)
class Item:
    """One image to be written, and its ground truth."""

    name: str
    """SEQUENCE/FRAME of a video's frame, with its number as five digits; otherwise the image's own name."""
    image: str
    truth: tuple[str, ...]
    """A file for each object; none for a frame that is not annotated."""


class Search:
    """Searches a download: `items` can be written, and `problems` has a sentence for each missing thing."""

    def __init__(self, download: Download, source: str) -> None:
        self.download, self.source = download, source
        self.items: list[Item] = []
        self.problems: list[str] = []
        if LAYOUTS[download.layout].is_video:
            names = self._sequences()
            self._check_number("sequences", download.num_sequences, len(names))
            for name in names:
                self._find_video(name)
        else:
            self._find_images()
        self._check_number("images", download.num_images, len(self.items))

    def _check_number(self, what: str, expected: int | None, found: int) -> None:
        if expected not in (None, found):
            self.problems.append(f"There should be {expected} {what} in {self.source}: {found} are there.")

    def _sequences(self) -> Sequence[str]:
        """Names of the videos. A line of a list has the name itself, or `/JPEGImages/480p/NAME/00000.jpg ...`."""
        if not self.download.sequences[0].endswith("/"):
            return self.download.sequences
        folders = [storage.join(self.source, folder) for folder in self.download.sequences]
        folder = next((folder for folder in folders if storage.exists(folder)), None)
        if folder is None:
            raise GwmError(f"There is no {' or '.join(folders)}: it lists the sequences of the data set.")
        lines = [words for name in ("train.txt", "val.txt") for words in _words(storage.join(folder, name))]
        paths = [PurePosixPath(words[0]) for words in lines]
        return list(dict.fromkeys(path.parent.name or path.name for path in paths))

    def _find_video(self, sequence: str) -> None:
        """Matches the frames of a sequence with their ground truth by number."""
        frames_at, truth_at = (
            [storage.join(self.source, folder.format(sequence=sequence)) for folder in folders]
            for folders in (self.download.images, self.download.truth)
        )
        frames = _by_number(
            url
            for url in _first(storage.list_files(folder) for folder in frames_at)
            if PurePosixPath(url).parent.name == sequence and _suffix(url) in IMAGE_SUFFIXES
        )
        masks = [
            url
            for url in _first(map(storage.list_files, truth_at))
            if NOT_TRUTH not in url.rsplit("/", 1)[-1]
        ]
        truth = _by_number(
            _first((url for url in masks if _suffix(url) in kind) for kind in self.download.truth_suffixes)
        )
        if not frames or not truth:
            where = " or ".join(truth_at if frames else frames_at)
            self.problems.append(f"There are no images in {where}.")
            return
        num_objects = max(map(len, truth.values()))
        needed = {number for number in truth if (sequence, number) not in self.download.spare_truth}
        for number in sorted(frames.keys() | needed):
            found = truth.get(number, [])
            if number not in frames:
                self.problems.append(f"{found[0]} is the ground truth of a frame that is not there.")
            elif len(found) < num_objects and (found or LAYOUTS[self.download.layout].dense):
                text = f"{frames[number][0]} has ground truth of {len(found)} objects, other frames of {num_objects}."
                self.problems.append(text)
            else:
                self.items.append(Item(f"{sequence}/{number:05d}", frames[number][0], tuple(found)))

    def _find_images(self) -> None:
        """Matches images, all or those of the test split, with their ground truth by name."""
        images_at, truth_at = (
            storage.join(self.source, folders[0]) for folders in (self.download.images, self.download.truth)
        )
        images, truth = _by_path(images_at), _by_path(truth_at)
        for name in self._test_names() if self.download.test_split else sorted(images.keys() | truth):
            if name in images and name in truth:
                self.items.append(Item(PurePosixPath(name).name, images[name], (truth[name],)))
            else:
                missing = storage.join(truth_at if name in images else images_at, name)
                self.problems.append(f"There is no image {missing}.")

    def _test_names(self) -> list[str]:
        """The paths, without suffixes, of the images that the split file marks as test images."""
        urls = [storage.join(self.source, name) for name in self.download.test_split]
        try:
            paths, splits = ({line[0]: line[1] for line in _words(url)} for url in urls)
            return [_without_suffix(paths[number]) for number, split in splits.items() if split == TEST]
        except (KeyError, IndexError) as error:
            raise GwmError(f"{urls[0]} and {urls[1]} do not number the same images.") from error


def _words(url: str) -> list[list[str]]:
    """The words of each line of a text that is not empty."""
    lines = storage.read_bytes(url).decode(errors="replace").splitlines()
    return [line.split() for line in lines if line.strip()]


def _first(groups: Iterable[Iterable[str]]) -> list[str]:
    """The first of the groups that is not empty."""
    return next(filter(None, map(list, groups)), [])


def _suffix(path: str) -> str:
    return PurePosixPath(path).suffix.lower()


def _without_suffix(path: str) -> str:
    return str(PurePosixPath(path).with_suffix(""))


def _by_number(urls: Iterable[str]) -> dict[int, list[str]]:
    """Files by the last number in their names; others are left out."""
    numbered: dict[int, list[str]] = {}
    for url in urls:
        if digits := re.findall(r"\d+", PurePosixPath(url).stem):
            numbered.setdefault(int(digits[-1]), []).append(url)
    return numbered


def _by_path(folder: str) -> dict[str, str]:
    """Images below a folder by their paths without suffixes."""
    urls = [url for url in storage.list_files(folder) if _suffix(url) in IMAGE_SUFFIXES]
    return {_without_suffix(storage.relative(url, folder)): url for url in urls}


def arrange(name: str, source: str, target: str, *, partly: bool = False) -> bool:
    """Writes the data set `name`, downloaded to `source`, below `target`; returns whether it is complete.

    Everything is looked for before anything is written; every file is written whole; a rerun writes what is missing.
    GwmError: something that is missing (unless `partly`), a file that cannot be read, a target with other images.
    """
    download, source, target = DOWNLOADS[name], storage.absolute(source), storage.absolute(target)
    if source == target:
        raise GwmError("SOURCE and TARGET are the same folder: a download stays as it is.")
    found = Search(download, source)
    problems = found.problems
    if problems and not (partly and found.items):
        more = f" {len(problems) - 1} more things are missing." if len(problems) > 1 else ""
        raise GwmError(f"{problems[0]}{more}{' --partial takes what is there.' if found.items else ''}")
    for problem in problems[:PROBLEMS_SHOWN]:
        say(problem)
    num_written = _write(found.items, download, target)
    annotated = sum(bool(item.truth) for item in found.items)
    say(f"{name}: {len(found.items)} images, {annotated} with ground truth; {num_written} written now.")
    say(f"Score with gwm evaluate dataset={download.layout} data={target}")
    return not problems


def _write(items: Sequence[Item], download: Download, target: str) -> int:
    """Writes the missing items; returns their number."""
    layout = LAYOUTS[download.layout]
    folders = storage.join(target, layout.frames), storage.join(target, layout.annotations)
    targets = {item: _targets(item, download, *folders) for item in items}
    there = {url for folder in folders for url in storage.list_files(folder)}
    if strangers := there.difference(*targets.values()):
        raise GwmError(f"{min(strangers)} does not belong there: choose an empty folder.")
    missing = {item: urls for item, urls in targets.items() if not there.issuperset(urls)}
    with (
        Progress("download", unit="images", total=len(missing)) as progress,
        ThreadPoolExecutor(THREADS) as threads,
    ):
        try:
            for _ in threads.map(partial(_write_item, download=download), missing, missing.values()):
                progress.advance()
        except BaseException:
            threads.shutdown(cancel_futures=True)
            raise
    return len(missing)


def _targets(item: Item, download: Download, frames: str, annotations: str) -> tuple[str, ...]:
    """The target of an item's image, and that of its mask if it has one."""
    image = storage.join(frames, item.name + (".png" if download.test_split else _suffix(item.image)))
    return (image, storage.join(annotations, f"{item.name}.png")) if item.truth else (image,)


def _write_item(item: Item, targets: tuple[str, ...], download: Download) -> None:
    try:
        encoded = storage.read_bytes(item.image)
        size = read_image(item.image).shape[:2]
        masks = [read_object(url, item.name.partition("/")[0], download.level) for url in item.truth]
        if download.test_split:
            encoded = encode_png(centre_square(read_image(item.image)))
    except UnitError as error:
        raise GwmError(f"{error}.") from error
    if any(mask.shape != size for mask in masks):
        raise GwmError(f"{item.image} and its ground truth {item.truth[0]} differ in size.")
    storage.write_bytes(targets[0], encoded)
    if masks:
        pixels = np.any(masks, axis=0).astype(np.uint8) * np.uint8(255)
        storage.write_bytes(targets[1], encode_png(centre_square(pixels) if download.test_split else pixels))


def read_object(url: str, sequence: str, level: float | None) -> Mask:
    """The mask [H, W] of an object, or of all."""
    if level is None:
        return read_mask_file(url).mask
    # From colours, and not by a decoder's own conversion to grey: the published levels were read so.
    grey = np.asarray(cv2.cvtColor(read_image(url), cv2.COLOR_RGB2GRAY), np.uint8)
    is_white = _suffix(url) == ".ppm" and grey / 255 > WHITE
    return np.asarray((grey / 255 > LEVELS.get(sequence, level)) & ~np.asarray(is_white))


def centre_square(image: Image) -> Image:
    """The largest square in the middle of an image [H, W, ...], placed as torchvision's CenterCrop places it."""
    side = min(image.shape[:2])
    top, left = (round((length - side) / 2) for length in image.shape[:2])
    return image[top : top + side, left : left + side]


def main(arguments: Sequence[str] | None = None) -> int:
    """Exit code 0: the whole data set; 1: an error; 2: a part with --partial, or wrong words; 130: interrupted."""
    parser = argparse.ArgumentParser(
        prog="benchmark-data", description="A downloaded data set -> the folders that gwm reads."
    )
    parser.add_argument("name", metavar="NAME", choices=DOWNLOADS, help=", ".join(DOWNLOADS))
    parser.add_argument("source", metavar="SOURCE", help="folder or URL of the unpacked download")
    parser.add_argument("target", metavar="TARGET", help="folder or URL to write to")
    parser.add_argument(
        "--partial", action="store_true", help="take what is there; exit code 2 if it is not all"
    )
    words = parser.parse_args(arguments)
    try:
        whole = arrange(words.name, words.source, words.target, partly=words.partial)
    except GwmError as error:
        say(f"benchmark-data: {error}")
        return FAILED
    except KeyboardInterrupt:
        say("benchmark-data: interrupted. Rerun the same command to resume.")
        return INTERRUPTED
    return DONE if whole else PARTIAL


if __name__ == "__main__":
    sys.exit(main())
