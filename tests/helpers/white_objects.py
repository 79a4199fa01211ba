"""Runs `gwm segment` with the model of the fixture `seen`, which marks white pixels, and reads its results."""

from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from gwm.cli.main import main
from gwm.formats.rle import decode_mask

SIZE = 48, 64
SCENERY = cv2.resize(np.random.default_rng(0).integers(30, 130, (6, 8, 3), np.uint8), SIZE[::-1])


def segment(*options, images="cam.mp4", output="masks"):
    plain = "model=model", "report.num_samples=0", "write_files=false", "chunk_images=16"
    return main(["segment", images, output, *plain, *options])


def rows(output="masks"):
    table = pa.concat_tables(map(pq.read_table, Path(output, "shards").iterdir()))
    return table.sort_by([("source", "ascending"), ("frame_index", "ascending")]).to_pylist()


def mask_of(row):
    return decode_mask(row["mask_rle"], *SIZE)


def shard_bytes(output):
    return {path.name: path.read_bytes() for path in Path(output, "shards").iterdir()}


def files_of(output):
    return {
        str(path.relative_to(output)): path.read_bytes() for path in Path(output).rglob("*") if path.is_file()
    }
