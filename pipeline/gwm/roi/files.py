"""Reads regions of interest from polygons as text, mask images, LabelMe and COCO files, and folders of these."""

import difflib
import posixpath
import re
from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import islice

import numpy as np

from gwm.common.console import printable, say_once
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.common.limits import MAX_CORNERS
from gwm.config import DecodeLimits
from gwm.formats.rle import decode_mask, encode_mask
from gwm.inputs.kinds import IMAGE_SUFFIXES, KINDS, SIDE_FILES, stem_of, suffix_of
from gwm.inputs.legacy_names import escaped
from gwm.inputs.repeats import without_row
from gwm.inputs.sandbox import sandboxed
from gwm.io import storage
from gwm.labels.annotations import ExampleMask, read_annotations, read_by_label
from gwm.labels.label_files import entries
from gwm.labels.label_files.reading import read_text
from gwm.media.images import read_original
from gwm.roi.shapes import LABELME, Roi

EVERY_INPUT = ""
SUFFIXES = IMAGE_SUFFIXES | {".json", ".txt"}
POLYGONS = re.compile(r"[-\d.,;:x%\s]+")
NUMBER = re.compile(r"-?(\d{1,5}(\.\d*)?|\.\d+)%?")
DRAWN_ON = re.compile(r"\s*([1-9]\d{0,4}) ?x ?([1-9]\d{0,4}) ?:")
LARGEST_FRACTION = 1.1
"""Coordinates up to this value are read as normalised, because tools let vertices lie slightly outside the image."""
MOST_GREY = 0.2
"""A mask image gets a warning if a larger share of its non-black pixels is grey. Soft edges and JPEG cause less."""
WORD = re.compile(r"\d+|[^\W\d_]+")
LABEL_WORDS = frozenset(("mask", "roi", "ignore", "region", "regions", "zone", "zones"))
"""The words that people add to a video's name when they name the file of its region."""
LEAST_LIKENESS = 0.8
"""Words that are at least so alike differ by a slip, as `entrence` does. `east` and `west` have 0.75."""


def errors_of(option: str, spec: str) -> AbstractContextManager[None]:
    """Returns a context that turns a failure to read a region file into a GwmError that names the option."""
    return as_gwm_error(UnitError, f"{option}={spec}")


def files_of(spec: str) -> dict[str, str]:
    """Returns region files by path without suffix, a single file under EVERY_INPUT, or {} for inline polygons."""
    if POLYGONS.fullmatch(spec) and len(re.findall(r"[\d.]+", spec)) > 2 and re.search(r"[,\s]", spec):
        return {}
    if not storage.exists(spec):
        raise UnitError(
            "there is no such file or folder, and it is not a polygon such as 10,20,300,20,300,200"
        )
    if not storage.is_folder(root := storage.absolute(spec)):
        return {EVERY_INPUT: root}
    paths = (storage.relative(url, root) for url in storage.list_files(root) if suffix_of(url) in SUFFIXES)
    files: dict[str, str] = {}
    # LabelMe saves its outlines beside the picture, so they come last.
    for path in sorted((p for p in paths if not SIDE_FILES.search(p)), key=lambda p: suffix_of(p) == ".json"):
        key, url = escaped(posixpath.splitext(path)[0]), storage.join(root, path)
        if key in files and (suffix_of(url) != ".json" or suffix_of(files[key]) == ".txt"):
            say_once(
                f"gwm: {printable(files[key])} is not used, because {printable(path)} has the same name."
            )
        files[key] = url
    if not files:
        raise UnitError("it has no mask image and no file of polygons")
    return files


def keys_of(name: str) -> Iterator[str]:
    """Yields candidate names of an input's region file: tails of its path, longest first, then of its parent paths."""
    parts = without_row(name).split("/")
    for stop in range(len(parts), 0, -1):
        for path in ("/".join(parts[start:stop]) for start in range(stop)):
            yield from filter(None, (path, posixpath.splitext(path)[0]))


def key_for(name: str, keys: Container[str]) -> str:
    """Returns the most specific region file name in `keys` that matches an input's path, else EVERY_INPUT.

    Among numeric keys the outermost wins, since in CAMERA/YEAR/MONTH/DAY a day may have another camera's number.
    """
    fitting = [key for key in keys_of(name) if key in keys]
    if fitting and fitting[0].isdecimal():
        return [key for key in fitting if key.isdecimal()][-1]
    return next(iter(fitting), EVERY_INPUT)


