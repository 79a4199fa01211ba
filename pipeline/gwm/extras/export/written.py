"""Writes the files of an export into a folder, and removes those of earlier exports, but never a user's.

A hidden list in the folder has the MD5 of each file that gwm wrote. A file is gwm's only while it still has that
content. Files are noted in parts of the list before they are written, so a killed export leaves none that is unknown.
"""

import hashlib
import json
import posixpath
import threading
import uuid
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import BinaryIO

from gwm.common.console import counted, say
from gwm.common.errors import GwmError, UnitError
from gwm.formats import ownership
from gwm.formats.names import SOURCE, file_url, with_text
from gwm.formats.ownership import recorded
from gwm.formats.record import Naming
from gwm.inputs.files import present
from gwm.inputs.kinds import SIDE_FILES
from gwm.io import storage
from gwm.io.listing import File, in_order

LIST = ".gwm_export"
"""The name of the list, and the start of its parts' names."""
READ = ("images", "frames", "videos", "low_quality", "low_object_score")
"""The counts of what an export could read."""
FILES_AT_ONCE, BYTES_AT_ONCE = 256, 2**25
"""So many files wait in memory for one part of the list, as an object in a bucket cannot be appended to."""


class _NotWrittenError(Exception):
    """Discards a file that was being written."""


