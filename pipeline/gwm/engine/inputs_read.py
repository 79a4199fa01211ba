"""Describes the videos or images that a job has read, from the manifest of its output, as a dataset for MLflow."""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

import numpy as np

from gwm.common.fingerprint import digest
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ANY_SIZE, KEY, ShardEntry
from gwm.resume.failed_inputs import is_of_inputs
from gwm.resume.to_do import JobInputs
from gwm.tracking.mlflow_run import DatasetUse


def inputs_read(inputs: JobInputs, output: Dataset, shards: Iterable[ShardEntry]) -> DatasetUse:
    """Counts a job's files that have results. Their names and sizes give the digest, whichever command read them."""
    entries = filter(is_of_inputs(output, inputs.spec), chain(shards, output.skipped()))
    num_files = names = sizes = 0
    for keys in _distinct_keys(entries):
        hashes: Any = keys["name"]
        own = keys[inputs.is_mine(hashes)]
        num_files += len(own)
        # Sums depend neither on the order of the files nor on their chunks.
        names = (names + int(own["name"].sum())) % 2**64
        sizes += int((own["size"] & ANY_SIZE).sum())
    return DatasetUse(
        url=inputs.spec,
        digest=digest({"names": names, "sizes": sizes}),
        profile={"num_files": num_files},
        context="input",
    )


def _distinct_keys(entries: Iterable[ShardEntry]) -> Iterator[np.ndarray]:
    """Yields the keys of each chunk of images, and that of each video or archive once."""
    seen = set[bytes]()
    for entry in entries:
        if entry.keys not in seen:
            yield np.frombuffer(entry.keys, KEY)
        if entry.video_units:
            seen.add(entry.keys)
