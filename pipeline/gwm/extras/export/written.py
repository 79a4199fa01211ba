"""Writes the files of an export into a folder, and deletes those of earlier exports, but never a user's.

A hidden checksum list in the folder has the MD5 of each file that gwm wrote. A file counts as gwm's only while it still
has that content. Before files are written, their checksums go into a small partial list, so that the next export
recognises them even if this one is killed. `finish` merges the partial lists into one.
"""

import hashlib
import json
import posixpath
import re
import threading
import uuid
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import BinaryIO

from gwm.common.console import counted, say
from gwm.common.errors import GwmError, UnitError
from gwm.formats import ownership
from gwm.formats.names import SOURCE, file_url, with_text
from gwm.formats.output_kinds import EXPORT_LIST, check_kind
from gwm.formats.record import Naming
from gwm.inputs.files import present
from gwm.inputs.kinds import SIDE_FILES
from gwm.io import storage
from gwm.io.listing import File, in_order

LIST = EXPORT_LIST
"""The file name of the checksum list. A partial list has this name, a dot and 32 random hex digits."""
READABLE_COUNTS = ("images", "frames", "videos", "low_quality", "low_object_score")
"""The counts of a summary that show that an export could read at least some of its inputs."""
FILES_AT_ONCE = 256
"""The most files that are buffered for one partial list. An object in a bucket cannot be appended to."""
BYTES_AT_ONCE = 2**25
"""The most bytes that are buffered for one partial list."""
READ_BYTES = 2**22
"""The size of the blocks in which a file is read for its checksum."""


class _DiscardError(Exception):
    """Raised inside `open_write` to discard the file that is being written."""


