"""Handles the positional arguments IN and OUT: `gwm segment a b` means `gwm segment images=a output=b`."""

import os
import posixpath
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from glob import escape, glob
from pathlib import Path
from typing import Any

from gwm.cli.schema import PLACES
from gwm.common.errors import GwmError
from gwm.common.load_config import TO_BE_GIVEN
from gwm.formats.dataset import kind_of
from gwm.inputs.kinds import is_web
from gwm.inputs.pattern_roots import is_literal_folder
from gwm.io import config_paths, storage
from gwm.tracking.registered_model import PREFIX, is_named, is_registered

KEY = re.compile(r"([a-z_][a-z0-9_.]*)=")
PATHS = ("videos", "images", "flow", "masks", "data", "model", "initial_model", "output")
"""The options that name files, folders or buckets."""
RESULTS = {
    "prepare": "flow",
    "train": "model",
    "adapt": "model",
    "distill": "detector",
    "segment": "masks",
    "evaluate": "scores",
}
"""What each command produces, which is the suffix of its default output name."""
TABLES = ("counts", "videos", "events", "tracks", "objects")
FORMATS = {"coco": ".json", "prompts": ".jsonl", "onnx": ".onnx", "torch_export": ".pt2", "cvat": ".xml"}
FORMATS |= {name: f"-{name}.json" for name in ("youtube_vis", "label_studio")}
FORMATS |= {name: f"-{name}.csv" for name in TABLES}
FORMATS |= {"onnx_network": "-network.onnx", "parquet": ".parquet"}
"""The ending of the default output name for each export format that is a single file."""
READ_ONLY = ("hf", "http", "https")
"""Protocols that gwm only reads; results of such inputs go to the current folder."""


def first_value(values: Mapping[str, Any], keys: Sequence[str]) -> Any:
    """Returns the value of the first of `keys` that the user gave, or None."""
    return next((values[key] for key in keys if values[key] not in (None, TO_BE_GIVEN)), None)


def input_of(command: str, config: Any) -> str:
    """Returns a config's input: the value of the command's first positional argument."""
    keys = next(iter(PLACES[command].values()))
    return str(first_value({key: getattr(config, key) for key in keys}, keys))


def with_keys(command: str, words: Sequence[str]) -> list[str]:
    """Returns all arguments as `key=value`. Positional ones get, in order, the command's input and output keys left."""
    words = _with_whole_lists(words)
    named = [word for word in words if KEY.match(word)]
    keys = {word.partition("=")[0] for word in named}
    free = [choice for choice in PLACES[command].values() if not keys.intersection(choice)]
    places = _as_typed([word for word in words if not KEY.match(word)])
    if len(places) > len(free) and all(map(os.path.isfile, places[:2])):
        raise GwmError(
            f"gwm {command} takes one input: put a pattern in quotes, such as 'photos/*.jpg', or name a folder."
        )
    if len(places) > len(free):
        raise GwmError(
            f"'{places[len(free)]}' is one argument too many for gwm {command} {' '.join(PLACES[command])}: any other "
            "option needs its key and an equals sign before its value."
        )
    return [
        f"{key_of(choice, place)}={tidy_path(place)}" for choice, place in zip(free, places, strict=False)
    ] + [
        f"{key}={tidy_path(value)}" if key in PATHS and value else f"{key}={value}"
        for key, _, value in (word.partition("=") for word in named)
    ]


def beside(source: str, ending: str) -> str:
    """Returns a default output name beside the input: `photos-masks` for `photos`. A file's name loses its suffix.

    The output of a glob pattern is named after its folder. For READ_ONLY protocols, it is in the current folder.
    """
    source = config_paths.listed_places(source)[0]
    while _looks_like_pattern(source) and not _is_literal(source):
        source = posixpath.dirname(source) or "."
    return _with_ending(source, ending)


def _looks_like_pattern(path: str) -> bool:
    """Whether the last name of a path has a character of patterns."""
    return not set("*?[{").isdisjoint(posixpath.basename(path))


def _is_literal(path: str) -> bool:
    """Whether a path that looks like a pattern is the name of a file or folder."""
    if is_web(path) or "*" in posixpath.basename(path):
        return False
    with suppress(GwmError):  # the machine that submits a job may have no access to the bucket
        return is_literal_folder(path) if storage.is_folder(path) else storage.exists(path)
    return False


def _with_ending(source: str, ending: str) -> str:
    """Returns the name of an output beside a file or folder."""
    protocol, is_remote, rest = source.partition("://")
    if is_registered(source):
        source = re.sub(r"\W", "-", source.removeprefix(PREFIX))
    elif protocol in READ_ONLY:
        source = posixpath.basename(rest)
    elif is_remote and "/" not in rest:
        raise GwmError(f"Name an output too: gwm cannot derive one from {source}.")
    elif posixpath.basename(source) in ("", ".", ".."):
        return os.path.relpath(f"{storage.absolute(source)}{ending}")
    if is_remote or os.path.isfile(source):  # noqa: PTH113  a Path raises for a long pattern
        source = posixpath.splitext(source)[0]
    return f"{source}{ending}"


def _with_whole_lists(words: Sequence[str]) -> list[str]:
    """Returns the arguments, with `key=[a,` and `b]` joined again where a shell has split a list at its spaces."""
    joined = list[str]()
    for word in words:
        if joined and re.fullmatch(rf"({KEY.pattern})?\[[^]]*", joined[-1]) and not KEY.match(word):
            joined[-1] += f" {word}"
        else:
            joined.append(word)
    return joined


def _as_typed(places: list[str]) -> list[str]:
    """Undoes shell globbing: returns the positional arguments with `photos/*.jpg` in place of the files it matched."""
    for files, rest in ((places, []), (places[:-1], places[-1:])):
        if len(files) < 2 or not all(map(os.path.isfile, files)):
            continue
        folder = posixpath.dirname(files[0])
        pattern = f"*{Path(files[0]).suffix}"
        matched = glob(posixpath.join(escape(folder), pattern))  # noqa: PTH207  Path.glob also finds hidden files
        if {*matched} == {*files}:
            return [posixpath.join(folder, pattern), *rest]
    return places


def key_of(choices: tuple[str, ...], place: str) -> str:
    """Returns the option that a positional argument sets. If several are possible, the files at its path decide."""
    kind = None if len(choices) == 1 else "model" if is_named(place) else kind_of(place)
    return kind if kind in choices else choices[0]


def tidy_path(place: str) -> str:
    """Normalises a path or URL: drops a trailing slash, and converts Windows separators to forward slashes."""
    return (
        place.rstrip("/")
        if "://" in place or config_paths.listed_places(place) != [place]
        else posixpath.normpath(place.replace(os.sep, "/"))
    )
