"""Loads a command's config: its defaults, overridden by a YAML file, and then by arguments or Python values.

Files and `key=value` arguments are text, which pydantic converts to each option's type. Python values stay as they are.
Of two arguments with the same key, the later one counts.
"""

import dataclasses
import difflib
import math
import os
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cache, reduce
from operator import getitem
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, TypeVar

import yaml

from gwm.common.config_files import NULLS, read_config_files
from gwm.common.console import printable, public_values
from gwm.common.errors import GwmError
from gwm.common.list_syntax import join_list, split_list
from gwm_model.config import STATE

if TYPE_CHECKING:
    from pydantic import TypeAdapter

T = TypeVar("T")

Options = Mapping[str, Any]
"""Python values by the dotted names of their options, as `python_options` returns them."""

NO_OPTIONS: Options = MappingProxyType({})
TO_BE_GIVEN = "???"
"""Shown in place of a value that has no default."""


def load_config(cls: type[T], path: str | None, words: Sequence[str], options: Options = NO_OPTIONS) -> T:
    """Returns the config that a YAML file, `key=value` arguments and Python values give, as a frozen dataclass.

    Raises GwmError for an unknown key, or an invalid or missing value.
    """
    values = merged_values(cls, path, words, options)
    missing = " and ".join(f"{key}=" for key, value in values.items() if value == TO_BE_GIVEN)
    if missing:
        raise GwmError(f"Give {missing}, on the command line or in a file.")
    config: T = _checked(cls, values)
    return config


def config_yaml(cls: type[Any], path: str | None, words: Sequence[str]) -> str:
    """Returns the merged config as YAML for display: without secrets, and with `???` for missing values."""
    values = _options_of(_checked(cls, merged_values(cls, path, words)))
    return str(yaml.safe_dump(public_values(values), sort_keys=False, allow_unicode=True, width=math.inf))


def as_yaml(config: Any, *, without: Collection[str] = ()) -> str:
    """Returns a config as YAML that `load_config` can read, `without` the options of some dotted names."""
    values = _options_of(config)
    for name in without:
        *sections, option = name.split(".")
        del reduce(getitem, sections, values)[option]
    return str(yaml.safe_dump(values, sort_keys=False, width=math.inf))


def option_names(section: Any) -> list[str]:
    """Returns the names of a config's or a section's fields, without the state that gwm sets itself."""
    return [field.name for field in dataclasses.fields(section) if field.metadata != STATE]


def _options_of(config: Any) -> dict[str, Any]:
    """Returns the values of a config's options, with a dict for each section."""
    values = {name: getattr(config, name) for name in option_names(config)}
    return {
        name: _options_of(each) if dataclasses.is_dataclass(each) else each for name, each in values.items()
    }


@cache
def type_adapter(cls: Any) -> "TypeAdapter[Any]":
    """Returns the pydantic adapter that validates a dataclass and generates its JSON Schema."""
    from pydantic import ConfigDict, TypeAdapter, with_config  # here, because `gwm --help` needs none of it

    strict = ConfigDict(
        extra="forbid", allow_inf_nan=False, coerce_numbers_to_str=True, use_attribute_docstrings=True
    )
    return TypeAdapter(with_config(strict)(cls))


def _checked(cls: Any, values: Mapping[str, Any]) -> Any:
    """Builds the dataclass from `values`. Raises GwmError for a wrong type, or a value that the dataclass rejects."""
    from pydantic import ValidationError

    try:
        return type_adapter(cls).validate_python(values)
    except ValidationError as found:
        error = found.errors()[0]
    # Raised out here: --debug would show pydantic's error as well, and with it values that may hold secrets.
    key = ".".join(map(str, error["loc"]))
    key = re.sub(r"\.(int|float)$", "", key)  # pydantic names the first type of a union
    if error["type"] == "value_error":
        raise GwmError(printable(f"Impossible value{key and f' in {key}'}: {error['ctx']['error']}."))
    raise GwmError(f"Wrong value for '{key}': {error['msg']}.")


def merged_values(
    cls: type[Any], path: str | None, words: Sequence[str], options: Options = NO_OPTIONS
) -> dict[str, Any]:
    """Returns the unvalidated options by section: the defaults, overridden by files, arguments and Python values.

    A required option that is still missing has the value TO_BE_GIVEN.
    """
    needed = {field.name for field in dataclasses.fields(cls) if field.default is dataclasses.MISSING}
    values = _options_of(cls(**dict.fromkeys(needed, TO_BE_GIVEN)))
    layers = read_config_files(path)
    names = dict.fromkeys(name.partition(".")[0] for layer in layers for name in layer)
    unknown = [printable(name) for name in names if name not in values]
    if len(unknown) > 1:
        raise GwmError(
            f"This command has no keys '{unknown[0]}' and '{unknown[1]}': check their spelling in {path}, and that "
            "this file is not the config of another command."
        )
    for layer in [*layers, *map(_option_of, words)]:
        _override(values, layer, split_list)
    _override(values, options, lambda text: [text])
    return values


def _override(
    values: dict[str, Any], layer: Options, as_list: Callable[[str], list[str]], section: str = ""
) -> None:
    """Sets the options of `layer` in `values`. `as_list` gives the items of a text that is given for a list."""
    for dotted, given in layer.items():
        name, dot, rest = dotted.partition(".")
        key, value = f"{section}{name}", {rest: given} if dot else given
        if name not in values:
            near = difflib.get_close_matches(name.lower(), values, n=1, cutoff=0.5)
            hint = f"did you mean '{section}{near[0]}'?" if near else f"choose {', '.join(sorted(values))}."
            raise GwmError(f"Unknown key '{printable(key)}': {hint}")
        match values[name], value:
            case dict(inner), dict() | None:
                _override(inner, value or {}, as_list, f"{key}.")
            case dict(inner), _:
                raise GwmError(
                    f"'{key}' is a section: name one of its options, as {key}.{next(iter(inner))}=."
                )
            case _, dict():
                raise GwmError(f"'{key}' is an option, not a section: give it a value, as {key}=.")
            case tuple() | list(), str() | None:
                values[name] = as_list(value) if value else []
            case _, [str(), *others] if key == "flow" and all(isinstance(each, str) for each in others):
                values[name] = join_list(value) if others else value[0]  # as an output records its flow
            case _:
                values[name] = None if value == "" else value


def _option_of(word: str) -> Options:
    """Parses `a.b=1` into {"a.b": "1"}."""
    key, equals, value = word.partition("=")
    if not equals or not key:
        raise GwmError(f"Expected key=value, got '{printable(word)}'.")
    return {key: None if value in NULLS else value}


def python_options(keywords: Mapping[str, Any], section: str = "") -> dict[str, Any]:
    """Returns the keywords of a Python call, in which a dict is a section, as plain values under dotted names."""
    options: dict[str, Any] = {}
    for name, value in keywords.items():
        if isinstance(value, Mapping):
            options |= python_options(value, f"{section}{name}.")
        else:
            options[f"{section}{name}"] = _plain(value)
    return options


def _plain(value: Any) -> Any:
    """Returns a number, text, list or None for a Python value, such as a path, an array or a device of torch."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    match value:
        case None | int() | float() | str():
            return value
        case bytes() | os.DirEntry():
            return os.fsdecode(value)
        case set() | frozenset():  # their order changes with each run, and an output records it
            return sorted(map(_plain, value), key=str)
        case Iterable():
            return [_plain(each) for each in value]
        case _:
            return str(value)
