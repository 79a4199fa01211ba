"""The paths in a config, which workers in other folders need as absolute ones."""

import dataclasses
from pathlib import Path
from typing import Any, TypeVar

from gwm.io.storage import absolute

T = TypeVar("T")

PLACES = ("output", "flow", "model", "initial_model", "files", "images", "videos", "examples", "validation")
"""Values of configurations that are paths, or patterns of some."""


def listed_places(value: str) -> list[str]:
    """The places of an option that is written as a list, `[a, b]`; else the one that it names."""
    is_list = value.startswith("[") and value.endswith("]") and "," in value
    return [each.strip() for each in value[1:-1].split(",") if each.strip()] if is_list else [value]


def absolute_weights(weights: str) -> str:
    """The path of weights made absolute, if they are a local file; a word or a URL as it is."""
    is_file = weights not in ("pretrained", "none") and Path(weights).exists()
    return absolute(weights) if is_file else weights


def with_absolute_paths(config: T) -> T:
    """The configuration, with all its sections, with local paths made absolute: workers have folders of their own."""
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
            changed[field.name] = f"[{','.join(places)}]" if places[1:] else places[0]
    result: T = dataclasses.replace(section, **changed)
    return result
