"""Keeps the names of the images that reach the limit on objects, so that every run into an output warns of them."""

import json
import re
from collections.abc import Iterable, Sequence
from typing import Any

from gwm.common.console import counted, say
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry
from gwm.io import storage

FOLDER = "object-limit"


def object_limit_file(output: str, unit: str, names: Sequence[str]) -> dict[str, bytes]:
    """Returns, by its URL, the file UNIT.COUNT.json that names a shard's images at the limit; none without any."""
    url = storage.join(output, FOLDER, f"{unit}.{len(names)}.json")
    return {url: json.dumps(names).encode()} if names else {}


def object_limit_summary(output: Dataset, entries: Iterable[ShardEntry]) -> dict[str, Any]:
    """Warns if images of these shards reach the limit on objects; returns their number for the summary."""
    folder = storage.join(output.url, FOLDER)
    counts = dict(re.findall(r"([\w-]+)\.(\d+)\.json$", "\n".join(storage.list_folder(folder)), re.MULTILINE))
    if not counts or not (total := sum(int(counts.get(entry.unit, 0)) for entry in entries)):
        return {}
    say(
        f"gwm: the count of {counted(total, 'image')} may be too low, because it has reached the limit on objects: cut "
        f"the images that {folder} names into parts, or raise min_confidence."
    )
    return {"images_at_object_limit": total}
