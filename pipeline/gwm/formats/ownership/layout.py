"""The files that a command declares: they are checked before its work, and the temporary ones are deleted after it."""

import os
import posixpath
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from gwm.formats.model_folder import has_model
from gwm.formats.ownership import files, receipts
from gwm.formats.ownership.receipts import RECORD
from gwm.io import storage
from gwm.io.listing import in_order

UUID = r"[0-9a-f]{8}-[0-9a-f]{4}-5[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}"
HASH = r"[0-9a-f]{12,64}"
"""Patterns for the names that gwm computes."""
REPORT = "report.html"
REPORTS = ("summary.json", "progress.json", REPORT)
"""The by-products of every command."""
OWN_STORE = "mlflow.db"
"""The MLflow store of a job that was given none."""
NESTED = "nested as"
"""The path under which a nested output's mark stands among its receipts, with the folder's name as the checksum."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The paths that a command uses in its output, besides REPORTS and the files that are named after inputs."""

    files: tuple[str, ...] = ()
    """The files with receipts that gwm reads back. It includes dataset.json if the folder has one."""
    folders: Mapping[str, str] = field(default_factory=dict)
    """For each folder of computed names, the pattern of the paths in it."""
    other_folders: tuple[str, ...] = ()
    """The folders of further files with receipts, such as pictures."""
    nested: Mapping[str, "Layout"] = field(default_factory=dict)
    """The folders that are outputs of their own. Call `mark_nested` before writing into one."""
    temporary: "Layout | None" = None
    """What a training needs only until its model is written."""

    def has_computed_name(self, path: str) -> bool:
        """Whether a path of the output is one of those in `folders`."""
        return any(re.fullmatch(f"{folder}/(?:{names})", path) for folder, names in self.folders.items())


def mark_nested(url: str) -> str:
    """Marks a folder as written for the output around it, unlike one that a user puts there; returns its URL."""
    receipts.add_receipt(url, NESTED, posixpath.basename(url))
    return url


def check_output(output: str, layout: Layout, *, has_begun: bool = False) -> None:
    """Raises InTheWayError if a file that is not this output's has a path that the command needs.

    `has_begun` says that an earlier run has passed this check, and may have written files before any dataset.json.
    """
    output = storage.absolute(output)
    if not storage.exists(output):
        return
    record = storage.join(output, RECORD)
    if not (has_begun or storage.exists(record)):
        obstacle = next(_obstacles_in_new_output(output, layout), None)
        if obstacle is not None and not storage.exists(record):  # another part of the job may have just begun
            raise files.InTheWayError(obstacle)
    needed = [path for path in layout.files if path != RECORD]
    for path, is_foreign in zip(
        needed, in_order(lambda path: _is_foreign(output, path), needed), strict=True
    ):
        if is_foreign:
            raise files.InTheWayError(storage.join(output, path))
    if layout.temporary and not has_model(output):
        check_nested_outputs(output, layout)


def check_nested_outputs(output: str, layout: Layout) -> None:
    """Raises InTheWayError if another output or a copied model lies where the command needs a nested output."""
    for obstacle in _obstacles_to_nested(output, layout):
        raise files.InTheWayError(obstacle)


def delete_temporary_files(output: str, layout: Layout) -> None:
    """Deletes what a training needed only until its model was written, and the half-written files of killed runs."""
    output = storage.absolute(output)
    delete_declared(output, layout.temporary or Layout())
    _delete_half_written(output, layout)


def delete_declared(output: str, layout: Layout) -> None:
    """Deletes those files of a layout that the output owns, and the folders that are empty then. Follows no link."""
    output = storage.absolute(output)
    _delete_content(output, layout)


def _is_foreign(output: str, path: str) -> bool:
    """Whether a path has a file that the output never wrote. An edited one matters only when it is to be replaced."""
    return not files.is_own(
        storage.join(output, path),
        lambda _: bool(receipts.receipts_of(output, path)) or receipts.owns(output, path),
    )


def _obstacles_in_new_output(output: str, layout: Layout) -> Iterator[str]:
    """Yields what is in the way in a folder without dataset.json, where even a hash in a name proves nothing."""
    yield from _obstacles_to_folders(output, layout, allows_links=True)
    yield from _obstacles_to_folders(output, layout.temporary or Layout(), allows_links=False)
    yield from (storage.join(output, path) for path in REPORTS if _is_foreign(output, path))
    for path in _declared_paths(output, layout):
        if RECORD in layout.files or not receipts.owns(output, path):
            yield storage.join(output, path)


def _obstacles_to_folders(output: str, layout: Layout, *, allows_links: bool) -> Iterator[str]:
    """Yields any file on a disk where gwm needs a folder, and any link that is broken or not allowed."""
    if not storage.is_local(output):
        return
    for folder in (*layout.folders, *layout.other_folders, *layout.nested):
        path = Path(output)
        for name in folder.split("/"):
            path /= name
            is_unusable_link = path.is_symlink() and not (allows_links and path.exists())
            if path.is_file() or is_unusable_link:
                yield path.as_posix()


