"""Turns the bytes of users' text files into text: UTF-8, UTF-16, UTF-32 or Windows-1252, with any line ending."""

import codecs
import io
import json
import re
from typing import IO, Any, TextIO, cast

UNREADABLE = "\udc00"
"""Stands in the text for bytes that may mean several things. It is half a character, which no valid text has."""
NOT_TEXT = "is neither Unicode nor Western European text; save the file as UTF-8"
"""The end of a sentence about a line or a cell that has UNREADABLE."""
WESTERN = re.compile(rb"(?<![\x80-\xff])[^\0-\x7f\x81-\x83\x8d\x8f\x90\x9d]{1,3}(?![\x80-\xff])")
"""Matches up to three accents or signs of Windows-1252 among ASCII characters. Longer runs, and the bytes that are left
out, come from other code pages, as of Cyrillic, Japanese or DOS, which cannot be told apart."""


def open_text(file: IO[bytes]) -> TextIO:
    """Reads an open file as text, without its byte order mark, and with every line ending as a newline."""
    buffered = io.BufferedReader(cast("Any", file))
    return io.TextIOWrapper(buffered, json.detect_encoding(buffered.peek(4)), errors=__name__)


def text_of(content: bytes) -> str:
    """Returns the text of a whole file, as `open_text` reads it."""
    return open_text(io.BytesIO(content)).read()


def why_unreadable(text: str) -> str | None:
    """Returns a clause that names the first line with UNREADABLE or a zero byte; None if the text has neither."""
    places = [place for place in (text.find(UNREADABLE), text.find("\0")) if place >= 0]
    if not places:
        return None
    line = text.count("\n", 0, min(places)) + 1
    return f"line {line} {NOT_TEXT}"


def _as_windows_1252(error: UnicodeError) -> tuple[str, int]:
    """Reads bytes that are not UTF-8 as Excel writes them. Returns their text, and where the decoder goes on."""
    error = cast("UnicodeDecodeError", error)
    if error.encoding == "utf-8" and (run := WESTERN.match(error.object, error.start)):
        return run[0].decode("cp1252"), run.end()
    return UNREADABLE, error.end


codecs.register_error(__name__, _as_windows_1252)
