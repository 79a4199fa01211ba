"""Carries columns of the user's tables into the mask shards: the key, and `keep_columns`."""

import json
import re
import reprlib
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from urllib.parse import unquote

import pyarrow as pa

from gwm.common.errors import UnitError
from gwm.common.text import UNREADABLE
from gwm.inputs.headings import cells_named
from gwm.inputs.kinds import KINDS, Columns, Source, Value, is_web, suffix_of
from gwm.inputs.web import without_credentials

KEY = "key"
"""A column of this name is the input's key, as in the tables of img2dataset."""
TYPES = ("bool", "int64", "uint64", "double")
"""The Arrow types tried for a kept column, narrowest first. A column that fits none is stored as TEXT."""
TEXT = "string"
"""The Arrow type that holds any value."""
WHOLE_NUMBER = re.compile(r"0|-?[1-9][0-9]{0,17}")
"""Matches the integers that lose nothing as numbers, unlike 007."""


def kept(row: Mapping[str, object], names: Sequence[str]) -> Columns:
    """Returns the (name, value) pairs of the named columns that a row has."""
    return tuple((name, plain(cell)) for name, cell in cells_named(names, row).items())


def is_unreadable(cell: object) -> bool:
    """Whether a cell of a text file, which may be a nested value of JSON, has bytes of an unknown encoding."""
    text = json.dumps(cell, ensure_ascii=False) if isinstance(cell, list | dict) else str(cell)
    return UNREADABLE in text


def partition_columns(url: str, names: Sequence[str]) -> Columns:
    """Returns those of the named columns that a table has from its Hive partitions, folders such as `label=cat`.

    Raises UnitError if such a folder's name cannot be decoded.
    """
    path = unquote(url.partition("?")[0]) if is_web(url) else url
    if not names or "=" not in path:
        return ()
    import pyarrow.dataset as ds  # here, because it takes long to import

    # As text, because pyarrow would make 7 of 007.
    partitioning = ds.HivePartitioning(pa.schema(dict.fromkeys(names, pa.string())))
    try:
        texts = ds.get_partition_keys(partitioning.parse(path))
    except ValueError as error:
        raise UnitError("the name of one of its partitions is not UTF-8") from error
    values = {name: int(text) if WHOLE_NUMBER.fullmatch(text or "") else text for name, text in texts.items()}
    return kept(values, names)


def columns_of_partitions(urls: Iterable[str], names: Sequence[str]) -> Iterator[Columns]:
    """Yields the `partition_columns` of a folder's files. An image or a video shows that it is no partitioned table."""
    for url in takewhile(lambda each: suffix_of(each) not in KINDS, urls):
        with suppress(UnitError):  # reading that table says why
            yield partition_columns(url, names)


def hash_of(*said: object) -> int:
    """Returns a `Source.row_hash`: 32 bits that are not all zero, and are the same in every process."""
    return zlib.crc32(ascii(said).encode()) or 1


def plain(value: object) -> Value:
    """Converts a cell for storage: numbers and None are unchanged, URLs lose their secrets, the rest becomes text."""
    if isinstance(value, str):
        return without_credentials(value.encode(errors="backslashreplace").decode())
    if value is None or isinstance(value, int | float):
        return value
    if isinstance(value, list | dict):
        return json.dumps(_nested(value), ensure_ascii=False)
    return value.hex() if isinstance(value, bytes) else str(value)


def _nested(value: object) -> object:
    if isinstance(value, dict):
        return {str(plain(name)): _nested(each) for name, each in value.items()}
    return [*map(_nested, value)] if isinstance(value, list) else plain(value)


def types_of(rows: Iterable[Columns], names: Sequence[str]) -> list[tuple[str, str]]:
    """Returns each named column with the Arrow type that holds all its values."""
    fitting: dict[str, Sequence[str]] = {}
    for row in rows:
        for name, value in dict(row).items():
            if value is not None:
                fitting[name] = [each for each in fitting.get(name, TYPES) if _fits(value, each)]
    return [(name, next(iter(fitting.get(name, ())), TEXT)) for name in dict.fromkeys(names)]


def column_of(values: Iterable[Value], type_name: str) -> pa.Array:
    """Returns the values as an Arrow array of this type. A `misfit`, which only a failed row has, becomes null."""
    if type_name == TEXT:
        return pa.array([each if each is None else str(each) for each in values], pa.string())
    return pa.array(
        [each if _fits(each, type_name) else None for each in values], pa.type_for_alias(type_name)
    )


def misfit(source: Source, types: Sequence[tuple[str, str]]) -> str | None:
    """Returns why an input's kept values cannot be stored in columns of these types, or None if they can."""
    values = dict(source.columns)
    for name, type_name in types:
        value = values.get(name)
        if value is not None and type_name != TEXT and not _fits(value, type_name):
            return (
                f"the {name} of {source.name} is {reprlib.repr(value)}, but the output keeps that column as "
                f"{type_name}: correct the value, or begin a new output with such a row"
            )
    return None


def _fits(value: Value, type_name: str) -> bool:
    if isinstance(value, bool):
        return type_name == "bool"
    if isinstance(value, int):
        ranges = {"int64": range(-(2**63), 2**63), "uint64": range(2**64), "double": range(-(2**53), 2**53)}
        return value in ranges.get(type_name, ())
    return isinstance(value, float) and type_name == "double"