def refuse_mistyped(option: str, unused: Collection[str], without_file: Iterable[str]) -> None:
    """Raises GwmError if the name of a file that matches no input resembles that of an input without a file.

    Any other unused file may be that of a camera without footage.
    """
    unused_words = {key: _words_of(key) for key in sorted(unused)}
    for name in without_file if unused else ():
        parts = _words_of(name)
        for key, key_parts in unused_words.items():
            paths = (parts[:stop] for stop in range(1, len(parts) + 1))
            if any(all(map(_begins_like, reversed(path), reversed(key_parts))) for path in paths):
                raise GwmError(
                    printable(
                        f"{option} has a file for {key}, but no input has that name, and {name} has no file: name "
                        "the file like its video or folder, or move it away."
                    )
                )


def _words_of(path: str) -> list[list[str]]:
    """Returns the words and numbers of each part of a path, without case, separators, leading zeros and LABEL_WORDS."""
    parts = (stem_of(part) if suffix_of(part) in KINDS else part for part in path.casefold().split("/"))
    return [[word.lstrip("0") for word in WORD.findall(part) if word not in LABEL_WORDS] for part in parts]


def _begins_like(name: Sequence[str], key: Sequence[str]) -> bool:
    """Whether the words of an input's name begin with those of a file's, apart from slips."""
    if not key:
        return False
    return "".join(name) == "".join(key) or (len(key) <= len(name) and all(map(_is_slip, name, key)))


def _is_slip(word: str, other: str) -> bool:
    """Whether two words are equal, or one is the other abbreviated or mistyped. Numbers and letters must be equal."""
    shorter, longer = sorted((word, other), key=len)
    if len(shorter) < 3 or shorter.isdecimal():
        return word == other
    is_alike = difflib.SequenceMatcher(None, word, other).ratio() >= LEAST_LIKENESS
    return is_alike or longer.startswith(shorter) or sorted(word) == sorted(other)


def say_rivals(option: str, names: Iterable[str], keys: Container[str]) -> None:
    """Warns once if two region files match one input, or if a numeric name matches paths at different depths."""
    by_depth = defaultdict[str, dict[int, str]](dict)
    for name in names:
        key = key_for(name, keys)
        # A file for `yard/night` is meant to replace that for `yard`.
        if rivals := [
            each
            for each in keys_of(name)
            if each in keys and f"/{each}/" not in f"/{key}/" and each != stem_of(key)
        ]:
            say_once(
                f"gwm: {option} has two files that fit {printable(name)}: the file for {printable(key)} is used, and "
                f"not the file for {printable(rivals[0])}. To decide, name a file with the input's whole path."
            )
            return
        if key.isdecimal():
            depth = next(at for at, part in enumerate(name.split("/")) if key in (part, stem_of(part)))
            by_depth[key].setdefault(depth, name)
    for key, own in by_depth.items():
        if len(own) > 1:
            first, second, *_ = map(printable, own.values())
            say_once(
                f"gwm: the file of {option} for {key} is used for both {first} and {second}: check that both are meant."
            )
            return


def say_other_camera(option: str, url: str, names: Sequence[str]) -> None:
    """Warns if a single region file applies to all videos but is named after only some of them."""
    others = [name for name in names if stem_of(url) not in keys_of(name)]
    if 0 < len(others) < len(names):
        say_once(
            f"gwm: {option} is named like {printable(stem_of(url))}, but is used for {printable(others[0])} too. To "
            "give each video its own region, name a folder with one file for each video."
        )


def read_regions(url: str, limits: DecodeLimits, *, by_label: bool = False) -> dict[str, Roi]:
    """Returns a file's region under the file's stem, or its regions by label. Raises UnitError if it has none."""
    if suffix_of(url) == ".json":
        return sandboxed(limits, _of_outlines, url, by_label)
    if suffix_of(url) == ".txt":
        with entries.errors_of(url, "text"):
            text = read_text(url)
        return {stem_of(url): parse_polygons(text, posixpath.basename(url))}
    region, is_grey = sandboxed(limits, _of_image, url)
    if is_grey:
        say_once(f"gwm: {printable(url)} is not black and white: only its bright parts are the region.")
    return {stem_of(url): region}


