"""Loads a command's config: its defaults, overridden by a YAML file, and then by `key=value` arguments.

Files and arguments are read as text, and pydantic converts each value to its field's type: `output: 0012` stays a name,
and `learning_rate: 1e-5` is a number, whatever YAML would make of them.

Environment variables never override options implicitly, because a job would then depend on something that neither its
command nor its file shows. A file can refer to a variable explicitly, as `${NAME}`.
"""

import contextlib
import dataclasses
import difflib
import math
import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from importlib.metadata import PackageNotFoundError, files
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import yaml
from yaml.error import MarkedYAMLError
from yaml.reader import ReaderError

from gwm.common.console import DISTRIBUTION, without_secrets
from gwm.common.errors import GwmError
from gwm.common.limits import MAX_CONFIG_BYTES
from gwm_model.errors import first_line

if TYPE_CHECKING:
    from pydantic import TypeAdapter

T = TypeVar("T")

EXTENDS = "extends"
"""The key by which a config file names the base file that it overrides."""
TO_BE_GIVEN = "???"
"""Shown in place of a value that has no default."""


def load_config(cls: type[T], path: str | None, words: Sequence[str]) -> T:
    """Returns the config that a YAML file and `key=value` arguments give, as a frozen dataclass.

    `conf/NAME` means the file that ships with gwm, unless that path exists locally. A file with `extends: OTHER.yaml`
    (relative to itself) overrides that file. Raises GwmError for an unknown key, or an invalid or missing value.
    """
    values = merged_values(cls, path, words)
    missing = " and ".join(f"{key}=" for key, value in values.items() if value == TO_BE_GIVEN)
    if missing:
        raise GwmError(f"Give {missing}, on the command line or in a file.")
    config: T = _checked(cls, values)
    return config


def config_yaml(cls: type[Any], path: str | None, words: Sequence[str]) -> str:
    """Returns the merged config as YAML for display: without secrets, and with `???` for missing values."""
    return without_secrets(as_yaml(_checked(cls, merged_values(cls, path, words))))


def as_yaml(config: Any) -> str:
    """Returns a whole config as YAML that `load_config` can read. No line is folded, which could split a password."""
    return str(
        yaml.safe_dump(dataclasses.asdict(config), sort_keys=False, allow_unicode=True, width=math.inf)
    )


@cache
def type_adapter(cls: Any) -> "TypeAdapter[Any]":
    """Returns the pydantic adapter that validates a dataclass and generates its JSON Schema."""
    from pydantic import ConfigDict, TypeAdapter, with_config  # here, because `gwm --help` needs none of it

    strict = ConfigDict(extra="forbid", allow_inf_nan=False, use_attribute_docstrings=True)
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
        raise GwmError(f"Impossible value{key and f' in {key}'}: {error['ctx']['error']}.")
    raise GwmError(f"Wrong value for '{key}': {error['msg']}.")


def merged_values(cls: type[Any], path: str | None, words: Sequence[str]) -> dict[str, Any]:
    """Returns the unvalidated options by section: the defaults, overridden by files, then by `key=value` arguments.

    A required option that is still missing has the value TO_BE_GIVEN.
    """
    needed = {field.name for field in dataclasses.fields(cls) if field.default is dataclasses.MISSING}
    values = dataclasses.asdict(cls(**dict.fromkeys(needed, TO_BE_GIVEN)))
    layers = _files(path)
    names = dict.fromkeys(name for layer in layers for name in layer)
    unknown = [name for name in names if name not in values]
    if len(unknown) > 1:
        raise GwmError(
            f"This command has no keys '{unknown[0]}' and '{unknown[1]}': check their spelling in {path}, and that "
            "this file is not the config of another command."
        )
    for layer in [*layers, *map(_nested, words)]:
        _replace(values, layer)
    return values


def _replace(values: dict[str, Any], layer: Mapping[str, Any], section: str = "") -> None:
    for name, value in layer.items():
        key = f"{section}{name}"
        if name not in values:
            near = difflib.get_close_matches(str(name), values, n=1, cutoff=0.5)
            hint = f"did you mean '{section}{near[0]}'?" if near else f"choose {', '.join(sorted(values))}."
            raise GwmError(f"Unknown key '{key}': {hint}")
        match values[name], value:
            case dict(inner), dict():
                _replace(inner, value, f"{key}.")
            case dict(inner), _:
                raise GwmError(
                    f"'{key}' is a section: name one of its options, as {key}.{next(iter(inner))}=."
                )
            case tuple() | list(), str():
                values[name] = _as_list(value)
            case _:
                values[name] = None if value in ("", "~", "null") else value


