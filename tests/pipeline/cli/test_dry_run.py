import json
from pathlib import Path

import pyarrow as pa
import pytest

from gwm.cli.dry_run import describe
from gwm.common.errors import GwmError
from gwm.config import EvaluateConfig, PrepareConfig, SegmentConfig, TrainConfig
from gwm.engine.resolve import resolve
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.manifest import ShardEntry


@pytest.fixture
def flow(tmp_path: Path) -> Dataset:
    """A flow dataset of one shard with three frames, and of one unit in quarantine."""
    config = PrepareConfig(videos=str(tmp_path / "in"), output=str(tmp_path / "flow"))
    dataset = resolve("prepare", config, None).begin().output
    dataset.write_shard("u", pa.table({"x": [1, 2, 3]}).replace_schema_metadata({"source": "a"}))
    dataset.quarantine(ShardEntry(unit=unit_id("v"), source="b"), stage="decode_clip", reason="broken")
    return dataset


def test_inputs_and_what_is_done_of_them_are_counted(flow: Dataset, tmp_path: Path) -> None:
    for name in ("a.mp4", "b.mp4", "seq/0.jpg", "seq/1.jpg", "seq/2.jpg"):
        path = tmp_path / "in" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"12")
    config = PrepareConfig(videos=str(tmp_path / "in"), output=flow.url)
    found = {"command": "prepare", "sources": {"frames": 1, "video": 2}, "bytes": 10, "output": flow.url}
    found |= {
        "inputs": {"left": 3, "gone": 0},
        "frames": 0,
        "fraction_read": 1.0,
    }  # none of the files can be opened
    found["output_bytes"] = sum(path.stat().st_size for path in Path(flow.url).rglob("*") if path.is_file())
    assert describe(config) == found | {"units": {"done": 1, "quarantined": 1}}
    progress = {"inputs": 2, "input_units": 8, "units_done": 1, "seconds": 30.0}
    progress |= {"command": "prepare", "state": "running", "done": 1}
    (tmp_path / "flow" / "progress.json").write_text(json.dumps(progress))
    assert describe(config)["units"]["left"] == 12  # three inputs of four units
    (tmp_path / "flow" / "progress.json").write_text("{")
    assert "left" not in describe(config)["units"]


def test_train_counts_frames_and_steps(flow: Dataset, tmp_path: Path) -> None:
    config = TrainConfig(flow=flow.url, output=str(tmp_path / "model"), num_steps=700)
    found = describe(config)
    assert (found["shards"], found["frames"], found["steps"]) == (1, 3, {"done": 0, "left": 700})
    assert not (tmp_path / "model").exists()
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "progress.json").write_text(json.dumps({"done": 200, "per_s": 2.5}))
    found = describe(config)
    assert (found["steps"], found["hours"]) == ({"done": 200, "left": 500}, 0.0556)


def test_segment_and_evaluate_name_what_is_missing(tmp_path: Path) -> None:
    (tmp_path / "x.jpg").write_bytes(b"1")
    nowhere, out = str(tmp_path / "nowhere"), str(tmp_path / "out")
    with pytest.raises(GwmError, match=r"model=.*/nowhere: there is nothing"):
        describe(SegmentConfig(images=str(tmp_path), model=nowhere, output=out))
    with pytest.raises(GwmError, match=r"masks=.*/nowhere: there is nothing"):
        describe(EvaluateConfig(dataset="images", data=str(tmp_path), masks=nowhere, output=out))
    found = describe(EvaluateConfig(dataset="images", data=str(tmp_path), masks=str(tmp_path), output=out))
    assert found["masks"] == str(tmp_path)
