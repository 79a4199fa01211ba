"""Keeps the files of inputs from outside an output's root apart from those of inputs inside it.

The files of the input `../day2/a.jpg` lie in `~up1/day2/`, since the plain path `day2/` is that of `day2/a.jpg`. There
are two exceptions, and the inputs inside the root then give way, into `~up0/`:

- A job may reserve the plain path of its folder, if nothing else uses it.
- Earlier versions knew only plain paths. An output that they wrote gets a table of the inputs that keep theirs. It is
  made once, before this version writes any file there, and never changes.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath

import numpy as np
import numpy.typing as npt

from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import name_hash
from gwm.formats.ownership import receipts
from gwm.inputs.kinds import VIDEO_SUFFIXES, suffix_of
from gwm.inputs.tables import LIST_SUFFIXES
from gwm.io import storage

TABLE = f"{receipts.FOLDER}/plain-names"
RESERVED = f"{receipts.FOLDER}/plain-folders"
LEADING_UPS = re.compile(r"(\.\./)*")
UP_FOLDER = re.compile(r"~up\d+/")


def split_ups(name: str) -> tuple[int, str]:
    """Returns how many folders above the root an input's name begins, and the rest of the name."""
    path = LEADING_UPS.sub("", name, count=1)
    return (len(name) - len(path)) // len("../"), path


@dataclass(frozen=True, slots=True)
class PlainNames:
    """Which inputs of an output have plain paths. By default, they are those inside its root."""

    hashes: npt.NDArray[np.uint64] = field(default_factory=lambda: np.zeros(0, np.uint64))
    """The sorted hashes of the names that keep a plain path, and of the paths that no other input may get."""
    reserved: Mapping[int, int] = field(default_factory=dict)
    """For the hash of each reserved folder's name, how many folders above the root it lies."""

    @staticmethod
    def of(keeping: Iterable[str], losing: Iterable[str]) -> "PlainNames":
        """Returns the table in which some inputs keep their plain paths, and others lose theirs."""
        keeping = set(keeping)
        taken = {
            _taken(split_ups(name)[1])
            for name in (*keeping, *losing)
            if name not in keeping or _is_outside(name)
        }
        needed = {name for name in keeping if _taken(split_ups(name)[1]) in taken}
        return PlainNames(np.sort(np.array([name_hash(text) for text in needed | taken], np.uint64)))

    def path_of(self, name: str) -> str:
        """Returns the path after which an input's files are named. No two inputs get the same."""
        num_ups, path = split_ups(name)
        plain_ups = self.reserved.get(name_hash(top_folder(path)), 0) if self.reserved else 0
        is_free = num_ups == plain_ups and not UP_FOLDER.match(path) and not self._has(_taken(path))
        return path if is_free or self._has(name) else f"~up{num_ups}/{path}"

    def _has(self, text: str) -> bool:
        if not len(self.hashes):
            return False
        hashed = np.uint64(name_hash(text))
        index = self.hashes.searchsorted(hashed)
        return bool(index < len(self.hashes) and self.hashes[index] == hashed)


class _AsReleased(PlainNames):
    """Stands in while an older output has no table, and so has only the files that earlier versions wrote."""

    def path_of(self, name: str) -> str:
        return split_ups(name)[1]


def top_folder(path: str) -> str:
    """Returns the first folder of a path; empty if it has none."""
    return path.partition("/")[0] if "/" in path else ""


def _is_outside(name: str) -> bool:
    return name.startswith("../")


def _taken(path: str) -> str:
    """Returns the table's entry for a path that is taken. The overlay of the folder `a` has the name of `a.mp4`'s."""
    suffix = PurePosixPath(path).suffix
    return f"//{path.removesuffix(suffix) if suffix.lower() in VIDEO_SUFFIXES else path}"


def stored_table(masks: Dataset) -> PlainNames | None:
    """Returns an output's table; None for an older output that has none yet."""
    table = PlainNames()
    if not masks.record.keeps_names_apart:
        content = storage.read_if_present(storage.join(masks.url, TABLE))
        if content is None:
            return None
        table = PlainNames(np.frombuffer(content, "<u8", offset=1))
    if not may_reach_outside(masks):
        return table
    found = (
        re.search(r"/(\d+)-(\d+)$", url) for url in storage.list_folder(storage.join(masks.url, RESERVED))
    )
    return replace(table, reserved={int(match[1]): int(match[2]) for match in found if match})


def may_reach_outside(masks: Dataset) -> bool:
    """Whether an output has several jobs or is made of a list, and so may have inputs outside its root."""
    return masks.record.has_other_inputs or suffix_of(masks.record.inputs) in LIST_SUFFIXES


def reserve_folder(masks: Dataset, folder_hash: int, num_ups: int) -> None:
    """Gives a plain folder to the inputs so many folders above the root, unless others have it."""
    url = storage.join(masks.url, RESERVED, str(folder_hash))
    # Of several jobs, only one creates the first file. The second lets a single listing show all reservations.
    if storage.create_bytes(url, b"%d\n" % num_ups):
        storage.create_bytes(f"{url}-{num_ups}", b"\n")


def store_table(masks: Dataset, table: PlainNames) -> None:
    """Gives an older output its table, unless another job just has."""
    for folder_hash, num_ups in table.reserved.items():
        reserve_folder(masks, folder_hash, num_ups)
    ownership.create_file(
        masks.url, TABLE, b"\n" + table.hashes.astype("<u8").tobytes()
    )  # never an empty file


def plain_names(masks: Dataset) -> PlainNames:
    """Returns what decides the paths of the files that an output has now. It may take two requests."""
    return stored_table(masks) or _AsReleased()
