import pickle
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from gwm.common.errors import GwmError
from gwm.config import SegmentConfig
from gwm.formats.model import Model, open_predictor, with_shared_weights
from gwm_model.config import BackboneConfig, MergeConfig
from gwm_model.networks.backbone import weights_digest


def config(**values):
    return SegmentConfig(**{"images": "in", "model": "model", "output": "out", **values})


def changed(model: str, folder: Path, byte: int) -> str:
    """A copy of a model's folder with another last weight, or with the same for byte 0."""
    folder.mkdir()
    for file in Path(model).iterdir():
        data = bytearray(file.read_bytes())
        if file.suffix == ".safetensors":
            data[-1] ^= byte
        (folder / file.name).write_bytes(data)
    return str(folder)


def test_a_model_tells_its_input_size_and_its_content(tiny_model, tmp_path):
    model = Model.open(tiny_model)
    assert model.inputs.size == (32, 48)
    for url in (f"file://{tiny_model}", changed(tiny_model, tmp_path / "same", 0)):
        assert replace(Model.open(url), url=tiny_model) == model
    assert Model.open(tiny_model, has_served=True) == model  # read when it is needed
    larger = Model.open(tiny_model, (1.0, 1.5), has_served=True)
    assert larger.inputs.size == (48, 64)
    finder = open_predictor(config(input_scales=(1.0, 1.5)), larger, "cpu")
    assert finder.input_size == (48, 64)


def test_a_worker_that_gets_a_model_opens_it_again(tiny_model, tmp_path, monkeypatch):
    """In another folder than the command's."""
    monkeypatch.chdir(Path(tiny_model).parent)
    model = Model.open(Path(tiny_model).name)
    monkeypatch.chdir(tmp_path)
    sent = pickle.dumps(model)
    assert len(sent) < 1000  # without its weights
    there = pickle.loads(sent)
    assert there == model
    for weights, same in zip(model.segmenter().parameters(), there.segmenter().parameters(), strict=True):
        assert weights.equal(same)


def test_units_depend_on_the_models_content_and_not_on_where_it_lies(segment_stages, make_video, tmp_path):
    make_video(num_frames=2)
    shutil.copytree(tmp_path / "videos", tmp_path / "moved")
    same, other = (changed(segment_stages.model, tmp_path / str(byte), byte) for byte in (0, 1))

    def units(name, **values):
        return segment_stages.job(
            segment_stages.config(output=str(tmp_path / name), **values)
        ).unit_fingerprint

    here = units("here")
    assert here != units("other", model=other)
    assert here != units("batch", batch_size=4)
    assert here == units("elsewhere", images=str(tmp_path / "moved"), model=same)


def test_models_that_are_missing_or_wrong_are_one_sentence(tiny_model, tmp_path):
    with pytest.raises(GwmError, match="no folder"):
        Model.open(str(tmp_path / "nothing"))
    (tmp_path / "empty").mkdir()
    with pytest.raises(GwmError, match=r"model=.*empty cannot be used: .*segmenter.json is missing"):
        Model.open(str(tmp_path / "empty"))
    (tmp_path / "half").mkdir()
    for file in Path(tiny_model).iterdir():
        half = file.read_bytes() if file.suffix == ".json" else file.read_bytes()[:-100]
        (tmp_path / "half" / file.name).write_bytes(half)
    with pytest.raises(GwmError, match=r"model=.*half cannot be used"):
        Model.open(str(tmp_path / "half"))
    merge = MergeConfig(features="backbone", backbone=BackboneConfig(weights="/nowhere.safetensors"))
    with pytest.raises(GwmError, match=r"merge.backbone cannot be used"):
        open_predictor(config(merge=merge), Model.open(tiny_model), "cpu")


@pytest.mark.parametrize("scales", [(0.0,), (1.0, 5.0)])
def test_scales_that_mean_nothing_are_refused(scales):
    with pytest.raises(ValueError, match=r"input_scales must be numbers above 0 and up to 4, not \["):
        config(input_scales=scales)


def test_a_cluster_reads_a_merging_backbone_from_the_output(dinov2_weights, tiny_model, s3, monkeypatch):
    merge = with_shared_weights(MergeConfig(features="backbone"), s3.url)
    monkeypatch.setattr("gwm_model.networks.backbone.published_dinov2", pytest.fail)
    finder = open_predictor(SegmentConfig(images="", output="", merge=merge), Model.open(tiny_model), "cpu")
    assert weights_digest(finder.merger) == "b6648320fff2290b"
