"""Reads the YAML files of options.

Every value is read as text, for its option's type to convert: `output: 0012` stays a name, and `learning_rate: 1e-5`
is a number, whatever YAML would make of them.

Environment variables never override options implicitly, because a job would then depend on something that neither its
command nor its file shows. A file can refer to a variable explicitly, as `${NAME}`.
"""

import contextlib
import os
import re
from importlib.metadata import PackageNotFoundError, files
from pathlib import Path
from typing import Any

import yaml
from yaml.error import MarkedYAMLError
from yaml.reader import ReaderError

from gwm.common.console import DISTRIBUTION, printable
from gwm.common.errors import GwmError
from gwm.common.limits import MAX_CONFIG_BYTES, MAX_CONFIG_DEPTH, size_in_words
from gwm.common.text import NOT_TEXT, UNREADABLE, text_of
from gwm_model.errors import first_line

EXTENDS = "extends"
"""The key by which a config file names the base file that it overrides."""
MERGE = "<<"
"""The key by which a section of a YAML file takes over the options of other sections."""
NULLS = ("", "~", "null", "Null", "NULL")
"""The ways to write that an option has no value."""
VARIABLE = re.compile(r"\$\{(?:oc\.env:)?([^${}]*)\}")
"""Matches `${NAME}`, and OmegaConf's `${oc.env:NAME}`."""
TOO_LARGE = f"it is larger than {size_in_words(MAX_CONFIG_BYTES)}, the limit for a config"
TOO_DEEP = f"it is nested more than {MAX_CONFIG_DEPTH} deep, the limit for a config"


def read_config_files(path: str | None) -> list[dict[str, Any]]:
    """Returns the options of a config file and of the files that it extends, base file first.

    `conf/NAME` means the file that ships with gwm, unless that path exists locally.
    """
    found: dict[str, dict[str, Any]] = {}
    path = path and _own_file(path)
    while path:
        if path in found:
            raise GwmError(printable(f"The configuration file {path} extends itself."))
        found[path] = _read_options(path)
        base = found[path].pop(EXTENDS, None)
        if base is not None and (not isinstance(base, str) or "\0" in base):
            raise GwmError(printable(f"In {path}, {EXTENDS} must name one file."))
        path = base and os.path.realpath(Path(path).parent / base)
    return list(reversed(found.values()))


def _own_file(path: str) -> str:
    """Returns `path`, or for a `conf/NAME` that does not exist locally, the file in gwm's checkout or wheel."""
    if not path.startswith("conf/") or Path(path).exists():
        return path
    own = [Path(__file__).parents[3] / path]
    with contextlib.suppress(PackageNotFoundError):
        own += [
            Path(str(file.locate())) for file in files(DISTRIBUTION) or () if file.match(f"share/gwm/{path}")
        ]
    return next((str(file.resolve()) for file in own if file.is_file()), path)


def _read_options(path: str) -> dict[str, Any]:
    try:
        values = _read_yaml(path) or {}
    except (OSError, ValueError, OverflowError, RecursionError, yaml.YAMLError) as error:
        mark = getattr(error, "problem_mark", None)
        line = f", line {mark.line + 1}" if mark else ""
        raise GwmError(
            printable(f"Cannot read the configuration file {path}{line}: {_cause(error)}.")
        ) from error
    if not isinstance(values, dict):
        raise GwmError(printable(f"{path} is not a configuration: expected lines of the form 'key: value'."))
    return values


def _cause(error: Exception) -> str:
    """Returns why a file could not be read, as the end of a sentence."""
    match error:
        case ReaderError():
            return "it has a character that YAML does not allow"
        case RecursionError():
            return TOO_DEEP
        case MarkedYAMLError():
            return ", ".join(filter(None, (error.context, error.problem)))
        case _:
            return getattr(error, "strerror", None) or first_line(error)


def _read_yaml(path: str) -> Any:
    with Path(path).open("rb") as file:
        content = file.read(MAX_CONFIG_BYTES + 1)
    if len(content) > MAX_CONFIG_BYTES:
        raise ValueError(TOO_LARGE)
    text = text_of(content)
    if "\0" in text:
        raise ValueError(f"it {NOT_TEXT}")
    document = yaml.compose(text, yaml.BaseLoader)
    return document and _Expansion().value_of(document)


class _Expansion:
    """Turns the nodes of a YAML file into text, lists and dicts, with its aliases and variables written out.

    PyYAML's constructors have no limits, and a few hundred bytes of aliases can stand for a billion values.
    """

    def __init__(self) -> None:
        self._size = 0

    def value_of(self, node: Any, depth: int = 0) -> Any:
        """Returns what a node stands for. Raises MarkedYAMLError if that passes a limit, or has a custom tag."""
        is_scalar = isinstance(node, yaml.ScalarNode)
        self._size += max(1, len(node.value)) if is_scalar else 1
        if self._size > MAX_CONFIG_BYTES:
            raise _error_at(node, f"with its aliases written out, {TOO_LARGE}")
        if depth > MAX_CONFIG_DEPTH:
            raise _error_at(node, TOO_DEEP)
        if node.tag.startswith("!"):  # such as !ENV or !include, which would silently become text
            raise _error_at(node, f"gwm does not know the tag {node.tag}")
        if is_scalar:
            return _text_of(node)
        if isinstance(node, yaml.SequenceNode):
            return [self.value_of(item, depth + 1) for item in node.value]
        return self._section_of(node, depth + 1)

    def _section_of(self, node: Any, depth: int) -> dict[str, Any]:
        options: dict[str, Any] = {}
        for key_node, value_node in node.value:
            key = self.value_of(key_node, depth)
            if not isinstance(key, str):
                raise _error_at(key_node, "a key must be a name")
            if key in options:
                raise _error_at(key_node, f"{key} is there twice")
            options[key] = self.value_of(value_node, depth)
        merged = options.pop(MERGE, [])
        for base in merged if isinstance(merged, list) else [merged]:
            if not isinstance(base, dict):
                raise _error_at(node, f"{MERGE} must name sections")
            options = base | options
        return options


def _text_of(node: Any) -> str | None:
    """Returns a scalar with the values of its variables. It is None for a null without quotation marks."""
    if UNREADABLE in node.value:
        raise _error_at(node, f"a value {NOT_TEXT}")
    try:
        text = VARIABLE.sub(lambda found: os.environ[found[1]], node.value)
    except KeyError as error:
        raise _error_at(node, f"it names {error}, which is no variable of the environment") from error
    return None if text in NULLS and node.style is None else text


def _error_at(node: Any, problem: str) -> Exception:
    error: Exception = MarkedYAMLError(problem=problem, problem_mark=node.start_mark)
    return error