def _obstacles_to_nested(output: str, layout: Layout) -> Iterator[str]:
    """Yields what is in the way of an output's nested outputs."""
    temporary = layout.temporary or Layout()
    for folder, inner in {**layout.nested, **temporary.nested}.items():
        url = storage.join(output, folder)
        if not storage.exists(url):
            continue
        yield from _obstacles_to_folders(url, inner, allows_links=False)
        if not _is_nested(url, inner):
            names = (RECORD, *REPORTS, OWN_STORE) if RECORD in inner.files else (RECORD,)
            yield from sorted(storage.existing(storage.join(url, name) for name in names))
            yield from (storage.join(url, path) for path in _declared_paths(url, inner))
            for name in inner.folders:  # gwm reads some as a whole, and would take any file for its own
                yield from storage.list_files(storage.join(url, name))
        yield from _obstacles_to_nested(url, inner)


def _is_nested(url: str, layout: Layout) -> bool:
    """Whether a folder was written for the output around it."""
    if RECORD not in layout.files and storage.exists(storage.join(url, RECORD)):
        return False
    return posixpath.basename(url) in receipts.receipts_of(url, NESTED)


def _declared_paths(output: str, layout: Layout) -> Iterator[str]:
    """Yields the existing paths of a layout's `files` and `folders`, the temporary ones too."""
    existing = storage.existing(storage.join(output, path) for path in layout.files)
    yield from (storage.relative(url, output) for url in sorted(existing))
    for folder in layout.folders:
        paths = (storage.relative(url, output) for url in storage.list_files(storage.join(output, folder)))
        yield from filter(layout.has_computed_name, paths)
    if layout.temporary:
        yield from _declared_paths(output, layout.temporary)


def _delete_content(output: str, layout: Layout) -> None:
    """Deletes the declared files of an output, but not its dataset.json."""
    for folder, inner in layout.nested.items():
        url = storage.join(output, folder)
        if not _is_linked(output, folder) and storage.exists(url) and _is_nested(url, inner):
            _delete_nested(url, inner)
    listed = [path for folder in layout.folders for path in _paths_in(output, folder)]
    computed = [path for path in listed if layout.has_computed_name(path)]
    files.delete_all((storage.join(output, path) for path in computed), files.proven)
    others = [path for folder in layout.other_folders for path in _paths_in(output, folder)]
    for path in (*layout.files, *others):
        if path != RECORD and not _is_linked(output, path):
            receipts.delete_file(output, path)
    emptied = map(posixpath.dirname, (*computed, *layout.files))
    files.delete_empty_folders(output, [*emptied, *layout.folders, *layout.other_folders, *layout.nested])


def _delete_nested(url: str, layout: Layout) -> None:
    """Deletes a nested output. Its dataset.json and its mark go last, so that a rerun knows what a kill has left."""
    _delete_half_written(url, layout)
    _delete_content(url, layout.temporary or Layout())
    _delete_content(url, layout)
    if RECORD in layout.files:
        for path in REPORTS:
            receipts.delete_file(url, path)
        storage.delete(storage.join(url, OWN_STORE))
        storage.delete(storage.join(url, RECORD))
    if storage.existing(
        storage.join(url, path) for path in REPORTS
    ):  # of scores that a user has written there
        receipts.delete_receipts(url, NESTED)
    else:
        storage.delete_folder(storage.join(url, receipts.FOLDER))


def _delete_half_written(output: str, layout: Layout) -> None:
    """Deletes the files that a killed run was writing in a layout's folders on a disk, and folders left empty."""
    if not storage.is_local(output):
        return
    folders = [receipts.FOLDER, *layout.folders, *layout.other_folders]
    folders = [
        folder for folder in folders if not Path(output, folder, RECORD).exists()
    ]  # that job may be running
    paths = [path for folder in folders for path in _paths_in(output, folder)]
    for folder in {posixpath.dirname(path) for path in layout.files}:
        paths += [posixpath.join(folder, file.name) for file in Path(output, folder).glob(".*")]
    half_written = [path for path in paths if files.HALF_WRITTEN.fullmatch(posixpath.basename(path))]
    files.delete_all((storage.join(output, path) for path in half_written), files.proven)
    files.delete_empty_folders(output, map(posixpath.dirname, half_written))
    if layout.temporary:
        _delete_half_written(output, layout.temporary)


def _paths_in(output: str, folder: str) -> list[str]:
    """Lists the files below a folder of an output, with half-written ones and without anything linked."""
    url = storage.join(output, folder)
    if not storage.is_local(output):
        return [storage.relative(file, output) for file in storage.list_files(url)]
    if _is_linked(output, folder):
        return []
    inside = (Path(parent, name) for parent, _, names in os.walk(url) for name in names)
    return [file.relative_to(output).as_posix() for file in inside if not file.is_symlink()]


def _is_linked(output: str, path: str) -> bool:
    """Whether a path of an output is a symbolic link, or leads through one."""
    return storage.is_local(output) and Path(output, path).resolve() != Path(output).resolve() / path
