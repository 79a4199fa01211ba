"""Keeps the files of inputs from outside an output's root apart from those of inputs inside it.

The files of the input `../day2/a.jpg` lie in `~up1/day2/`, since the plain path `day2/` is that of `day2/a.jpg`. But
a job may reserve the plain path of its folder, if nothing else uses it. The inputs inside the root then give way, into
`~up0/`.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from gwm.formats.dataset import Dataset
from gwm.formats.manifest import name_hash
from gwm.formats.ownership import receipts
from gwm.inputs.kinds import suffix_of
from gwm.inputs.tables import LIST_SUFFIXES
from gwm.io import storage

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

    reserved: Mapping[int, int] = field(default_factory=dict)
    """For the hash of each reserved folder's name, how many folders above the root it lies."""

    def path_of(self, name: str) -> str:
        """Returns the path after which an input's files are named. No two inputs get the same."""
        num_ups, path = split_ups(name)
        plain_ups = self.reserved.get(name_hash(top_folder(path)), 0) if self.reserved else 0
        is_plain = num_ups == plain_ups and not UP_FOLDER.match(path)
        return path if is_plain else f"~up{num_ups}/{path}"


def top_folder(path: str) -> str:
    """Returns the first folder of a path; empty if it has none."""
    return path.partition("/")[0] if "/" in path else ""


def plain_names(masks: Dataset) -> PlainNames:
    """Returns what decides the paths of an output's files. It may take a request."""
    if not may_reach_outside(masks):
        return PlainNames()
    urls = storage.list_folder(storage.join(masks.url, RESERVED))
    found = (re.search(r"/(\d+)-(\d+)$", url) for url in urls)
    return PlainNames({int(match[1]): int(match[2]) for match in found if match})


def may_reach_outside(masks: Dataset) -> bool:
    """Whether an output has several jobs or is made of a list, and so may have inputs outside its root."""
    return masks.record.has_other_inputs or suffix_of(masks.record.inputs) in LIST_SUFFIXES


def reserve_folder(masks: Dataset, folder_hash: int, num_ups: int) -> None:
    """Gives a plain folder to the inputs so many folders above the root, unless others have it."""
    url = storage.join(masks.url, RESERVED, str(folder_hash))
    # Of several jobs, only one creates the first file. The second lets a single listing show all reservations.
    if storage.create_bytes(url, b"%d\n" % num_ups):
        storage.create_bytes(f"{url}-{num_ups}", b"\n")
