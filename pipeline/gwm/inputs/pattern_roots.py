"""Divides a path into the folder to search and the pattern below it.

Names such as `trips [2026]` look like patterns, so this module asks the storage which folders exist. What the pattern
below that folder matches follows from its text alone (`patterns.py`).
"""

import re
from collections.abc import Iterator

from gwm.inputs.kinds import is_web
from gwm.inputs.patterns import expand_braces, has_glob, literal_start
from gwm.io import storage

IN_DEFAULT_OUTPUT = re.compile(r"-(flow|model|detector|masks|objects)/")
"""Matches the path of a file in an output that gwm has named after its input."""


def split_glob(spec: str) -> tuple[str, str]:
    """Returns the folder before the first wildcard or brace, and the pattern below it.

    The name of an existing folder, such as `trips [2026]`, is taken literally, and so belongs to the folder.
    """
    end = len(literal_start(spec))
    while not is_web(spec) and (slash := spec.find("/", end)) >= 0 and is_literal_folder(spec[:slash]):
        end = slash + len(literal_start(spec[slash:]))
    folder, separator, _ = spec[:end].rpartition("/")
    return storage.absolute(folder or separator or "."), spec[len(folder) + len(separator) :]


def is_literal_folder(path: str) -> bool:
    """Whether a path with wildcards or braces names an existing folder, and so is no pattern.

    A folder with nothing but default outputs does not count. That of `cams/*/day.mp4` is `cams/*/day.mp4-masks`, and
    its folder `*` must not change what the pattern means in a rerun.
    """
    if not storage.is_folder(path):
        return False
    folder = storage.absolute(path)
    return not all(IN_DEFAULT_OUTPUT.search(url, len(folder)) for url in storage.list_files(folder))


def folders_and_patterns(spec: str) -> Iterator[tuple[str, str, str]]:
    """Yields each path that the braces of `spec` name, with the folder to search and the pattern to match in it."""
    paths = [spec]
    if has_glob(spec) and not storage.is_folder(spec):
        folder, pattern = split_glob(spec)
        paths = [storage.join(folder, name) for name in expand_braces(pattern)]
    for path in paths:
        if has_glob(path) and not storage.is_folder(path):
            yield path, *split_glob(path)
        else:
            yield path, storage.absolute(path), "**"
