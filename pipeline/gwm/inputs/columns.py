"""Carries columns of the user's tables into the mask shards: the key, and `keep_columns`."""

import json
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from urllib.parse import unquote

import pyarrow as pa

from gwm.inputs.kinds import Columns, Value, is_web
from gwm.inputs.web import with_public_urls

KEY = "key"
"""A column of this name is the input's key, as in the tables of img2dataset."""
TYPES = ("bool", "int64", "uint64", "double")
"""The Arrow types tried for a kept column, narrowest first. A column that fits none is stored as text."""
HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"
"""Stands for null in the name of a partition's folder."""
WHOLE_NUMBER = re.compile(r"0|-?[1-9][0-9]{0,17}")
"""Matches the integers that lose nothing as numbers, unlike 007."""


def kept(row: Mapping[str, object], names: Sequence[str]) -> Columns:
    """Returns the (name, value) pairs of the named columns that a row has."""
    return tuple((name, plain(row[name])) for name in names if name in row)


def partition_columns(url: str, names: Sequence[str]) -> Columns:
    """Returns those of the named columns that a table has from its Hive partitions, folders such as `label=cat`."""
    path = unquote(url.partition("?")[0]) if is_web(url) else url
    folders = (folder.partition("=") for folder in path.split("/")[:-1])
    return kept({unquote(name): _partition_value(text) for name, mark, text in folders if mark}, names)


def _partition_value(text: str) -> Value:
    if text == HIVE_NULL:
        return None
    return int(text) if WHOLE_NUMBER.fullmatch(text) else unquote(text)


def hash_of(*said: object) -> int:
    """Returns a `Source.row_hash`: 32 bits that are not all zero, and are the same in every process."""
    return zlib.crc32(ascii(said).encode()) or 1


def plain(value: object) -> Value:
    """Converts a cell for storage: numbers and None are unchanged, URLs lose their secrets, the rest becomes text."""
    if isinstance(value, str):
        return with_public_urls(value.encode(errors="backslashreplace").decode())
    if value is None or isinstance(value, int | float):
        return value
    if isinstance(value, list | dict):
        return json.dumps(_nested(value), ensure_ascii=False)
    return value.hex() if isinstance(value, bytes) else str(value)


def _nested(value: object) -> object:
    if isinstance(value, dict):
        return {str(plain(name)): _nested(each) for name, each in value.items()}
    return [*map(_nested, value)] if isinstance(value, list) else plain(value)


def type_of(values: Iterable[Value]) -> str:
    """The name of the Arrow type that holds all these values."""
    given = [value for value in values if value is not None]
    return next((name for name in TYPES if given and all(_fits(value, name) for value in given)), "string")


def column_of(values: Iterable[Value], type_name: str) -> pa.Array:
    """Returns the values as an Arrow array of this type. Values that do not fit the type become null."""
    if type_name == "string":
        return pa.array([each if each is None else str(each) for each in values], pa.string())
    return pa.array(
        [each if _fits(each, type_name) else None for each in values], pa.type_for_alias(type_name)
    )


def misfit_notes(rows: Sequence[Columns], types: Sequence[tuple[str, str]]) -> list[str]:
    """Returns a warning for each kept column in which a value of these rows does not fit the column's type."""
    by_name = dict(types)
    lost = {
        name
        for row in rows
        for name, value in row
        if value is not None and by_name.get(name, "string") != "string" and not _fits(value, by_name[name])
    }
    return [
        f"gwm: keep_columns: the first rows made {name} a column of {by_name[name]}, so later values of "
        "another type are left empty."
        for name in sorted(lost)
    ]


def _fits(value: Value, type_name: str) -> bool:
    if isinstance(value, bool):
        return type_name == "bool"
    if isinstance(value, int):
        ranges = {"int64": range(-(2**63), 2**63), "uint64": range(2**64), "double": range(-(2**53), 2**53)}
        return value in ranges.get(type_name, ())
    return isinstance(value, float) and type_name == "double"
