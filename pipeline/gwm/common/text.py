"""Turns the bytes of users' text files into text: UTF-8, UTF-16 or UTF-32, with any line ending.

Other code pages cannot be told apart, so only their ASCII is read. Whoever uses a cell checks it for UNREADABLE.
"""

import codecs
import io
import json
from typing import IO, Any, TextIO, cast

UNREADABLE = "\ufdd0"
"""Stands for bytes that are not Unicode. Unlike U+FFFD, which captions from the web have, it is no character; and
unlike the surrogates of `surrogateescape`, parsers of XML and YAML pass it on."""
NOT_TEXT = "is not Unicode; save the file as UTF-8"
"""The end of a sentence about a line or a cell that has UNREADABLE."""

codecs.register_error(__name__, lambda error: (UNREADABLE, cast("UnicodeDecodeError", error).end))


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