def _as_list(text: str) -> tuple[str, ...]:
    """Parses `[a, b]`, `['a', 'b']`, `(a,b)` or `a,b` into its items."""
    text = text.strip()
    inside = text[1:-1] if text[:1] + text[-1:] == "()" else text.strip("[]")
    items = (re.sub(r"^(['\"])(.*)\1$", r"\2", part.strip()) for part in inside.split(","))
    return tuple(filter(None, items))


def _nested(word: str) -> Any:
    """Parses `a.b=1` into {"a": {"b": "1"}}."""
    key, equals, value = word.partition("=")
    if not equals or not key:
        raise GwmError(f"Expected key=value, got '{word}'.")
    nested: Any = value
    for name in reversed(key.split(".")):
        nested = {name: nested}
    return nested


def _files(path: str | None) -> list[dict[str, Any]]:
    """Returns the contents of a config file and of the files that it extends, base file first."""
    found: dict[str, dict[str, Any]] = {}
    path = path and _own_file(path)
    while path:
        if path in found:
            raise GwmError(f"The configuration file {path} extends itself.")
        found[path] = _read_yaml(path)
        base = found[path].pop(EXTENDS, None)
        path = base and str((Path(path).parent / str(base)).resolve())
    return list(reversed(found.values()))


def _own_file(path: str) -> str:
    """Returns `path`, or for a `conf/NAME` that does not exist locally, the file in gwm's checkout or wheel."""
    if Path(path).exists() or not path.startswith("conf/"):
        return path
    own = [Path(__file__).parents[3] / path]
    with contextlib.suppress(PackageNotFoundError):
        own += [
            Path(str(file.locate())) for file in files(DISTRIBUTION) or () if file.match(f"share/gwm/{path}")
        ]
    return next((str(file.resolve()) for file in own if file.is_file()), path)


def _read_yaml(path: str) -> dict[str, Any]:
    try:
        with Path(path).open("rb") as file:
            values = yaml.load(file.read(MAX_CONFIG_BYTES), Loader=_TextLoader) or {}  # noqa: S506
    except KeyError as error:
        raise GwmError(f"{path} names {error}, which is no variable of the environment.") from error
    except ReaderError as error:
        raise GwmError(f"Cannot read the configuration file {path}: save it as UTF-8 text.") from error
    except (OSError, ValueError, RecursionError, yaml.YAMLError) as error:
        mark = getattr(error, "problem_mark", None)
        line = f", line {mark.line + 1}" if mark else ""
        problem = getattr(error, "problem", None) or getattr(error, "strerror", None) or first_line(error)
        raise GwmError(f"Cannot read the configuration file {path}{line}: {problem}.") from error
    if not isinstance(values, dict):
        raise GwmError(f"{path} is not a configuration: expected lines of the form 'key: value'.")
    return values


class _TextLoader(yaml.SafeLoader):  # type: ignore[misc]  # yaml has no types
    """Reads every value as text, and expands ${NAME} or ${oc.env:NAME} from the environment."""

    yaml_implicit_resolvers: dict[str, Any] = {}  # noqa: RUF012  # those that see numbers in texts

    def construct_scalar(self, node: Any) -> str:
        text = super().construct_scalar(node)
        return re.sub(r"\$\{(?:oc\.env:)?(.*?)\}", lambda found: os.environ[found[1]], text)

    def construct_mapping(self, node: Any, deep: bool = False) -> Any:
        mapping = super().construct_mapping(node, deep)
        twice = Counter(key.value for key, _ in node.value) - Counter(mapping.keys())
        if twice:
            raise MarkedYAMLError(problem=f"{', '.join(twice)} is there twice", problem_mark=node.start_mark)
        return mapping


def as_overrides(values: Mapping[str, Any], section: str = "") -> Iterator[str]:
    """Yields nested options as the `key=value` arguments of a command line."""
    for name, value in values.items():
        match value:
            case Mapping():
                yield from as_overrides(value, f"{section}{name}.")
            case list() | tuple():
                yield f"{section}{name}=[{','.join(map(str, value))}]"
            case _:
                yield f"{section}{name}={'null' if value is None else value}"
