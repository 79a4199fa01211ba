"""Keeps the files of inputs from outside an output's root apart from those of inputs inside it.

The files of the input `../day2/a.jpg` lie in `~up1/day2/`. Earlier versions put them into `day2/`, where those of
`day2/a.jpg` belong too. So an output that they wrote gets a table of the inputs that keep such a plain path. It is made
once, before this version writes any file there, and never changes.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import PurePosixPath

import numpy as np
import numpy.typing as npt

from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import name_hash
from gwm.formats.ownership import receipts
from gwm.inputs.kinds import VIDEO_SUFFIXES
from gwm.io import storage

TABLE = f"{receipts.FOLDER}/plain-names"
LEADING_UPS = re.compile(r"(\.\./)*")
UP_FOLDER = re.compile(r"~up\d+/")


def split_ups(name: str) -> tuple[int, str]:
    """Returns how many folders above the root an input's name begins, and the rest of the name."""
    path = LEADING_UPS.sub("", name, count=1)
    return (len(name) - len(path)) // len("../"), path


@dataclass(frozen=True, slots=True)
class PlainNames:
    """The table of an output. That of a new output is empty."""

    hashes: npt.NDArray[np.uint64] = field(default_factory=lambda: np.zeros(0, np.uint64))
    """The sorted hashes of the names that keep a plain path, and of the paths that no other input may get."""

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
        is_free = not num_ups and not UP_FOLDER.match(path) and not self._has(_taken(path))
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


def _is_outside(name: str) -> bool:
    return name.startswith("../")


def _taken(path: str) -> str:
    """Returns the table's entry for a path that is taken. The overlay of the folder `a` has the name of `a.mp4`'s."""
    suffix = PurePosixPath(path).suffix
    return f"//{path.removesuffix(suffix) if suffix.lower() in VIDEO_SUFFIXES else path}"


def stored_table(masks: Dataset) -> PlainNames | None:
    """Returns an output's table; None for an older output that has none yet."""
    if masks.record.keeps_names_apart:
        return PlainNames()
    content = storage.read_if_present(storage.join(masks.url, TABLE))
    return None if content is None else PlainNames(np.frombuffer(content, "<u8", offset=1))


def store_table(masks: Dataset, table: PlainNames) -> None:
    """Gives an older output its table, unless another job just has."""
    ownership.create_file(
        masks.url, TABLE, b"\n" + table.hashes.astype("<u8").tobytes()
    )  # never an empty file


def plain_names(masks: Dataset) -> PlainNames:
    """Returns what decides the paths of the files that an output has now. For an older one, it takes a request."""
    return stored_table(masks) or _AsReleased()
