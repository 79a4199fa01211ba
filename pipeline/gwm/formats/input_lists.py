"""Stores a Python list of inputs as a list file in the output, where reruns, exports and Ray's workers find it."""

import hashlib
import json
import posixpath
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError
from gwm.formats import ownership
from gwm.formats.dataset import kind_of
from gwm.formats.ownership import receipts
from gwm.inputs.kinds import ARCHIVE_SUFFIXES, KINDS, is_web, suffix_of
from gwm.inputs.search import searched_by
from gwm.io import storage

LISTS_FOLDER = f"{receipts.FOLDER}/lists"
"""The folder of an output that holds these lists, each under a hash of its content."""


@contextmanager
def stored_list(files: Sequence[object], output: str) -> Iterator[str]:
    """Writes a list of paths or URLs into an output, and yields the list's URL. Raises GwmError for a wrong entry.

    If the job is refused before it has begun the output, the list is deleted again.
    """
    if not files:
        raise GwmError("The list of inputs is empty.")
    urls = sorted({_url_of(file) for file in files})
    content = "".join(json.dumps({"url": url}) + "\n" for url in urls).encode()
    name = f"{hashlib.sha256(content).hexdigest()[:32]}.jsonl"
    output = storage.absolute(output)
    url, is_new = storage.join(output, LISTS_FOLDER, name), not storage.exists(output)
    ownership.write_bytes(url, content, ownership.never)
    try:
        yield url
    except GwmError:
        if kind_of(output) is None:
            ownership.delete(url, ownership.proven)
            top = posixpath.dirname(output) if is_new else output
            ownership.delete_empty_folders(top, [storage.relative(posixpath.dirname(url), top)])
        raise


def is_stored_list(url: str) -> bool:
    """Whether a list file is one of these. Unlike a user's file, it never changes: other inputs make another list."""
    return posixpath.dirname(url).endswith(f"/{LISTS_FOLDER}")


def _url_of(file: object) -> str:
    """Returns the absolute path or the URL of an entry. Raises GwmError unless it may be stored as that of a file."""
    if not isinstance(file, str) or not file:
        raise GwmError(
            "Each entry in a list of inputs must be a path or a URL; gwm.load segments images in memory."
        )
    if without_secrets(file) != file:
        raise GwmError(
            f"A list of inputs is stored in the output, which must not hold the password or query of "
            f"{without_secrets(file)}: put such addresses into a list file of your own, and name that."
        )
    if is_web(file):
        return file
    if suffix_of(file) not in KINDS.keys() | ARCHIVE_SUFFIXES and searched_by(file):
        raise GwmError(
            f"A list of inputs holds files, and {file} is a folder or a pattern: give it in a call of its own, which "
            "may have the same output."
        )
    return storage.absolute(file)
