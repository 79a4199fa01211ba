"""Reads the states of jobs from the progress files of an output that has no other."""

import json
import posixpath
import re
from contextlib import suppress
from typing import Any

from gwm.common.fingerprint import digest
from gwm.formats import ownership
from gwm.io import storage

PROGRESS_FILES = re.compile(r"progress(?:-(\d+)-of-(\d+))?\.json")
"""Matches the name of a progress file, and finds the two numbers of its part."""


def states_from_progress(output: str) -> list[dict[str, Any]]:
    """Returns the fields of a `JobState` for the latest job of an output, or for each of its parts.

    Older outputs have no other states than their progress files. Files that are damaged or not gwm's are left out.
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
    inputs = _only_inputs(_json_object(storage.join(output, ownership.RECORD)))
    return [
        {
            "run": digest({"file": name.string}),
            "command": progress["command"],
            "state": progress["state"],
            "inputs": inputs,
            "part": name[1] and f"{name[1]}/{name[2]}",
            "has_begun": True,
            "progress": progress,
        }
        for name, progress in found
        if name[2] == latest_name[2]
    ]


def _only_inputs(record: dict[str, Any]) -> str:
    """Returns the path from an output's root to the inputs of its only job; empty if it may have had several jobs."""
    config = record.get("config", {})
    typed = config.get("images") or config.get("videos")
    if record.get("shared", True) or not typed:
        return ""
    names = [name for name in typed.split("/") if name not in ("", ".", "..")]
    root = [name for name in record["root"].split("/") if name]
    in_root = (count for count in range(len(names), 0, -1) if root[-count:] == names[:count])
    return "/".join(names[next(in_root, 0) :]) or "."


def _json_object(url: str) -> dict[str, Any]:
    """Returns the content of a JSON file; empty if it is missing or damaged."""
    with suppress(ValueError, TypeError, RecursionError):
        return dict(json.loads(storage.read_if_present(url) or b""))
    return {}
