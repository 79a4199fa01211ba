import json

import duckdb
import numpy as np
import polars as pl
import pyarrow as pa
import pyarrow.dataset as pads
import pyarrow.parquet as pq
import pytest

from gwm.common.errors import UnitError
from gwm.config import StoreConfig
from gwm.engine.stage import failed
from gwm.flow.decode_clip import DecodeClip
from gwm.flow.estimate_flow import load_estimator
from gwm.flow.write_flow_shard import WriteFlowShard
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.flow_record import FLOW_TYPE, encode_flow, flow_array, flow_parquet_options, stored_integers
from gwm.resume.units import Unit
from gwm_model.images import decode_image
from tests.helpers.other_tools import environment, run_program

COLUMNS = [
    ("video", pa.string()),
    ("frame_index", pa.int32()),
    ("pts_s", pa.float64()),
    ("shot", pa.int32()),
    ("image", pa.binary()),
    ("flow_p1", FLOW_TYPE),
    ("flow_m1", FLOW_TYPE),
    ("has_flow_p1", pa.bool_()),
    ("has_flow_m1", pa.bool_()),
    ("flow_height_px", pa.int32()),
    ("flow_width_px", pa.int32()),
    ("source_height_px", pa.int32()),
    ("source_width_px", pa.int32()),
]


def test_the_record(make_video, stages):
    make_video("a/b.mp4", num_frames=30)
    config = stages.config()
    outcomes = stages.run(config)
    assert [(outcome.status, outcome.entry.num_rows) for outcome in outcomes] == [
        ("done", 8),
        ("done", 8),
        ("done", 8),
        ("done", 6),
    ]
    table = stages.table(config)
    assert [(field.name, field.type) for field in table.schema] == COLUMNS
    assert not any(field.nullable for field in table.schema)
    assert table["frame_index"].to_pylist() == list(range(30))
    assert np.allclose(table["pts_s"], np.arange(30) / 25)
    assert set(table["video"].to_pylist()) == {"a/b.mp4"}
    assert table["has_flow_p1"].to_pylist() == [True] * 29 + [False]
    assert table["has_flow_m1"].to_pylist() == [False] + [True] * 29
    assert set(table["source_height_px"].to_pylist()) == {48}


def test_pictures_are_the_decoded_frames_at_the_stored_size(make_video, stages, tmp_path):
    make_video(num_frames=9, height_px=96, width_px=128)
    config = stages.config(store=StoreConfig(height_px=48))
    stages.run(config)
    again = stages.config(output=str(tmp_path / "again"))
    (clip,) = stages.pass_on(again, DecodeClip)
    table = stages.table(config)
    for frame, encoded in zip(clip.frames, table["image"].to_pylist(), strict=True):
        picture = decode_image(encoded)
        assert picture.shape == (48, 64, 3)
        averaged = frame.reshape(3, 48, 2, 64, 2).mean(axis=(2, 4)).transpose(1, 2, 0)
        assert np.abs(picture - averaged).mean() < 3
    assert table["source_height_px"].to_pylist() == [96] * 9


def test_a_row_is_read_alone(make_video, stages):
    make_video(num_frames=9)
    config = stages.config()
    (outcome,) = stages.run(config)
    file = pq.ParquetFile(Dataset(url=config.output).shard_url(outcome.entry.unit))
    assert file.num_row_groups == 9
    single = file.read_row_group(5, columns=["frame_index", "flow_p1"])
    assert single["frame_index"].to_pylist() == [5]
    assert stored_integers(single, 1).shape == (1, 2, 48, 64)


def test_flow_is_compressed_in_an_encoding_that_old_readers_know(make_video, stages):
    make_video(num_frames=9)
    config = stages.config()
    (outcome,) = stages.run(config)
    file = pq.ParquetFile(Dataset(url=config.output).shard_url(outcome.entry.unit))
    names = [file.metadata.row_group(0).column(i).path_in_schema for i in range(file.metadata.num_columns)]
    column = file.metadata.row_group(0).column(names.index("flow_m1.list.element"))
    assert {*column.encodings} == {"RLE", "DELTA_BINARY_PACKED"}
    assert column.compression == "ZSTD"


