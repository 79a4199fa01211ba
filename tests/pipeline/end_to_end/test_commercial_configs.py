"""The configs in conf/commercial lead to masks that owe nothing to RAFT's weights, or to those that ship with gwm."""

from pathlib import Path

import pyarrow.parquet as pq
import pytest
from safetensors.torch import load_file

import gwm
from gwm.extras.demo.scenes import render_scene, write_davis_layout
from gwm_model.config import RAFT_VARIABLE, WEIGHTS_FILE
from gwm_model.postprocessing.decoder import MaskRefiner

NUM_FRAMES = 4
SMALL = {"height_px": 56, "width_px": 84}


@pytest.mark.variant
@pytest.mark.usefixtures("dinov2_weights", "without_ray")
def test_the_three_jobs_need_neither_raft_nor_the_built_in_model_nor_the_mask_refiner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(RAFT_VARIABLE, "missing.pth")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")
    monkeypatch.delattr(MaskRefiner, "forward")
    write_davis_layout(tmp_path / "data", {"fish": render_scene(0, num_frames=NUM_FRAMES)})
    frames = "data/JPEGImages/480p"

    gwm.prepare(frames, "flow", config="conf/commercial/prepare.yaml")
    gwm.train(
        "flow", "model", config="conf/commercial/train.yaml", segmenter=SMALL, num_steps=4, batch_size=2
    )
    gwm.segment(frames, "masks", config="conf/commercial/segment.yaml", model="model", frames=False)

    assert not [name for name in load_file(Path("model", WEIGHTS_FILE)) if "prior" in name or "probe" in name]
    assert pq.read_table("masks/shards")["error"].to_pylist() == [None] * NUM_FRAMES
