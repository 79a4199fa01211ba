"""Knows the formats of earlier versions, and converts them in memory, so that the rest of gwm knows today's only.

Outputs of gwm 0.2.0 and later have today's FORMAT_VERSION, and go on. Any other is *closed*: it can be read, scored,
exported and trained on, but nothing is written into it.
"""

import json
import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import pyarrow as pa

from gwm.common.fingerprint import digest
from gwm.formats import manifest, ownership
from gwm.formats.manifest import READERS, ShardEntry, name_digest
from gwm.inputs.kinds import TIFF_SUFFIXES, suffix_of
from gwm.io import storage
from gwm.io.listing import in_order

FORMAT_VERSION = 3
"""The `schema_version` of a new dataset.json. It rises when columns, file names or the identity of units change."""
VERSIONS_WITH_FLAGS = (1, 2)
"""The versions of gwm 0.1.0, each of whose releases added flags to dataset.json instead of raising the number."""
UNTRACKED_OBJECTS = b"untracked_objects"
"""The key of a shard's metadata under which one release kept the objects without a track, as JSON by frame."""
PROGRESS_FILES = re.compile(r"progress(?:-(\d+)-of-(\d+))?\.json")
"""Matches the name of a progress file, and finds the two numbers of its part."""
STATE_WITH_ROUND = re.compile(
    r".*-(?P<job>[0-9a-f]+)-part-\d+-of-(?P<num_parts>\d+)-round-(?P<round>\d+).*\.json"
)
"""Matches the name of a job's state from 0.2.0, in which the parts of a job ran in numbered rounds."""


def migrated(record: dict[str, Any]) -> dict[str, Any]:
    """Returns the content of an output's dataset.json with today's options."""
    options = {**record["config"]}
    if record.get("kind") == "model":
        options.pop("int8_features", None)
    if record.get("schema_version") in VERSIONS_WITH_FLAGS:
        options = _with_todays_objective(options)
        if not record.get("layouts"):  # a list named whole videos
            options["decode.clip_column"] = "none"
    return record | {"config": options}


def _with_todays_objective(config: Mapping[str, Any]) -> dict[str, Any]:
    """Returns recorded options with `frame_loss_scale` for `max_frame_loss`, which needed a huge `motion_weight`."""
    today = {**config}
    if limit := today.pop("objective.max_frame_loss", None):
        today |= {"objective.frame_loss_scale": limit, "objective.motion_weight": 1.0}
    return today


def with_untracked_objects(shard: pa.Table) -> pa.Table:
    """Returns columns of a mask shard, among them `frame_index`, with the objects that only its metadata has."""
    untracked = json.loads((shard.schema.metadata or {}).get(UNTRACKED_OBJECTS, "{}"))
    if not any(untracked.values()):
        return shard
    box_column = "gwm_object_boxes" if "gwm_object_boxes" in shard.column_names else "object_boxes"
    rows = shard.to_pylist()
    for row in rows:
        for confidence, rle, box in untracked.get(str(row["frame_index"]), ()):
            values = {
                "object_ids": 0,
                "object_confidences": confidence,
                "objects_rle": rle.encode(),
                box_column: box,
            }
            for column in values.keys() & row.keys():
                row[column].append(values[column])
    return pa.Table.from_pylist(rows, shard.schema)


class DoubtfulVideos(NamedTuple):
    """The names of those videos of a closed output whose masks or flow may be of other frames than gwm reads today."""

    stacks: set[str]
    """TIFF stacks, of which nothing tells whether they were misread."""
    numbered: set[str]
    """Videos whose frames were numbered differently if their index `is_revised`."""


def doubtful_videos(output: str, entries: Iterable[ShardEntry]) -> DoubtfulVideos:
    """Finds the videos that an earlier version may have misread, and that no rerun of 0.1.0 has checked since."""
    record = storage.read_json(storage.join(output, ownership.RECORD))
    doubtful = DoubtfulVideos(set(), set())
    if record.get("schema_version") not in VERSIONS_WITH_FLAGS:
        return doubtful
    inputs = {entry.source: entry.input_name for entry in entries if entry.is_video}
    if not record.get("tiff_assumptions"):
        digests = _checked_tiffs(output)
        doubtful.stacks.update(
            video
            for video, name in inputs.items()
            if suffix_of(video) in TIFF_SUFFIXES and name_digest(f"assumptions\0{name}") not in digests
        )
    if not record.get("frames_as_shown"):
        folder = storage.join(output, manifest.FOLDER, "checked")
        markers = {posixpath.basename(url) for url in storage.list_folder(folder)}
        doubtful.numbered.update(
            video for video, name in inputs.items() if name_digest(name).hex() not in markers
        )
    return doubtful


def _checked_tiffs(output: str) -> set[bytes]:
    """Returns the digests of the inputs whose TIFFs a rerun has read again. Each file holds several in a row."""
    size = len(name_digest(""))
    urls = storage.list_folder(storage.join(output, manifest.FOLDER, "checked-tiffs"))
    contents = in_order(storage.read_bytes, urls, READERS)
    return {content[start : start + size] for content in contents for start in range(0, len(content), size)}


def options_by_job(options: Mapping[str, Any], jobs: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Gives the kept options that all jobs of an output shared in 0.2.0 to each of them. `jobs` ends with the latest.

    The others do not get those options that would turn their images into videos, or take images that have opted out.
    """
    harmless = {name: value for name, value in options.items() if name not in ("frames", "decode.skip_noai")}
    return dict.fromkeys(jobs, harmless) | {jobs[-1]: {**options}}


def overtaken_states(files: Iterable[str]) -> set[str]:
    """Returns the finished states of parts that have not run since another part found new work in a later round."""
    names = [name for file in files if (name := STATE_WITH_ROUND.fullmatch(file))]
    by_round = sorted(names, key=lambda name: int(name["round"]))
    latest = {
        name.group("job", "num_parts"): int(name["round"]) for name in by_round if "-worked" in name.string
    }
    return {
        name.string
        for name in names
        if "-finished-" in name.string and int(name["round"]) < latest.get(name.group("job", "num_parts"), 0)
    }


def states_from_progress(output: str) -> list[dict[str, Any]]:
    """Returns the fields of a `JobState` for the latest job of an output, or for each of its parts.

    Closed outputs may have no other states than their progress files. Damaged files and those of users are left out.
    """
    found = []
    for file in storage.list_details(output, is_deep=False, begins_with="progress"):
        if name := PROGRESS_FILES.fullmatch(posixpath.basename(file.url)):
            progress = _json_object(file.url)
            if {"command", "state"} <= progress.keys() and isinstance(progress.get("updated"), int | float):
                found.append((name, progress))
    if not found:
        return []
    latest_name, _ = max(found, key=lambda each: each[1]["updated"])
    return [
        {
            "run": digest({"file": name.string}),
            "command": progress["command"],
            "state": progress["state"],
            "part": name[1] and f"{name[1]}/{name[2]}",
            "has_begun": True,
            "progress": progress,
        }
        for name, progress in found
        if name[2] == latest_name[2]
    ]


def _json_object(url: str) -> dict[str, Any]:
    """Returns the content of a JSON file; empty if it is missing or damaged."""
    with suppress(ValueError, TypeError, RecursionError):
        return dict(json.loads(storage.read_if_present(url) or b""))
    return {}
