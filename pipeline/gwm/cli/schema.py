"""Generates the JSON Schema of a command's options for editors, and completions for shells."""

import json
import os
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from glob import escape, glob
from pathlib import Path
from typing import Any

import typer

from gwm import config
from gwm.common import placement
from gwm.common.config_files import EXTENDS
from gwm.common.errors import GwmError
from gwm.common.load_config import option_names, type_adapter

CONFIGS: dict[str, Any] = {
    "prepare": config.PrepareConfig,
    "train": config.TrainConfig,
    "adapt": config.AdaptConfig,
    "distill": config.DistillConfig,
    "segment": config.SegmentConfig,
    "evaluate": config.EvaluateConfig,
    "export": config.ExportConfig,
}
"""The config class of each command that takes `key=value` arguments and ends with a result."""
SERVERS = ("serve", "review")
"""The commands that take `key=value` arguments and run a server."""
PLACES: dict[str, dict[str, tuple[str, ...]]] = {
    "prepare": {"IN": ("videos",), "OUT": ("output",)},
    "train": {"FLOW": ("flow",), "MODEL": ("output",)},
    "adapt": {"IN": ("images",), "MODEL": ("output",)},
    "distill": {"IN": ("images",), "MODEL": ("output",)},
    "segment": {"IN": ("images",), "OUT": ("output",)},
    "evaluate": {"MASKS": ("masks", "model"), "TRUTH": ("data",)},
    "export": {"IN": ("masks", "flow", "model"), "OUT": ("output",)},
}
"""Each command's positional arguments, in order, with the options that they may set. The files there decide which."""

Schema = dict[str, Any]
Completions = list[tuple[str, str]]
"""Completion candidates with their descriptions, which some shells show too."""


def config_class(command: str) -> Any:
    """Returns the dataclass of a command's options. Raises GwmError if the command has none."""
    if command == "review":
        from gwm.extras.review.review import ReviewConfig  # imports torch, which takes seconds

        return ReviewConfig
    if command == "serve":
        return config.ServeConfig
    if command not in CONFIGS:
        raise GwmError(f"'{command}' has no configuration: choose {', '.join([*CONFIGS, *SERVERS])}.")
    return CONFIGS[command]


def config_schema(command: str) -> Schema:
    """Returns the JSON Schema of a command's options. None is required, as `key=value` arguments may give the rest."""
    schema, classes = type_adapter(config_class(command)).json_schema(), vars(config) | vars(placement)
    for name, section in schema["$defs"].items():  # pydantic leaves out the texts of inherited fields
        for base in classes.get(name, object).__mro__[1:-1]:
            for key, inherited in type_adapter(base).json_schema()["properties"].items():
                section["properties"][key] = inherited | section["properties"][key]
    for field in fields(config_class(command)):
        if is_dataclass(field.default):  # a section, which may have state that is no option
            described = schema["properties"][field.name]
            properties = schema["$defs"][described["$ref"].rpartition("/")[2]]["properties"]
            for name in properties.keys() - option_names(field.default):
                del properties[name], described["default"][name]
    if command not in SERVERS:  # they read no file
        schema["properties"][EXTENDS] = {
            "type": "string",
            "description": "The config file that this one overrides, by its path relative to this file.",
        }
    return schema | {"title": f"gwm {command}", "required": []}


def schema_json(command: str) -> str:
    """Returns the JSON Schema of a command's options as text."""
    return json.dumps(config_schema(command), indent=1) + "\n"


def complete_command(ctx: typer.Context) -> list[str]:
    """Returns the command names that complete `gwm schema` or `gwm submit`; a cluster runs no export and no server."""
    if ctx.info_name == "submit":
        return [command for command in CONFIGS if command != "export"]
    return [*CONFIGS, *SERVERS]


def complete_word(ctx: typer.Context, incomplete: str) -> Completions:
    """Returns completions: the command's option keys, and the values of a complete key. Typer filters them by prefix.

    If the list is empty, shells complete file names. That suits positional arguments, and text that starts no key.
    """
    command = ctx.params.get("command") or ctx.info_name  # `gwm submit` is told whose words follow
    if command not in CONFIGS:
        return []
    schema = config_schema(command)
    leaves = dict(_leaves(schema, schema["$defs"], {}))
    match ctx.params.get("words"):
        case [*_, key, "="]:  # bash completes only what is behind `=`, and knows files itself
            choices = _choices(leaves[key]) if key in leaves else None
            return [(value, "") for value in choices or []]
    if not incomplete and len(ctx.params.get("words") or ()) < len(PLACES[command]):
        return []
    key, equals, start = incomplete.partition("=")
    keys = [name for name in leaves if name == key or (name.startswith(key) and not equals)]
    words = [(f"{key}=", leaves[key].get("description", "")) for key in keys if not equals]
    words += [(path, "") for path in _paths(start or key) if keys and not equals]
    if len(keys) == 1:  # even before `=` is typed: behind a single word bash would set a space
        choices = _choices(leaves[keys[0]])
        words += [(f"{keys[0]}={value}", "") for value in (_paths(start) if choices is None else choices)]
    return words


def see_equals_sign() -> None:
    """Tells typer that after the `=` of `key=`, bash completes a new word, which is still empty."""
    words, position = os.environ.get("COMP_WORDS", "").split("\n"), os.environ.get("COMP_CWORD", "")
    if position.isdigit() and words[int(position) :] == ["="]:
        os.environ["COMP_CWORD"] = str(len(words))


def _leaves(
    section: Schema, definitions: Schema, defaults: Schema, prefix: str = ""
) -> Iterator[tuple[str, Schema]]:
    """Yields each option of a section as its dotted key and its schema."""
    for name, value in section["properties"].items():
        default = defaults.get(name, value.get("default"))
        if "$ref" in value:
            inner = definitions[value["$ref"].rpartition("/")[2]]
            yield from _leaves(inner, definitions, default, f"{prefix}{name}.")
        elif name != EXTENDS:
            yield f"{prefix}{name}", value | {"default": default}


def _choices(leaf: Schema) -> list[str] | None:
    """Returns an option's values to complete: all of an enum or a boolean, None for a string, or else the default."""
    alternatives = leaf.get("anyOf", [leaf])
    kinds = [kind.get("type") for kind in alternatives]
    if "enum" in alternatives[0]:
        return list(alternatives[0]["enum"])
    if "boolean" in kinds:
        return ["true", "false"]
    return None if "string" in kinds else [json.dumps(leaf.get("default"), separators=(",", ":"))]


def _paths(start: str) -> list[str]:
    """Returns the local paths that begin with `start`; folders end in a slash."""
    found = [Path(path) for path in sorted(glob(f"{escape(start)}*"))]  # noqa: PTH207  Path.glob takes no /
    return [f"{path}/" if path.is_dir() else str(path) for path in found]
