"""Masks with objects and sampled flow that commit b294a060 has written go on as they began.

tests/released/b294a060/outputs/ holds them, with /ROOT in place of their folder. Their image, video and model are those
of tests/released/4e627ee7/, and the model has got an instance head of constant weights. These files never change.
"""

import lzma
import shutil
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from safetensors.torch import load, save_file

from gwm.cli.main import main
from gwm.formats.masks import mask_rows
from gwm.resume.verify import verify
from gwm_model.networks.segmenter import general_segmenter
from tests.helpers.paths import TESTS

EARLIER = TESTS / "released/4e627ee7"


@pytest.fixture
def root(tmp_path: Path, without_ray: None) -> Path:
    root = shutil.copytree(TESTS / "released/b294a060/outputs", tmp_path / "outputs")
    for file in root.glob("*/dataset.json"):
        file.write_text(file.read_text().replace("/ROOT", str(root)))
    return root


def test_a_larger_budget_still_takes_frames_behind_keyframes(root: Path) -> None:
    options = "estimate_flow.estimator=dis", "decode.short_side_px=null", "tracking.uri=none"
    assert main(["prepare", f"{root}/videos", f"{root}/flow", *options, "max_frames=2"]) == 0
    assert sorted(pq.read_table(root / "flow/shards")["frame_index"].to_pylist()) == [76, 196]


@pytest.mark.slow
def test_the_head_still_finds_the_objects_of_stills_only(root: Path, dinov2_weights: str) -> None:
    general = general_segmenter().state_dict()
    weights = {name: each.contiguous() for name, each in general.items() if name.startswith("backbone.")}
    for folder in (EARLIER, root):
        weights |= load(lzma.decompress((folder / "model/head.safetensors.xz").read_bytes()))
    save_file(weights, root / "model/segmenter.safetensors")
    (root / "inputs").mkdir()
    for file in (EARLIER / "photos/one.jpg", EARLIER / "videos/a.mp4"):
        for prefix in ("", "copy-"):
            shutil.copy(file, root / "inputs" / f"{prefix}{file.name}")
    shards = {file: file.read_bytes() for file in (root / "masks/shards").iterdir()}

    words = [
        "segment",
        f"{root}/inputs",
        f"{root}/masks",
        f"model={root}/model",
        "write_objects=true",
        "tiles=2",
    ]
    words += ["min_confidence=0.1", "decode.end_s=0.2", "precision=float32", "report.num_samples=0"]
    assert main([*words, "write_files=false", "tracking.uri=none"]) == 0
    assert all(file.read_bytes() == content for file, content in shards.items())
    assert verify(f"{root}/masks") == []
    rows = {(row.source, row.frame_index): row for row in mask_rows(pq.read_table(root / "masks/shards"))}
    assert rows["one.jpg", None].object_confidences
    assert rows["copy-one.jpg", None].object_confidences
    for frame in range(3):
        old, new = rows["a.mp4", frame], rows["copy-a.mp4", frame]
        assert old.object_ids
        assert (new.object_ids, new.object_confidences) == (old.object_ids, None)
        assert new.area_fraction == pytest.approx(old.area_fraction, rel=0.05)
