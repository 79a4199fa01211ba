"""Keeps the names of images whose objects are in doubt, so that every run into an output warns of them."""

import json
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from gwm.common.console import counted, say
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry
from gwm.io import storage


class Flag(NamedTuple):
    """A reason to doubt an image's objects."""

    folder: str
    summary_key: str
    warning: str

    def file(self, output: str, unit: str, names: Sequence[str]) -> dict[str, bytes]:
        """Returns, by its URL, the file UNIT.COUNT.json that names a shard's flagged images; none without any."""
        url = storage.join(output, self.folder, f"{unit}.{len(names)}.json")
        return {url: json.dumps(names).encode()} if names else {}


AT_OBJECT_LIMIT = Flag(
    "object-limit",
    "images_at_object_limit",
    "the count of {images} may be too low, because it has reached the limit on objects: cut the images that {folder} "
    "names into parts, or raise min_confidence.",
)
UNFAMILIAR = Flag(
    "unfamiliar-images",
    "unfamiliar_images",
    "warning: this detector was trained on nothing like {images}, which {folder} names, so it may miss or invent "
    "objects there: run gwm distill on inputs that include such images, or use the teacher for them.",
)


def flagged_summary(output: Dataset, entries: Sequence[ShardEntry]) -> dict[str, Any]:
    """Warns of the flagged images in these shards; returns their numbers for the summary."""
    summary = {}
    for flag in (AT_OBJECT_LIMIT, UNFAMILIAR):
        folder = storage.join(output.url, flag.folder)
        counts = dict(
            re.findall(r"([\w-]+)\.(\d+)\.json$", "\n".join(storage.list_folder(folder)), re.MULTILINE)
        )
        if counts and (total := sum(int(counts.get(entry.unit, 0)) for entry in entries)):
            say(f"gwm: {flag.warning.format(images=counted(total, 'image'), folder=folder)}")
            summary[flag.summary_key] = total
    return summary
