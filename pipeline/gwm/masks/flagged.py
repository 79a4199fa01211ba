"""Keeps the names of images whose objects are in doubt, so that every run into an output warns of them."""

import json
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from gwm.common.console import counted, say
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry
from gwm.io import storage
from gwm_model.models.interface import Capabilities

FILE_NAME = re.compile(r"(?P<unit>[\w-]+)\.(?P<count>\d+)\.json$")
"""A shard's file has the number of its flagged images in its name, so that a listing suffices to count them."""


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
    "objects there: {advice}.",
)


def flagged_summary(output: Dataset, entries: Sequence[ShardEntry], model: Capabilities) -> dict[str, Any]:
    """Warns of the flagged images in these shards; returns their numbers for the summary."""
    summary = {}
    for flag in (AT_OBJECT_LIMIT, UNFAMILIAR):
        folder = storage.join(output.url, flag.folder)
        counts = _counts_by_unit(folder)
        if not counts:
            continue
        total = sum(counts.get(entry.unit, 0) for entry in entries)
        if total:
            warning = flag.warning.format(
                images=counted(total, "image"), folder=folder, advice=model.advice_if_unfamiliar
            )
            say(f"gwm: {warning}")
            summary[flag.summary_key] = total
    return summary


def _counts_by_unit(folder: str) -> dict[str, int]:
    """Returns the number of flagged images of each unit that has a file in a flag's folder."""
    matches = (FILE_NAME.search(url) for url in storage.list_folder(folder))
    return {match["unit"]: int(match["count"]) for match in matches if match}