def _of_outlines(url: str, by_label: bool) -> dict[str, Roi]:
    labelled = read_by_label(url) if by_label else {"": read_annotations(url)}
    if not labelled:
        raise UnitError(f"{url} has no outline")
    return {
        label or stem_of(url): _outlined(masks, f"{label} in {url}" if label else url)
        for label, masks in labelled.items()
    }


def _outlined(masks: Sequence[ExampleMask], name: str) -> Roi:
    if len(masks) != 1:
        raise UnitError(f"{name} has outlines of {len(masks)} images, and not of one")
    (mask,) = masks
    pixels = decode_mask(mask.rle, *mask.size_px)
    if not (pixels[2:].any() or pixels[:, 2:].any()):  # fractions would mark the first pixel
        raise UnitError(f"{name} marks nothing: its corners must be in pixels, and within its image")
    region: dict[str, object] = {"size": [*mask.size_px], "counts": mask.rle.decode()}
    if mask.fit == "corner":
        region["units"] = "pixels"
    if mask.is_of_labelme:
        region["tool"] = LABELME
    return region


def _of_image(url: str) -> tuple[Roi, bool]:
    """Returns a mask image's region, and whether it has too much grey for a mask, like a painted-over frame."""
    pixels = np.atleast_3d(read_original(url).pixels)
    is_transparent = pixels.shape[2] == 4 and pixels[..., 3].min() < 128
    levels = pixels[..., 3] if is_transparent else pixels[..., :3].max(2)
    lit, mask, white = (levels > levels.max() * share for share in (0.15, 0.5, 0.85))
    if not mask.any():
        raise UnitError(f"{url} marks nothing: a region is white, or opaque where the rest is transparent")
    is_grey = bool((~white[lit]).mean() > MOST_GREY)
    return {"size": [*mask.shape], "counts": encode_mask(mask).decode()}, is_grey


def parse_polygons(text: str, name: str) -> Roi:
    """Parses polygons separated by newlines or semicolons. Two points make a rectangle. `name` is for errors."""
    size = DRAWN_ON.match(text)
    text = text[size.end() if size else 0 :]
    if len([*islice(re.finditer(r"[^\s,;]+", text), 2 * MAX_CORNERS + 1)]) > 2 * MAX_CORNERS:
        raise UnitError(
            f"{name} has more than the {MAX_CORNERS:,} corners that gwm takes: give a mask image instead"
        )
    in_percent = "%" in text
    lines = text.replace(";", "\n").splitlines()
    polygons = [_polygon(line, name, in_percent=in_percent) for line in lines if line.strip()]
    if not polygons:
        raise UnitError(f"{name} has no polygon")
    are_fractions = [in_percent or max(map(abs, each)) <= LARGEST_FRACTION for each in polygons]
    if all(are_fractions):
        return {"polygons": polygons, "units": "fractions"}
    if any(are_fractions):
        raise UnitError(f"{name} has polygons in pixels and in fractions: give all in one unit")
    return {"polygons": polygons, **({"size": [int(size[2]), int(size[1])]} if size else {})}


def _polygon(line: str, name: str, *, in_percent: bool) -> list[float]:
    words, shown = line.replace(",", " ").split(), f"{name} has {line.strip()[:60]!r}"
    if len(words) < 4 or len(words) % 2 or not all(map(NUMBER.fullmatch, words)):
        raise UnitError(f"{shown}, but a polygon is x and y of each corner, as 10,20,300,20,300,200")
    if in_percent and any(not word.endswith("%") and float(word) for word in words):
        raise UnitError(f"{shown}, but either all numbers are in percent or none")
    numbers = [float(word.rstrip("%")) / (100 if in_percent else 1) for word in words]
    left, top, right, bottom, *others = numbers
    if not others and (right <= left or bottom <= top):
        raise UnitError(
            f"{shown}, but a rectangle is its left, top, right and bottom edge, and not x, y, width and height"
        )
    return numbers if others else [left, top, right, top, right, bottom, left, bottom]