def test_pyarrow_duckdb_and_polars_read_videos_of_different_sizes_together(make_video, stages):
    make_video("a.mp4", num_frames=9)
    make_video("b.mp4", num_frames=5, height_px=32, width_px=80)
    config = stages.config()
    stages.run(config)
    urls = list(Dataset(url=config.output).shards())
    rows = [row for url in urls for row in pq.read_table(url).to_pylist()]
    rows.sort(key=lambda row: (row["video"], row["frame_index"]))
    assert len(rows) == 14
    order = ["video", "frame_index"]
    found = duckdb.read_parquet(urls).order(", ".join(order))
    assert [dict(zip(found.columns, values, strict=True)) for values in found.fetchall()] == rows
    assert pl.read_parquet(urls).sort(order).to_dicts() == rows
    assert pads.dataset(urls).to_table().sort_by([(name, "ascending") for name in order]).to_pylist() == rows
    for row in rows:
        size = row["flow_height_px"], row["flow_width_px"]
        assert (
            size
            == decode_image(row["image"]).shape[:2]
            == {"a.mp4": (48, 64), "b.mp4": (32, 80)}[row["video"]]
        )
        flow = np.reshape(row["flow_p1"], (2, *size))
        if row["has_flow_p1"]:  # the texture moves by 2 px to the left and 1 px up
            assert np.abs(np.median(flow, (1, 2)) / 64 - (-2, -1)).max() < 0.2


@pytest.mark.slow
def test_duckdb_1_reads_flow_of_the_whole_range(tmp_path):
    flow = encode_flow(np.random.default_rng(0).uniform(-600, 600, (3, 2, 48, 64)).astype(np.float32))
    table = pa.table({"video": ["a.mp4"] * 3, "flow_p1": flow_array(flow)})
    pq.write_table(table, tmp_path / "flow.parquet", **flow_parquet_options([1]))
    program = "import duckdb; print([row[1] for row in duckdb.read_parquet('flow.parquet').fetchall()])"
    printed = run_program(environment(["duckdb==1.2.0"], is_isolated=True), program, tmp_path)
    assert json.loads(printed) == flow.reshape(3, -1).tolist()


def test_metadata_says_how_the_shard_was_made(make_video, stages):
    make_video(num_frames=9)
    config = stages.config(estimate_flow={"gaps": (2, -1)})
    (outcome,) = stages.run(config)
    metadata = pq.read_schema(Dataset(url=config.output).shard_url(outcome.entry.unit)).metadata
    expected = {
        b"kind": b"flow",
        b"schema_version": b"2",
        b"source": b"video.mp4",
        b"gaps": b"[2, -1]",
        b"flow_scale": b"64",
        b"estimator": b"dis",
        b"iterations": b"auto",
        b"height_px": b"48",
        b"width_px": b"64",
    }
    assert expected.items() <= metadata.items()


def test_a_rerun_writes_the_same_bytes_and_a_second_one_skips(make_video, make_frame_folder, stages):
    make_video(num_frames=17)
    make_frame_folder(num_frames=5)
    config = stages.config()
    shards = stages.folder / "flow" / "shards"
    stages.run(config)
    first = {path.name: path.read_bytes() for path in shards.iterdir()}
    assert len(first) == 3
    for path in shards.iterdir():
        path.unlink()
    stages.run(config)
    assert {path.name: path.read_bytes() for path in shards.iterdir()} == first
    before = {path: path.stat().st_mtime_ns for path in shards.iterdir()}
    again = stages.run(config)
    assert [(count.status, count.num_units, count.num_inputs) for count in again] == [("skipped", 3, 2)]
    assert {path: path.stat().st_mtime_ns for path in shards.iterdir()} == before


def test_a_failed_unit_goes_to_quarantine_and_leaves_no_shard(make_video, stages):
    make_video(num_frames=9)
    config = stages.config()
    dataset = Dataset(url=config.output)
    with pytest.raises(UnitError, match="fell off") as caught:
        raise UnitError("the picture fell off")
    failure = failed(Unit(unit=unit_id("a"), source="a.mp4"), "estimate_flow", caught.value)
    (outcome,) = stages.pass_on(config, WriteFlowShard, planned=[failure])
    assert (outcome.status, outcome.num_units) == ("quarantined", 1)
    assert outcome.reason == "the picture fell off"
    (record,) = dataset.quarantined()
    assert (record["unit"], record["source"], record["stage"]) == (unit_id("a"), "a.mp4", "estimate_flow")
    assert record["reason"] == "the picture fell off"
    assert "UnitError" in record["traceback"]
    assert list(dataset.shards()) == []


def test_the_network_is_named_by_its_weights(make_video, stages, test_data):
    make_video(num_frames=2, height_px=128, width_px=128)
    weights = str(test_data / "weights/raft-small.pth")
    config = stages.config(estimate_flow={"estimator": "raft_small", "weights": weights, "iterations": 1})
    (outcome,) = stages.run(config)
    metadata = pq.read_schema(Dataset(url=config.output).shard_url(outcome.entry.unit)).metadata
    assert len(metadata[b"weights_sha256"]) == 64
    assert metadata[b"weights_sha256"].decode() == load_estimator(config.estimate_flow, "cpu").weights_sha256
