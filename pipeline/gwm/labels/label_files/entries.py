"""Reads the text and the fields of label files, and says in plain words which entry is wrong, and why."""

import json
import math
import unicodedata
from array import array
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

from gwm.common.console import printable
from gwm.common.errors import UnitError
from gwm.common.limits import MAX_COORDINATE_PX, MAX_CORNERS, MAX_OBJECTS_PER_IMAGE
from gwm.common.text import NOT_TEXT, UNREADABLE
from gwm.media.images import Size

EntryType = TypeVar("EntryType", bound="Entry")

MAX_CHARACTERS_SHOWN = 30
WHOLE_FILE = "it"
"""The title of a file's outermost entry, in a sentence that has named the file already."""


class LabelError(UnitError):
    """A label file is wrong. The message is a clause that names the entry and the cause."""


@contextmanager
def errors_of(url: str, formats: str = "COCO, LabelMe or YOLO") -> Iterator[None]:
    """Turns the errors of parsing a damaged file into a UnitError that names the file."""
    refusal = f"{url} is not a readable {formats} file"
    try:
        yield
    except LabelError as error:
        raise UnitError(printable(f"{refusal}: {error}")) from error
    except RecursionError as error:
        raise UnitError(printable(f"{refusal}: its entries are nested too deeply")) from error
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError) as error:
        raise UnitError(printable(f"{refusal}: it has a value that does not fit the format")) from error


