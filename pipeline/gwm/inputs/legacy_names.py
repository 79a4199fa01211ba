r"""Escapes file names that are not UTF-8, which no row can hold, and finds their files again.

Python reads the Latin-1 byte of `grün.jpg` as the lone surrogate U+DCFC, so gwm calls that input `gr\udcfcn.jpg`.
"""

import re

from gwm.common.console import printable
from gwm.inputs.repeats import file_behind
from gwm.io import storage

ESCAPED_BYTE = re.compile(r"\\udc[89a-f][0-9a-f]")
ANY_ESCAPE = re.compile(r"\\(?:[tnr]|x[0-9a-f]{2}|u[0-9a-f]{4}|U00(?:0[0-9a-f]|10)[0-9a-f]{4})")


def escaped(name: str) -> str:
    """Returns a name as rows hold it: unchanged if it is UTF-8, and else with its unprintable characters escaped."""
    try:
        name.encode()
    except UnicodeEncodeError:
        return printable(name, keep="")
    return name


def with_bytes(name: str) -> str:
    """Puts back the bytes that are escaped in a name. Any other name is unchanged."""
    return ESCAPED_BYTE.sub(_character, name)


def input_url(root: str, name: str) -> str:
    """Returns the URL of the input that has this name below a root."""
    url = file_behind(storage.follow(root, name))
    if not ESCAPED_BYTE.search(name) or not storage.is_local(url):  # a bucket's names are UTF-8
        return url
    # Any other backslash may be an escape too, or a part of the name, as in files from a zip of Windows.
    spellings = with_bytes(name), ANY_ESCAPE.sub(_character, name), name
    urls = [file_behind(storage.follow(root, spelling)) for spelling in spellings]
    return next(filter(storage.exists, urls), urls[0])


def _character(escape: re.Match[str]) -> str:
    """Returns the character that `printable` writes as this escape, or the same text if there is none."""
    character = escape[0].encode().decode("unicode_escape")
    return character if printable(character, keep="") == escape[0] and character != "\0" else escape[0]
