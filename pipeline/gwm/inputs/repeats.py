"""Names the further rows that a list or a metadata file has for one file, such as its second caption.

Each is an input of its own, so that its key and kept columns get a row. The second of `a.jpg` is called `a~row2.jpg`.
"""

import posixpath
import re
from dataclasses import replace

from gwm.inputs.kinds import Source, is_web
from gwm.io import storage

ROW_MARK = re.compile(r"~row\d+(?=(?:\.[^./]*)?$)")


def as_row(source: Source, number: int) -> Source:
    """Returns an input under the name of its file's row with this number, from 2 on. Its key stays."""
    key = source.name if source.key is None else source.key
    return replace(source, name=row_name(source.name, number), key=key)


def row_name(name: str, number: int) -> str:
    """Returns the name of a file's row with this number, from 2 on."""
    return _marked(name, f"~row{number}")


def is_repeat(source: Source) -> bool:
    """Whether an input stands for a further row of its file, and not for a file that merely has such a name."""
    return ROW_MARK.search(source.name) is not None and ROW_MARK.search(source.url) is None


def renamed(source: Source, file_name: str) -> Source:
    """Returns an input under another name of its file, which keeps the number of a further row."""
    mark = ROW_MARK.findall(source.name)[0] if is_repeat(source) else ""
    return replace(source, name=_marked(without_row(file_name), mark) if mark else file_name)


def without_row(name: str) -> str:
    """Returns the name of the first row's input, for the name of any row's."""
    return ROW_MARK.sub("", name)


def file_behind(url: str) -> str:
    """Returns the file for a URL that was put together from an input's name, which may be that of a further row."""
    plain = without_row(url)
    return plain if plain == url or is_web(url) or not storage.exists(url) else url


def _marked(name: str, mark: str) -> str:
    stem, suffix = posixpath.splitext(name)
    return f"{stem}{mark}{suffix}"
