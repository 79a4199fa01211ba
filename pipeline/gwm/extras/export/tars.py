"""Writes images and their masks as the tar files of a WebDataset.

A sample has `KEY.jpg`, `KEY.mask.png` with the values 0 and 255, and `KEY.json`, which describes it and has its kept
columns. Threads encode the samples of a shard each into a temporary file, so that no shard's images are held in memory.
"""

import json
import math
import posixpath
import tarfile
from collections import Counter
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import closing
from itertools import chain, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, BinaryIO, NamedTuple

from gwm.config import ExportConfig
from gwm.extras.export.model_name import metadata_of_masks
from gwm.extras.export.shards import (
    map_shards,
    mask_dataset,
    mask_of,
    misnumbered_shards,
    original_inputs,
    read_jpegs,
    rows_to_export,
)
from gwm.extras.export.written import ExportFolder
from gwm.formats.manifest import unit_of
from gwm.formats.masks import ROW_FIELDS, MaskRow
from gwm.formats.names import safe_key
from gwm.inputs.columns import KEY
from gwm.inputs.kinds import KINDS, suffix_of
from gwm.inputs.tables import read_columns, read_schema
from gwm.media.pictures import encode_mask_png

DESCRIPTION = ("source", "frame_index", "height_px", "width_px", "area_fraction", "quality")
"""The fields of a mask row that go into KEY.json."""
TEXT_FIELDS = ("txt", "cls")
"""WebDataset's fields for a caption and a class. Kept columns of these names are also files of their sample."""
TAR_SAMPLES, TAR_BYTES = 10_000, 2**30
"""The next tar begins when one has so many samples, or this size."""


class Sample(NamedTuple):
    """A sample's key, and the size of each of its files by its suffix."""

    key: str
    sizes: Mapping[str, int]


def write_webdataset(config: ExportConfig) -> Counter[str]:
    """Writes the tar files `part-00000.tar` and so on; returns the counts for the summary."""
    counts: Counter[str] = Counter()
    folder = ExportFolder(config.output)
    with closing(_samples(config, counts)) as samples:
        for number, first in enumerate(samples):
            with folder.open(f"part-{number:05d}.tar") as file:
                _write_tar(file, chain([first], islice(samples, TAR_SAMPLES - 1)))
    return folder.finish(counts)


def _write_tar(file: BinaryIO, samples: Iterable[tuple[Sample, BinaryIO]]) -> None:
    """Writes samples until there is none left, or the tar is full. A key that it has already gets a number."""
    keys: set[str] = set()
    repeats: Counter[str] = Counter()
    with tarfile.open(fileobj=file, mode="w") as archive:
        for sample, content in samples:
            key = sample.key
            while key in keys:
                repeats[sample.key] += 1
                key = f"{sample.key}~{repeats[sample.key] + 1}"
            keys.add(key)
            for suffix, size_bytes in sample.sizes.items():
                member = tarfile.TarInfo(f"{key}.{suffix}")
                member.size = size_bytes
                archive.addfile(member, content)
            if file.tell() >= TAR_BYTES:
                return


def _samples(config: ExportConfig, totals: Counter[str]) -> Generator[tuple[Sample, BinaryIO]]:
    """Yields each sample with an open file in which its files come next, and adds to the `totals` of the summary."""
    inputs, dataset = original_inputs(config), mask_dataset(config)
    misnumbered = misnumbered_shards(config, inputs)
    kept_names = [name for name, _ in dataset.record.kept_types if name != KEY]
    metadata = metadata_of_masks(config)

    def encode(shard: str) -> tuple[tuple[Path, list[Sample]], Counter[str]]:
        is_left_out = shard in misnumbered
        rows, counts = (
            ([], Counter(errors=misnumbered[shard])) if is_left_out else rows_to_export(shard, config)
        )
        path, samples = Path(temporary, unit_of(shard)), []
        kept_columns = _kept_columns(shard, rows, kept_names, config)
        with path.open("wb") as file:
            for row, jpeg, kept in zip(rows, read_jpegs(inputs, rows), kept_columns, strict=True):
                description = {name: getattr(row, name) for name in DESCRIPTION}
                description |= {KEY: row.source if row.key is None else row.key, **metadata, **kept}
                files = {
                    "jpg": jpeg,
                    "mask.png": encode_mask_png(mask_of(row, config.decode)),
                    "json": json.dumps(description).encode(),
                    **{name: str(kept[name]).encode() for name in TEXT_FIELDS if kept.get(name) is not None},
                }
                samples.append(Sample(_key_of(row), {suffix: file.write(files[suffix]) for suffix in files}))
        return (path, samples), counts

    with (
        TemporaryDirectory(prefix="gwm-") as temporary,
        closing(map_shards([*dataset.shards()], encode, totals)) as shards,
    ):
        for path, samples in shards:
            with path.open("rb") as content:
                yield from ((sample, content) for sample in samples)
            path.unlink()


def _kept_columns(
    shard: str, rows: Sequence[MaskRow], names: Sequence[str], config: ExportConfig
) -> list[dict[str, Any]]:
    """Returns the values of `keep_columns` for these rows of a shard, under the names that they have there."""
    if not (rows and names):
        return [{} for _ in rows]
    stored = read_schema(shard, config.decode).names if set(names) & set(ROW_FIELDS) else ()
    names = [f"input_{name}" if name in ROW_FIELDS and f"input_{name}" in stored else name for name in names]
    columns = read_columns(shard, ["source", *names], config.decode)
    places = {source: place for place, source in enumerate(columns["source"])}  # a video's frames share them
    return [{name: _for_json(columns[name][places[row.source]]) for name in names} for row in rows]


def _for_json(value: object) -> object:
    """Returns None for a number that JSON cannot hold, and any other value as it is."""
    return None if isinstance(value, float) and not math.isfinite(value) else value


def _key_of(row: MaskRow) -> str:
    """Returns a sample's key: the input's key, or its path without the suffix, and for a frame also its number.

    Dots in its last part become underscores, because WebDataset ends a key at the first of them.
    """
    key = row.key or row.source
    if suffix_of(key) in KINDS:
        key = posixpath.splitext(key)[0]
    if row.frame_index is not None:
        key = f"{key}/{row.frame_index:05d}"
    folder, name = posixpath.split(safe_key(key.rpartition("://")[2].lstrip("/")))
    return posixpath.join(folder, name.replace(".", "_"))