class ExportFolder:
    """The folder of an export, up to its `finish`. Several threads may write; names are relative to the folder."""

    def __init__(self, url: str) -> None:
        self._url, self._lock = storage.absolute(url), threading.Lock()
        ownership.check_replaceable(storage.join(self._url, LIST))
        self._found = self._listing()
        self._parts = [self._found.pop(name).url for name in [*self._found] if _is_list(name)]
        self._before = _read_lists(self._parts)
        self._was_interrupted = any(not part.endswith(LIST) for part in self._parts)
        self._names: set[str] = set()
        """Of all files of this export, also those that it could not write."""
        self._listed: dict[str, str] = {}
        self._waiting: dict[str, bytes] = {}
        self._waiting_bytes = 0
        self._edited: list[str] = []
        """Files that the user has edited, and for which this export has nothing new."""
        self._in_the_way: list[str] = []

    def write(self, name: str, content: bytes) -> None:
        """Writes a file, at the latest when the export finishes. Raises GwmError if it has one of this name."""
        self._claim(name)
        self._write(name, content)

    def write_png(self, source: str, png: bytes, naming: Naming) -> None:
        """Writes a PNG that is named after an image, as in `gwm segment`."""
        name = name_for(source, ".png", naming)
        if naming != "stem":
            self.write(name, png)
            return
        try:
            self._claim(name)
        except GwmError:
            self._claim(name := name_for(source, ".png", naming, is_alone=False))
        self._write(name, with_text(png, SOURCE, source))

    @contextmanager
    def open(self, name: str) -> Iterator[BinaryIO]:
        """Opens a file that may be too large for memory. It appears on success, and never after an error."""
        if storage.is_local(self._url) and all(part.endswith(LIST) for part in self._parts):
            self._note({})  # after a kill, the next export then removes the temporary file
        # `_takes` decides before the file gets its name.
        with (
            suppress(_NotWrittenError),
            ownership.open_write(storage.join(self._url, name), recorded) as file,
        ):
            yield file
            file.flush()
            self._claim(name)
            if not self._takes(name, md5 := md5_of(file.name)):
                raise _NotWrittenError
            self._note({name: md5})

    def finish(self, counts: Counter[str]) -> Counter[str]:
        """Removes what only earlier exports wrote. Names the files that stay, and returns `counts` with them added."""
        if self._before and counts["errors"] and not any(counts[each] for each in READ):
            raise GwmError(
                f"Nothing could be exported, so the earlier export in {self._url} stays: if the inputs have moved, "
                "give their path with images=."
            )
        self._flush(self._waiting)
        left = self._found.keys() - self._names
        others = sorted(name for name in left - self._remove(left) if not SIDE_FILES.search(name))
        whole = storage.join(self._url, LIST)
        ownership.write_bytes(whole, _encoded(self._listed))
        ownership.delete_all(part for part in self._parts if part != whole)
        sentences = {
            "could not be written, because files of yours or of an earlier version's export already have their "
            "names: delete these and export again, or export into a new folder": self._in_the_way,
            "stayed as you have edited them after an earlier export: delete them to get gwm's again": self._edited,
            "remain beside this export, because they are yours, edited or of an earlier version's export: delete "
            "those that you do not want, or export into a new folder": others,
        }
        for sentence, names in sentences.items():
            if names:
                say(f"gwm: in {self._url}, {counted(len(names), 'file')}, such as {min(names)}, {sentence}.")
        kept = Counter(unwritten_files=len(self._in_the_way), other_files=len(others) + len(self._edited))
        counts.update(+kept)
        return counts

    def _claim(self, name: str) -> None:
        with self._lock:
            if name in self._names:
                raise GwmError(
                    f"Two inputs would both be exported as {name}: rename one of them, and rerun the gwm segment "
                    "command with prune=true."
                )
            self._names.add(name)

    def _write(self, name: str, content: bytes) -> None:
        with self._lock:
            self._waiting[name] = content
            self._waiting_bytes += len(content)
            if len(self._waiting) < FILES_AT_ONCE and self._waiting_bytes < BYTES_AT_ONCE:
                return
            files, self._waiting, self._waiting_bytes = self._waiting, {}, 0
        self._flush(files)

    def _flush(self, files: Mapping[str, bytes]) -> None:
        sums = {name: hashlib.md5(each, usedforsecurity=False).hexdigest() for name, each in files.items()}
        is_taken = in_order(lambda name: self._takes(name, sums[name]), sums)
        if new := {name: sums[name] for name, takes in zip(sums, is_taken, strict=True) if takes}:
            self._note(new)
            for _ in in_order(
                lambda name: ownership.write_bytes(storage.join(self._url, name), files[name], recorded), new
            ):
                pass

    def _takes(self, name: str, md5: str) -> bool:
        """Whether a file has to be written, and may be.

        An equal file that is not listed does not become gwm's: it may be the user's original image.
        """
        before = self._before.get(name, ())
        found = self._md5_now(name, {md5, *before})
        if found is None or found in before:
            self._listed[name] = md5
            return found != md5
        if md5 in before:
            self._listed[name] = md5
            self._edited.append(name)
        elif found != md5:
            self._in_the_way.append(name)
        return False

    def _md5_now(self, name: str, expected: Iterable[str]) -> str | None:
        """The MD5 of a file that was there before this export, or None. Most buckets list it."""
        if (file := self._found.get(name)) is None:
            return None
        with suppress(UnitError), present(file.url):
            return file.version if file.version in expected else md5_of(file.url)
        return "unreadable"

    def _note(self, sums: Mapping[str, str]) -> None:
        self._parts.append(part := storage.join(self._url, f"{LIST}.{uuid.uuid4().hex}"))
        ownership.write_bytes(part, _encoded(sums))

    def _remove(self, names: Iterable[str]) -> set[str]:
        """Deletes those of these files that are gwm's, and the folders that are empty then; returns their names."""
        listed = [name for name in names if name in self._before]
        now = self._listing() if listed else {}  # on some disks, writing a.png has replaced A.png
        listed = [name for name in listed if now.get(name) == self._found[name]]
        sums = in_order(lambda name: self._md5_now(name, self._before[name]), listed)
        own = {name for name, md5 in zip(listed, sums, strict=True) if md5 in self._before[name]}
        ownership.delete_all((self._found[name].url for name in own), recorded)
        if storage.is_local(self._url):
            self._tidy()
        return own

    def _tidy(self) -> None:
        if self._was_interrupted:
            used = {posixpath.dirname(name) for name in (*self._before, *self._names, LIST)}
            for url in [*storage.list_temporary_files(self._url, older_than_s=-1)]:
                if posixpath.dirname(storage.relative(url, self._url)) in used:
                    ownership.delete(url)
        gone = self._before.keys() - self._names
        ownership.delete_empty_folders(self._url, map(posixpath.dirname, gone))

    def _listing(self) -> dict[str, File]:
        start = len(self._url.rstrip("/")) + 1
        return {file.url[start:]: file for file in storage.list_details(self._url)}


def name_for(source: str, suffix: str, naming: Naming = "full", *, is_alone: bool = True) -> str:
    """The name of an image's file in an export."""
    return file_url(source, "", suffix, naming, is_alone=is_alone).removeprefix("/")


def _is_list(name: str) -> bool:
    return name == LIST or (name.startswith(f"{LIST}.") and len(name) == len(LIST) + 33)


def _encoded(sums: Mapping[str, str]) -> bytes:
    return json.dumps(sums, indent=0, sort_keys=True).encode()


def _read_lists(urls: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """The MD5s that each file may have. A damaged list counts as empty, so its files stay."""
    sums = defaultdict[str, tuple[str, ...]](tuple)
    for content in in_order(storage.read_bytes, urls):
        with suppress(ValueError, TypeError, RecursionError):
            for name, md5 in {**json.loads(content)}.items():
                if not name.startswith("/") and ".." not in name.split("/"):
                    sums[name] += (str(md5),)
    return {**sums}


def md5_of(url: str) -> str:
    """Returns the MD5 of a file in hex."""
    with storage.open_read(url) as file:
        md5 = hashlib.md5(usedforsecurity=False)
        while piece := file.read(2**22):
            md5.update(piece)
    return md5.hexdigest()
