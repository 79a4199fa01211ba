"""Reads label files as bytes, text or JSON, within their limits. Each function raises LabelError with the cause."""

import json
from collections.abc import Callable
from typing import Any

from gwm.common.limits import MAX_JSON_LABELS_BYTES, MAX_TEXT_LABELS_BYTES, size_in_words
from gwm.common.text import text_of, why_unreadable
from gwm.io import storage
from gwm.labels.label_files.entries import LabelError, damaged_at, shown

START_BYTES = 2**18
"""The start of a file that is read before its size is asked for. Most label files are shorter."""


def read_within(url: str, max_bytes: int) -> bytes:
    """Returns the content of a file that has at most this size."""
    start = storage.read_bytes(url, 0, START_BYTES)
    if len(start) < START_BYTES:
        return start
    if storage.size_bytes(url) > max_bytes:
        raise LabelError(f"it is larger than the {size_in_words(max_bytes)} that such a file may have")
    return storage.read_bytes(url)


def read_text(url: str, max_bytes: int = MAX_TEXT_LABELS_BYTES) -> str:
    """Returns the text of a file that has at most this size, and all of which must be readable."""
    text = text_of(read_within(url, max_bytes))
    if reason := why_unreadable(text):
        raise LabelError(reason)
    return text


def read_json(url: str, object_hook: Callable[[dict[str, Any]], Any] | None = None) -> Any:
    """Parses a JSON file. `object_hook` is that of `json.loads`. Texts in it are not yet known to be `readable`."""
    try:
        return json.loads(text_of(read_within(url, MAX_JSON_LABELS_BYTES)), object_hook=object_hook)
    except json.JSONDecodeError as error:
        start = error.doc[:START_BYTES].strip()
        if not start:
            raise LabelError("it is empty") from error
        if not start.startswith(("{", "[")):
            raise LabelError(f"it is not JSON, but begins with {shown(start)}") from error
        raise damaged_at("JSON", error.lineno, error.colno) from error


def ascii_start(url: str) -> str:
    """Returns `ascii_of` the start of a file."""
    return ascii_of(storage.read_bytes(url, 0, START_BYTES))


def ascii_of(content: bytes) -> str:
    """Returns a file's ASCII characters, which tell its format, so that one in a wrong encoding is not overlooked."""
    return content.decode("ascii", "ignore").replace("\0", "")
