"""Runs `gwm prepare` under a frame budget."""

import json
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq

from gwm.cli.main import main


def prepare(folder: Path, *words: str) -> tuple[dict[str, Any], set[tuple[str, int]]]:
    """The summary, and the frames that have flow."""
    plain = ["estimate_flow.estimator=dis", "decode.short_side_px=null"]
    assert main(["prepare", str(folder / "videos"), str(folder / "flow"), *plain, *words]) == 0
    rows = pq.read_table(folder / "flow/shards", columns=["video", "frame_index"]).to_pylist()
    frames = {(row["video"], row["frame_index"]) for row in rows}
    assert len(frames) == len(rows)
    return json.loads((folder / "flow/summary.json").read_text()), frames
