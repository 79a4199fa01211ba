"""Reads per-file columns from the metadata.jsonl, .csv or .parquet of a Hugging Face image or video folder."""

import posixpath
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache

from gwm.common.console import printable, say_once
from gwm.config import DecodeLimits
from gwm.inputs.columns import kept
from gwm.inputs.kinds import Columns, Source
from gwm.inputs.tables import read_rows
from gwm.io import storage

NAMES = ("metadata.jsonl", "metadata.csv", "metadata.parquet")


class MetadataFiles:
    """Gives files their `keep_columns`, from the nearest metadata file at or above their folder."""

    def __init__(self, root: str, keep_columns: Sequence[str], limits: DecodeLimits) -> None:
        self._root, self._keep, self._limits = root, keep_columns, limits
        self._rows_in = lru_cache(maxsize=32)(self._read)

    def described(self, source: Source) -> Source:
        """Returns an input file with its `keep_columns` values filled in, if a metadata file has a row for it."""
        folder, lacking = posixpath.dirname(source.url), ""
        while f"{folder}/".startswith(f"{self._root.rstrip('/')}/"):
            file, rows = self._rows_in(folder)
            if (columns := rows.get(source.url[len(folder) + 1 :])) is not None:
                return replace(source, columns=columns)
            lacking = lacking or file
            if folder == (folder := posixpath.dirname(folder)):
                break
        if lacking:
            say_once(
                f"gwm: {printable(lacking)} has no row for some files beside it, so their keep_columns are empty."
            )
        return source

    def _read(self, folder: str) -> tuple[str, dict[str, Columns]]:
        files = [url for name in NAMES if storage.exists(url := storage.join(folder, name))]
        if files[1:]:
            say_once(
                f"gwm: keep_columns are read from {printable(files[0])}, and not from {posixpath.basename(files[1])}."
            )
        rows: dict[str, Columns] = {}
        for entry, row in read_rows(files[0], self._limits, self._keep) if files else ():
            path, columns = posixpath.normpath(entry.replace("\\", "/")), kept(row, self._keep)
            if rows.setdefault(path, columns) != columns:
                say_once(
                    f"gwm: {printable(files[0])} has several rows for some files; the first one is used."
                )
        return "".join(files[:1]), rows