class Entry:
    """A part of a label file that has named fields, such as an annotation.

    A field is checked when it is read, so a flaw in one that a command does not need is no reason to refuse the file.
    """

    def __init__(self, fields: Any, title: str = WHOLE_FILE) -> None:
        """Messages call the entry by its `title`. Raises LabelError if `fields` is a plain value or a list."""
        self.title = title
        if not isinstance(fields, dict):
            raise self.error(f"is {shown(fields)} instead of a group of fields")
        self.fields: Mapping[str, Any] = fields

    def error(self, cause: str) -> LabelError:
        """Returns the error for a cause that continues the entry's title, such as `lacks 'bbox'`."""
        return LabelError(f"{self.title} {cause}")

    def wrong_value(self, key: str, value: object, expected: str) -> LabelError:
        """Returns the error for a value in a field that needs something else."""
        return self.error(f"has {shown(value)} in '{key}' instead of {expected}")

    def required(self, key: str) -> Any:
        """Returns a field that must be there."""
        if key not in self.fields:
            raise self.error(f"lacks '{key}'")
        return self.fields[key]

    def required_id(self, key: str) -> Hashable:
        """Returns a field that must be there, and must be a plain value."""
        value = self.required(key)
        if not isinstance(value, Hashable):
            raise self.wrong_value(key, value, "an ID")
        return value

    def required_list(self, key: str, expected: str) -> list[Any]:
        """Returns a field that must be a list. `expected` describes that list."""
        values = self.required(key)
        if not isinstance(values, list):
            raise self.wrong_value(key, values, expected)
        return values

    def entries(self, key: str, noun: str, kind: type[EntryType]) -> list[EntryType]:
        """Returns the entries that a field lists. Their titles are the noun, their place from 1, and their ID."""
        entries = []
        for place, fields in enumerate(self.required_list(key, "a list"), 1):
            has_id = isinstance(fields, dict) and isinstance(fields.get("id"), int | str)
            title = f"{noun} {place} (id {shown(fields['id'])})" if has_id else f"{noun} {place}"
            entries.append(kind(fields, title))
        return entries

    def number(self, key: str, value: Any) -> float:
        """Returns a value of a field as a number. Some tools write numbers as text."""
        try:
            return float(value)
        except (TypeError, ValueError, OverflowError):
            raise self.wrong_value(key, value, "a number") from None

    def coordinates(self, key: str, values: Sequence[Any]) -> list[float]:
        """Returns values of a field as positions in an image."""
        if len(values) > 2 * MAX_CORNERS:
            raise self.error(too_many(len(values) // 2, "corners", MAX_CORNERS))
        numbers = [self.number(key, value) for value in values]
        for number in numbers:
            if not abs(number) < MAX_COORDINATE_PX:
                raise LabelError(
                    f"in {self.title}, a corner is at {number:g}, which is not a position in an image of up to "
                    f"{MAX_COORDINATE_PX:,} pixels a side"
                )
        return numbers

    def polygon(self, key: str, values: Sequence[Any]) -> Sequence[float]:
        """Returns the `coordinates` of a polygon as an array, which takes a quarter of a list's memory."""
        # The norm exceeds every value, and is quick to compute.
        if (
            isinstance(values, array)
            and len(values) <= MAX_CORNERS
            and math.hypot(*values) < MAX_COORDINATE_PX
        ):
            return values
        return array("d", self.coordinates(key, values))

    def degrees(self, key: str, value: Any) -> float:
        """Returns a value of a field as an angle, which is 0 if the value is empty."""
        degrees = self.number(key, value or 0)
        if not math.isfinite(degrees):
            raise self.wrong_value(key, value, "an angle")
        return degrees

    def side_px(self, key: str, value: Any) -> int:
        """Returns a value of a field as an image's height or width, which is 0 if the value is empty."""
        side_px = self.number(key, value or 0)
        if not abs(side_px) < MAX_COORDINATE_PX:
            raise self.wrong_value(key, value, f"the side of an image, up to {MAX_COORDINATE_PX:,} pixels")
        return int(side_px)

    def stated_size(self, height_key: str, width_key: str) -> Size | None:
        """Returns the height and width in two fields; None unless both are stated."""
        height_px = self.side_px(height_key, self.fields.get(height_key))
        width_px = self.side_px(width_key, self.fields.get(width_key))
        return (height_px, width_px) if min(height_px, width_px) > 0 else None


def shown(value: object) -> str:
    """Returns a value of a label file as a message shows it: as in JSON, and short."""
    if isinstance(value, list):
        return "a list"
    if isinstance(value, dict):
        return "a group of fields"
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= MAX_CHARACTERS_SHOWN else f"{text[:MAX_CHARACTERS_SHOWN]}…"


def too_many(count: int, things: str, limit: int) -> str:
    """Returns the cause for an entry that is past a limit, such as `has 9 corners, and gwm takes up to 8`."""
    return f"has {count:,} {things}, and gwm takes up to {limit:,}"


def check_num_objects(count: int, owner: str = WHOLE_FILE) -> None:
    """Raises LabelError if an image, which messages call `owner`, has more objects than can be scored."""
    if count > MAX_OBJECTS_PER_IMAGE:
        raise LabelError(f"{owner} {too_many(count, 'objects', MAX_OBJECTS_PER_IMAGE)} in one image")


def damaged_at(language: str, line: int, column: int) -> LabelError:
    """Returns the error for a text that is not valid JSON, XML or YAML. Lines and columns count from 1."""
    return LabelError(f"its {language} is damaged or cut off in line {line}, column {column}")


def readable(name: str) -> str:
    """Returns a name from a label file. Raises LabelError if it was saved in another code page than Unicode."""
    if UNREADABLE in name:
        raise LabelError(f"the name {shown(name.replace(UNREADABLE, '?'))} {NOT_TEXT}")
    return name


def label_name(value: object) -> str:
    """Returns a name as `readable` text, in one Unicode form and without spaces around it."""
    return "" if value is None else unicodedata.normalize("NFC", readable(str(value).strip()))


def as_key(value: object) -> Hashable:
    """Returns an ID or a label in a form that a dictionary takes as a key."""
    return value if isinstance(value, Hashable) else str(value)


def is_set(flag: object) -> bool:
    """Whether a flag is on, be it written as a number, as a boolean or as text."""
    return str(flag).strip().lower() in ("1", "1.0", "true")
