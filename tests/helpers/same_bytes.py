"""Compares the files of two runs. A mismatch may be rare, so it is described, and its files are kept."""

import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from safetensors.numpy import load


def assert_same_files(found: Mapping[str, bytes], expected: Mapping[str, bytes], folder: Path) -> None:
    """Fails unless both have the same files, and then copies `folder` to where pytest does not delete it."""
    if found == expected:
        return
    kept = shutil.copytree(folder, tempfile.mkdtemp(prefix="gwm-mismatch-"), dirs_exist_ok=True)
    own, others = sorted(found.keys() - expected.keys()), sorted(expected.keys() - found.keys())
    pairs = [(name, name) for name in sorted(found.keys() & expected.keys()) if found[name] != expected[name]]
    networks = ([name for name in names if name.endswith(".safetensors")] for names in (own, others))
    pairs += zip(*networks, strict=False)  # a per-camera network is named by its content
    lines = [f"{name}: {_difference(name, found[name], expected[other])}" for name, other in pairs]
    pytest.fail("\n".join([f"The runs differ; see {kept}.", *lines, f"extra: {own}", f"missing: {others}"]))


def _difference(name: str, one: bytes, other: bytes) -> str:
    """Names the tensors or columns that differ, or else the first byte."""
    if name.endswith(".safetensors"):
        a, b = load(one), load(other)
        alike = [key for key in a if key in b and a[key].shape == b[key].shape]
        gaps = {
            key: np.abs(a[key].astype(float) - b[key]).max()
            for key in alike
            if a[key].tobytes() != b[key].tobytes()
        }
        return ", ".join(
            [*(f"{key} by {gap:.3g}" for key, gap in sorted(gaps.items())), *{*a, *b} - {*alike}]
        )
    if name.endswith(".parquet"):
        a, b = (pq.read_table(pa.BufferReader(each)).to_pydict() for each in (one, other))
        return ", ".join(key for key in a | b if a.get(key) != b.get(key)) or "its metadata"
    first = next((at for at, (x, y) in enumerate(zip(one, other, strict=False)) if x != y), None)
    return f"{len(one)} and {len(other)} bytes, first difference at {first}"
