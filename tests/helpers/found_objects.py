"""Reads the objects of an output, and their scores."""

from pathlib import Path
from typing import Any

import pyarrow.parquet as pq

from gwm.config import EvaluateConfig, ReportConfig
from gwm.extras.evaluate.evaluate import evaluate


def scores_of(truth: Path, **scored: str) -> dict[str, Any]:
    output = str(truth.parent.with_name("scores"))
    return evaluate(
        EvaluateConfig(data=str(truth), output=output, report=ReportConfig(num_samples=0), **scored)
    )


def rows_of(output: Path) -> list[dict[str, Any]]:
    return sorted(
        pq.read_table(output / "shards").to_pylist(), key=lambda row: (row["source"], row["frame_index"])
    )


def objects_of(row: dict[str, Any]) -> list[tuple[Any, ...]]:
    return [*zip(row["object_confidences"], row["object_boxes"], row["objects_rle"], strict=True)]
