"""An output knows its pretrained weights by their content: others are refused, and the same may lie anywhere."""

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import mlflow
import pytest
import timm
import torch
from torchvision.models.optical_flow import raft_small

from gwm.commands.prepare import prepare
from gwm.commands.train import train
from gwm.common.errors import GwmError
from gwm.config import TrackingConfig
from gwm.flow.estimate_flow import load_estimator
from gwm.formats.record import FLOW_WEIGHTS_KEY, read_record, update_record
from gwm.tracking.registered_model import model_folder
from gwm_model.config import BACKBONE_VARIABLE, RAFT_VARIABLE, BackboneConfig, MergeConfig
from tests.helpers import default_model
from tests.helpers.stages import StagesOfPrepare, StagesOfSegment

pytestmark = pytest.mark.usefixtures("without_ray")


def two_files(build: Callable[[], torch.nn.Module], folder: Path) -> tuple[str, str]:
    """Saves random weights, and others that differ from them only in their first tensor."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        state = build().state_dict()
    torch.save(state, folder / "first.pth")
    next(iter(state.values())).mul_(0.5)
    torch.save(state, folder / "other.pth")
    return str(folder / "first.pth"), str(folder / "other.pth")


def raft_config(stages: StagesOfPrepare, weights: str = "pretrained") -> Any:
    flow = {"estimator": "raft_small", "iterations": 1, "gaps": (1,), "weights": weights}
    return stages.config(estimate_flow=flow, tracking=TrackingConfig(uri="none"))


@pytest.mark.parametrize("has_digest", [True, False], ids=["new", "of an earlier version"])
def test_flow_goes_on_only_with_the_same_weights(
    has_digest: bool, stages: StagesOfPrepare, make_video: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, other = two_files(raft_small, stages.folder)
    make_video("a.mp4", num_frames=3)
    monkeypatch.setenv(RAFT_VARIABLE, first)
    prepare(config := raft_config(stages))
    if not has_digest:
        values = read_record(config.output).values
        update_record(config.output, {key: values[key] for key in values if key != FLOW_WEIGHTS_KEY})

    make_video("b.mp4", num_frames=4)
    monkeypatch.setenv(RAFT_VARIABLE, other)
    for refused in (config, raft_config(stages, other)):
        with pytest.raises(GwmError, match="was made with"):
            prepare(refused)
    with pytest.raises(
        GwmError, match=rf"other weights than those that estimate_flow.weights or {RAFT_VARIABLE}"
    ):
        prepare(config)
    copy = shutil.copy(first, str(stages.folder / "copy.pth"))
    assert prepare(raft_config(stages, copy))["units"] == {"done": 1, "skipped": 1, "quarantined": 0}
    monkeypatch.setenv(RAFT_VARIABLE, copy)
    assert prepare(config)["units"] == {"done": 0, "skipped": 2, "quarantined": 0}


def test_flow_states_the_digest_and_the_terms_of_its_weights(
    stages: StagesOfPrepare, make_video: Any, mlflow_server: str
) -> None:
    make_video(num_frames=3)
    config = raft_config(stages, two_files(raft_small, stages.folder)[0])
    tracking = TrackingConfig(uri=mlflow_server, experiment="weights-of-flow", system_metrics=False)
    summary = prepare(replace(config, tracking=tracking))
    record = json.loads(Path(config.output, "dataset.json").read_text())
    client = mlflow.MlflowClient(mlflow_server)
    (run,) = client.search_runs([client.get_experiment_by_name(tracking.experiment).experiment_id])
    digests = {
        summary[FLOW_WEIGHTS_KEY],
        record["config"][FLOW_WEIGHTS_KEY],
        run.data.tags[f"gwm.{FLOW_WEIGHTS_KEY}"],
    }
    assert digests == {load_estimator(config.estimate_flow, "cpu").weights_sha256}
    assert [*summary["rests_on"]] == record["rests_on"] == ["raft"]
    assert run.data.tags["gwm.rests_on"] == f"raft: {summary['rests_on']['raft']}"


def test_a_training_and_its_checkpoints_need_the_same_backbone(
    stages: StagesOfPrepare, make_video: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, other = two_files(lambda: timm.create_model("test_resnet"), stages.folder)
    make_video(num_frames=4)
    stages.run(flow := stages.config())
    words = (
        "segmenter.backbone.name=test_resnet segmenter.backbone.blocks=[1] segmenter.architecture=maskformer "
    )
    words += (
        "segmenter.hidden_channels=8 segmenter.decoder_layers=1 objective.pseudo_label_weight=0 num_steps=1 "
    )
    words += "tracking.uri=none report.num_samples=0"
    config = default_model.training(flow.output, output := stages.folder / "model", *words.split())
    monkeypatch.setenv(BACKBONE_VARIABLE, first)
    train(config)
    (output / "segmenter.json").unlink()  # as if it had not ended

    monkeypatch.setenv(BACKBONE_VARIABLE, other)
    refusal = rf"other weights than those that segmenter.backbone.weights or {BACKBONE_VARIABLE} names"
    with pytest.raises(GwmError, match=refusal):
        train(config)
    with pytest.raises(GwmError, match=refusal):
        model_folder(str(output), config.tracking, str(stages.folder / "masks"))
    train(default_model.training(flow.output, output, *words.split(), f"segmenter.backbone.weights={first}"))
    assert (output / "segmenter.json").exists()


def test_masks_go_on_only_with_the_same_weights_for_merging(
    segment_stages: StagesOfSegment, make_video: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, other = two_files(lambda: timm.create_model("test_resnet"), segment_stages.folder)
    make_video(num_frames=4)
    merge = MergeConfig(features="backbone", backbone=BackboneConfig(name="test_resnet", blocks=(1,)))
    monkeypatch.setenv(BACKBONE_VARIABLE, first)
    job = segment_stages.job(config := segment_stages.config(merge=merge))
    monkeypatch.setenv(BACKBONE_VARIABLE, other)
    with pytest.raises(GwmError, match=r"other weights than those that merge\.backbone\.weights"):
        segment_stages.job(config)
    named = replace(merge, backbone=replace(merge.backbone, weights=first))
    assert segment_stages.job(replace(config, merge=named)).unit_fingerprint == job.unit_fingerprint