class ExportFolder:
    """The folder of one export, until its `finish`. Several threads may write; names are relative to the folder."""

    def __init__(self, url: str) -> None:
        check_kind("export", url)
        self._url = storage.absolute(url)
        self._lock = threading.Lock()
        ownership.check_replaceable(self._url_of(LIST), _begins_as_list)
        files = self._list_files()
        self._list_urls = [file.url for name, file in files.items() if _is_checksum_list(name)]
        self._existing = {name: file for name, file in files.items() if not _is_checksum_list(name)}
        """The files that were in the folder before this export, as the listing described them."""
        self._earlier_checksums = _read_checksum_lists(self._list_urls)
        """For each file of an earlier export, the MD5s that gwm has written under its name."""
        self._was_interrupted = self._has_partial_list()
        self._claimed: set[str] = set()
        """The names of all files of this export, including those that it could not write."""
        self._checksums: dict[str, str] = {}
        """The content of the checksum list that `finish` will write."""
        self._buffer: dict[str, bytes] = {}
        self._buffered_bytes = 0
        self._edited: list[str] = []
        """Files that the user has edited, and for which this export has nothing new."""
        self._in_the_way: list[str] = []
        """Files of the user that have the name of one of this export's."""

    def write(self, name: str, content: bytes) -> None:
        """Writes a file, at the latest in `finish`. Raises GwmError if this export already has one of that name."""
        self._claim(name)
        self._add_to_buffer(name, content)

    def write_png(self, source: str, png: bytes, naming: Naming, path: str) -> None:
        """Writes a PNG that is named after its source image's `path`, in the same way as in `gwm segment`."""
        name = name_for(path, ".png", naming)
        if naming != "stem":
            self.write(name, png)
            return
        try:
            self._claim(name)
        except GwmError:  # another image has the same stem, so this one keeps its suffix
            name = name_for(path, ".png", naming, is_alone=False)
            self._claim(name)
        self._add_to_buffer(name, with_text(png, SOURCE, source))

    @contextmanager
    def open(self, name: str) -> Iterator[BinaryIO]:
        """Opens a file that may be too large for memory. It appears on success, and never after an error."""
        if storage.is_local(self._url) and not self._has_partial_list():
            self._write_partial_list(
                {}
            )  # after a kill, it tells the next export to delete the half-written file
        # `_decide_on` checks the ownership of an existing file before the new one takes its name.
        with suppress(_DiscardError), ownership.open_write(self._url_of(name), ownership.proven) as file:
            yield file
            file.flush()
            self._claim(name)
            md5 = md5_of(file.name)
            if not self._decide_on(name, md5):
                raise _DiscardError
            self._write_partial_list({name: md5})

    def finish(self, counts: Counter[str]) -> Counter[str]:
        """Writes the remaining files and the checksum list, and deletes the files that only earlier exports had.

        It warns of the files that stay, and returns `counts` with their numbers added. Raises GwmError, and deletes
        nothing, if no input could be read.
        """
        has_read_any = any(counts[key] for key in READABLE_COUNTS)
        if self._earlier_checksums and counts["errors"] and not has_read_any:
            raise GwmError(
                f"Nothing could be exported, so the earlier export in {self._url} stays: if the inputs have moved, "
                "give their path with images=."
            )
        self._write_files(self._buffer)
        unclaimed = self._existing.keys() - self._claimed
        deleted = self._delete_earlier_files(unclaimed)
        others = sorted(name for name in unclaimed - deleted if not SIDE_FILES.search(name))
        list_url = self._url_of(LIST)
        ownership.write_bytes(list_url, _encode_checksums(self._checksums), ownership.proven)
        ownership.delete_all((url for url in self._list_urls if url != list_url), _begins_as_list)
        self._warn_of_kept_files(others)
        kept = Counter(unwritten_files=len(self._in_the_way), other_files=len(others) + len(self._edited))
        counts.update(+kept)  # without zeros
        return counts

    def _warn_of_kept_files(self, others: list[str]) -> None:
        """Prints one warning each for the files that were in the way, the edited ones, and these `others`."""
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

    def _claim(self, name: str) -> None:
        """Reserves a name for one file of this export. Raises GwmError if another of its files has it."""
        with self._lock:
            if name in self._claimed:
                raise GwmError(
                    f"Two inputs would both be exported as {name}: rename one of them, and rerun the gwm segment "
                    "command with prune=true."
                )
            self._claimed.add(name)

    def _add_to_buffer(self, name: str, content: bytes) -> None:
        """Buffers a file, and writes all buffered files once they are many or large."""
        with self._lock:
            self._buffer[name] = content
            self._buffered_bytes += len(content)
            if len(self._buffer) < FILES_AT_ONCE and self._buffered_bytes < BYTES_AT_ONCE:
                return
            files = self._buffer
            self._buffer = {}
            self._buffered_bytes = 0
        self._write_files(files)

    def _write_files(self, files: Mapping[str, bytes]) -> None:
        """Writes those of these files that `_decide_on` allows, after a partial list of their checksums."""
        checksums = {
            name: hashlib.md5(content, usedforsecurity=False).hexdigest() for name, content in files.items()
        }
        decisions = in_order(lambda name: self._decide_on(name, checksums[name]), checksums)
        to_write = [name for name, is_written in zip(checksums, decisions, strict=True) if is_written]
        if not to_write:
            return
        self._write_partial_list({name: checksums[name] for name in to_write})

        def write(name: str) -> None:
            ownership.write_bytes(self._url_of(name), files[name], ownership.proven)

        list(in_order(write, to_write))

    def _decide_on(self, name: str, md5: str) -> bool:
        """Returns whether a file with this checksum must be written, and records what happens to its name.

        It is not written if it is there already, or if a user's file has its name. An equal file that no list names
        does not become gwm's, because it may be the user's original image.
        """
        earlier = self._earlier_checksums.get(name, ())
        current = self._current_checksum(name, {md5, *earlier})
        if current is None or current in earlier:
            self._checksums[name] = md5
            return current != md5
        if md5 in earlier:
            self._checksums[name] = md5
            self._edited.append(name)
        elif current != md5:
            self._in_the_way.append(name)
        return False

    def _current_checksum(self, name: str, expected: Collection[str]) -> str | None:
        """Returns the MD5 of a file that was there before this export, or None if there was none.

        Most buckets list the MD5 as a file's version, so the file is read only if that is none of the `expected` ones.
        """
        file = self._existing.get(name)
        if file is None:
            return None
        with suppress(UnitError), present(file.url):
            return file.version if file.version in expected else md5_of(file.url)
        return "unreadable"

    def _has_partial_list(self) -> bool:
        """Returns whether the folder has a partial checksum list, which only an unfinished export leaves."""
        return any(not url.endswith(LIST) for url in self._list_urls)

    def _write_partial_list(self, checksums: Mapping[str, str]) -> None:
        """Records the checksums of files that are about to be written."""
        url = self._url_of(f"{LIST}.{uuid.uuid4().hex}")
        self._list_urls.append(url)
        ownership.write_bytes(url, _encode_checksums(checksums), ownership.proven)

    def _delete_earlier_files(self, names: Iterable[str]) -> set[str]:
        """Deletes those of these files that an earlier export wrote and nobody has edited; returns their names.

        On a disk, it also deletes the folders that are empty then, and what a killed export left half-written.
        """
        listed = [name for name in names if name in self._earlier_checksums]
        # On a disk that ignores case, writing a.png has replaced A.png. So files that have changed stay.
        files_now = self._list_files() if listed else {}
        unchanged = [name for name in listed if files_now.get(name) == self._existing[name]]

        def is_unedited(name: str) -> bool:
            earlier = self._earlier_checksums[name]
            return self._current_checksum(name, earlier) in earlier

        answers = in_order(is_unedited, unchanged)
        deleted = {name for name, is_deletable in zip(unchanged, answers, strict=True) if is_deletable}
        ownership.delete_all((self._existing[name].url for name in deleted), ownership.proven)
        if self._was_interrupted:
            self._delete_half_written_files()
        former_names = self._earlier_checksums.keys() - self._claimed
        ownership.delete_empty_folders(self._url, map(posixpath.dirname, former_names))
        return deleted

    def _delete_half_written_files(self) -> None:
        """Deletes the temporary files of a killed export, in the folders that exports have written to."""
        folders = {posixpath.dirname(name) for name in (*self._earlier_checksums, *self._claimed, LIST)}
        for url in [*storage.list_temporary_files(self._url, older_than_s=-1)]:
            folder, name = posixpath.split(storage.relative(url, self._url))
            if folder in folders and ownership.HALF_WRITTEN.fullmatch(name):
                ownership.delete(url, ownership.proven)

    def _list_files(self) -> dict[str, File]:
        """Lists the files below the folder, by their names relative to it."""
        prefix_length = len(self._url.rstrip("/")) + 1
        return {file.url[prefix_length:]: file for file in storage.list_details(self._url)}

    def _url_of(self, name: str) -> str:
        """Returns the URL of a file of the folder."""
        return storage.join(self._url, name)


