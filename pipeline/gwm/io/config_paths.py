"""Makes the paths in a config absolute, because workers have other working directories."""

import dataclasses
from pathlib import Path
from typing import Any, TypeVar

from gwm.common.list_syntax import join_list, split_list
from gwm.io.storage import absolute, exists

T = TypeVar("T")

PLACES = ("output", "flow", "model", "initial_model", "files", "images", "videos", "examples", "validation")
"""The options whose values are paths or glob patterns."""


def listed_places(value: str) -> list[str]:
    """Returns the paths of an option that is written as a list, `[a, b]`, or else its single path."""
    if not (value.startswith("[") and value.endswith("]")):
        return [value]
    places = split_list(value)
    # One name in brackets may be a pattern as well, such as `[0-9]`.
    is_one_path = len(places) == 1 and "]" not in places[0] and ("/" in places[0] or exists(places[0]))
    return places if places and ("," in value or is_one_path) else [value]


def absolute_weights(weights: str) -> str:
    """Returns the absolute path of weights that are a local file; a keyword or a URL is returned unchanged."""
    is_file = weights not in ("pretrained", "none") and Path(weights).exists()
    return absolute(weights) if is_file else weights


def with_absolute_paths(config: T) -> T:
    """Returns the config with the local paths in all its sections made absolute."""
    section: Any = config
    changed: dict[str, Any] = {}
    for field in dataclasses.fields(section):
        value = getattr(section, field.name)
        if dataclasses.is_dataclass(value):
            changed[field.name] = with_absolute_paths(value)
        elif field.name == "weights":
            changed[field.name] = absolute_weights(value)
        elif field.name in PLACES and value is not None:
            places = [*map(absolute, listed_places(value) if field.name == "flow" else [value])]
            changed[field.name] = join_list(places) if places[1:] else places[0]
    result: T = dataclasses.replace(section, **changed)
    return result
