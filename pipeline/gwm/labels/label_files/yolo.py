"""Parses YOLO's label files, and the files that describe a dataset: data.yaml and Darknet's obj.data."""

import re
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import yaml

from gwm.common.limits import MAX_CORNERS
from gwm.labels.label_files.entries import (
    LabelError,
    check_num_objects,
    damaged_at,
    readable,
    shown,
    too_many,
)

YOLO_LINE = re.compile(r"\d+(?:\.0*)?(?:\s+[-+.\deE]+){4,}+")
"""Matches a line of a YOLO label file: a class, then a box or the vertices of a polygon."""
MIN_WORDS = 5


class YoloLine(NamedTuple):
    """One object of a label file."""

    title: str
    """What messages call the line."""
    class_index: int
    values: np.ndarray
    """A box's centre and size, or a polygon's corners, as fractions. Keypoints, a confidence or a track may follow."""

    @property
    def points(self) -> np.ndarray:
        """The values as pairs [N, 2]. An odd last one is a confidence or a track, and is left out."""
        return self.values[: len(self.values) // 2 * 2].reshape(-1, 2)

    def not_fractions(self, advice: str = "") -> LabelError:
        """Returns the error for a line whose numbers lie far outside the image."""
        return LabelError(f"the numbers of {self.title} are not fractions of the image's sides{advice}")


def is_yolo(text: str) -> bool:
    """Whether all lines of a text are empty or look like YOLO's labels."""
    return all(YOLO_LINE.fullmatch(line.strip()) for line in text.splitlines() if line.strip())


def parse_yolo(text: str) -> list[YoloLine]:
    """Parses a label file. Raises LabelError for a line that is no object."""
    lines = [line.strip() for line in text.splitlines()]
    check_num_objects(len(lines) - lines.count(""))
    return [_parse_line(line, f"line {number}") for number, line in enumerate(lines, 1) if line]


def _parse_line(line: str, title: str) -> YoloLine:
    words = line.split()
    if (num_corners := (len(words) - 1) // 2) > MAX_CORNERS:
        raise LabelError(f"{title} {too_many(num_corners, 'corners', MAX_CORNERS)}")
    if YOLO_LINE.fullmatch(line):
        with suppress(ValueError):  # the pattern also matches words such as 1.2.3
            numbers = np.array(words, np.float64)
            return YoloLine(title, int(numbers[0]), numbers[1:])
    raise LabelError(f"{title} is not a class with a box or a polygon, as {_flaw_of(line)}")


def _flaw_of(line: str) -> str:
    """Returns a clause that says why a line is no object."""
    words = line.split()
    if "," in line:
        return "it has commas"
    if not re.fullmatch(r"\d+(\.0*)?", words[0]):
        return f"it begins with {shown(words[0])} instead of the number of a class"
    for word in words:
        if not re.fullmatch(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?", word):
            return f"it has {shown(word)} instead of a number"
    return f"it has only {len(words)} of at least {MIN_WORDS} numbers"


def parse_obj_data(text: str) -> dict[str, str]:
    """Parses Darknet's obj.data."""
    return {key: readable(value) for key, value in re.findall(r"(?m)^(\w+) *= *(.*\S)", text)}


def parse_data_yaml(text: str) -> dict[str, Any]:
    """Parses a data.yaml, without null and nested values. All values are text, since a class may be called `no`."""
    try:
        content = yaml.load(text, yaml.BaseLoader)  # noqa: S506  it builds only text, lists and mappings
    except yaml.YAMLError as error:
        raise _yaml_error(error, text) from error
    if content is None:
        raise LabelError("it is empty, and needs keys such as train, val and names")
    if content and not isinstance(content, dict):
        raise LabelError(f"it is {shown(content)} instead of keys such as train, val and names")
    fields = {
        key: value for key, value in (content or {}).items() if value not in ("null", "~") and _is_flat(value)
    }
    for name in chain.from_iterable(map(_parts_of, fields.values())):
        readable(name)
    return fields


def _yaml_error(error: yaml.YAMLError, text: str) -> LabelError:
    if mark := getattr(error, "problem_mark", None):
        return damaged_at("YAML", mark.line + 1, mark.column + 1)
    line = text.count("\n", 0, getattr(error, "position", 0)) + 1
    return LabelError(f"line {line} has a character that YAML does not allow")


def _is_flat(value: Any) -> bool:
    return all(isinstance(each, str) for each in _parts_of(value))


def _parts_of(value: Any) -> Any:
    return value.values() if isinstance(value, dict) else [value] if isinstance(value, str) else value