def name_for(source: str, suffix: str, naming: Naming = "full", *, is_alone: bool = True) -> str:
    """Returns the name of an image's file in an export. `is_alone` says that no other image has its stem."""
    return file_url(source, "", suffix, naming, is_alone=is_alone).removeprefix("/")


def _is_checksum_list(name: str) -> bool:
    """Returns whether a file has the name of the checksum list, or of a partial one."""
    return re.fullmatch(rf"{re.escape(LIST)}(\.[0-9a-f]{{32}})?", name) is not None


def _begins_as_list(url: str) -> bool:
    """Returns whether a file may be a checksum list, even a damaged one."""
    return storage.read_bytes(url, 0, 1) in (b"", b"{", b"[")


def _encode_checksums(checksums: Mapping[str, str]) -> bytes:
    """Returns the content of a checksum list: a JSON object with the MD5 of each file, by its name."""
    return json.dumps(checksums, indent=0, sort_keys=True).encode()


def _read_checksum_lists(urls: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Returns, by file name, the MD5s that these lists record. A damaged list counts as empty, so its files stay."""
    checksums = defaultdict[str, tuple[str, ...]](tuple)
    for content in in_order(storage.read_bytes, urls):
        with suppress(ValueError, TypeError, RecursionError):
            for name, md5 in {**json.loads(content)}.items():
                is_inside_folder = not name.startswith("/") and ".." not in name.split("/")
                if is_inside_folder:
                    checksums[name] += (str(md5),)
    return dict(checksums)


def md5_of(url: str) -> str:
    """Returns the MD5 of a file in hex."""
    md5 = hashlib.md5(usedforsecurity=False)
    with storage.open_read(url) as file:
        while block := file.read(READ_BYTES):
            md5.update(block)
    return md5.hexdigest()
