"""The paper's configs for CPUs lead from rendered videos to merged masks of their objects."""

import json
import os
import re
import shutil
from dataclasses import astuple
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

import gwm
from gwm.cli.main import main
from gwm.common.load_config import load_config
from gwm.common.torch_setup import keeping_torch_settings
from gwm.config import TrainConfig
from gwm.extras.demo.scenes import render_scene, write_davis_layout
from gwm.formats.flow_reader import open_flow_dataset
from gwm.tracking.mlflow_logger import MlflowLogger
from gwm.training import starts
from gwm.training.batches import BatchLoader
from gwm.training.loop import Rank
from gwm.training.recipe import with_auto_options, with_recipe_steps
from gwm_model import load_object_finder, recipe
from gwm_model.config import CONFIG_FILE, WEIGHTS_FILE
from gwm_model.download import PAPER_BACKBONES
from gwm_model.networks.dinov2 import DinoV2
from gwm_model.networks.segmenter import Segmenter, load_segmenter
from gwm_model.recipe import recipe_for
from tests.helpers.paths import PROJECT

PAPER = PROJECT / "conf" / "paper"
SHARED = Path(os.environ.get("GWM_TEST_DATA", PROJECT / "../shared/data")).resolve()
RAFT = SHARED / "weights" / "raft-sintel-fp16.pth"


def run(command: str, *words: str) -> None:
    with keeping_torch_settings():
        assert (
            main([command, *words, "--config", str(PAPER / "cpu" / f"{command}.yaml"), "tracking.uri=none"])
            == 0
        )


SMALL = (
    "segmenter.height_px=56",
    "segmenter.width_px=84",
    "num_steps=40",
    "log_every_steps=10",
    "precision=float32",
)


@pytest.fixture(scope="module")
def small_model(rendered_flow: str, dinov2_weights: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    model = tmp_path_factory.mktemp("paper") / "model"
    run("train", rendered_flow, str(model), *SMALL, "checkpoint_every_steps=20")
    return model


FROM_SCRATCH = "segmenter.architecture=maskformer", "segmenter.num_masks=4", "segmenter.reduced_channels=auto"


@pytest.mark.smoke
def test_the_config_trains_a_maskformer_from_scratch_on_flow_alone(small_model: Path) -> None:
    segmenter = load_segmenter(small_model)
    assert (segmenter.config.architecture, segmenter.residual_head) == ("maskformer", None)
    assert segmenter.rests_on == {"dinov2"}  # the flow is DIS's


@pytest.mark.usefixtures("dinov2_weights")
def test_without_pseudo_labels_the_default_head_trains_no_probe_and_its_first_region_is_the_background(
    rendered_flow: str, tmp_path: Path
) -> None:
    ablation = "objective.pseudo_label_weight=0", "num_steps=4", "tracking.uri=none"
    with keeping_torch_settings():
        assert main(["train", rendered_flow, str(tmp_path), *SMALL, *ablation]) == 0
    segmenter = load_segmenter(tmp_path)
    assert (segmenter.config.architecture, segmenter.object_probe) == ("residual", None)
    assert segmenter.usual_border == (1, 0, 0, 0)


def test_the_loss_falls_between_one_and_zero(small_model: Path) -> None:
    losses = [values["loss"] for values in json.loads((small_model / "metrics.json").read_text())]
    assert 1 > losses[0] > losses[-1] > 0


def test_the_model_knows_its_background_and_one_of_an_earlier_version_does_without(
    small_model: Path, tmp_path: Path
) -> None:
    segmenter = load_segmenter(small_model)
    assert sum(segmenter.usual_border) == pytest.approx(1, abs=1e-3)
    masks = torch.eye(4).repeat_interleave(2, 1).view(1, 4, 8, 1).expand(-1, -1, -1, 8)  # four stripes
    features = torch.eye(128)[:8].T.reshape(1, 128, 8, 1).expand(-1, -1, -1, 8)
    segmenter.usual_border = (0, 0, 0, 1)
    segmenter.save_pretrained(tmp_path)
    labels, object_is = load_object_finder(tmp_path).region_merger.sides(masks, features)
    assert labels[0, 3] != object_is

    description = json.loads((tmp_path / CONFIG_FILE).read_text())
    del description["usual_border"]
    (tmp_path / CONFIG_FILE).write_text(json.dumps(description))
    labels, object_is = load_object_finder(tmp_path).region_merger.sides(masks, features)
    assert labels[0, 0] != object_is  # the uppermost

    (tmp_path / CONFIG_FILE).write_text(json.dumps(description | {"usual_border": [1]}))
    with pytest.raises(ValueError, match="usual_border needs a share for each region"):
        load_segmenter(tmp_path)


@pytest.mark.parametrize(("usual_border", "warns"), [((0, 0, 0.53, 0.47), True), ((0, 0.1, 0.9, 0), False)])
def test_a_model_that_has_divided_its_background_is_warned_of(
    small_model: Path, rendered_flow: str, tmp_path: Path, usual_border: tuple[float, ...], warns: bool
) -> None:
    model = shutil.copytree(small_model, tmp_path / "model")
    description = json.loads((model / CONFIG_FILE).read_text())
    (model / CONFIG_FILE).write_text(json.dumps(description | {"usual_border": usual_border}))
    run("train", rendered_flow, str(model), *SMALL)
    summary = json.loads((model / "summary.json").read_text())
    assert ("divided the background" in (summary.get("warning") or "")) == warns


@pytest.fixture
def short_trials(monkeypatch: pytest.MonkeyPatch) -> None:
    """Three starts of four steps fit into a training of SMALL."""
    monkeypatch.setattr(starts, "TRIAL_STEPS", 4)
    monkeypatch.setattr(starts, "MAX_STARTS", 3)


@pytest.mark.usefixtures("short_trials")
def test_the_trial_of_a_good_first_start_changes_nothing(
    small_model: Path, rendered_flow: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    measure_border = Mock(return_value=(0.0, 0.0, 0.02, 0.98))
    monkeypatch.setattr(starts, "measure_border", measure_border)
    run("train", rendered_flow, str(tmp_path), *SMALL)
    assert measure_border.call_count == 1
    assert (tmp_path / WEIGHTS_FILE).read_bytes() == (small_model / WEIGHTS_FILE).read_bytes()


@pytest.mark.usefixtures("short_trials", "dinov2_weights")
@pytest.mark.parametrize("background_shares", [(0.6, 0.96), (0.6, 0.9, 0.7)])
def test_a_training_repeats_the_trial_that_divided_the_background_least(
    rendered_flow: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, background_shares: tuple[float, ...]
) -> None:
    tried: list[torch.Tensor] = []
    trained: list[torch.Tensor] = []

    def weights(segmenter: Segmenter) -> torch.Tensor:
        return torch.cat([parameter.detach().flatten() for parameter in segmenter.head.parameters()])

    def measure_border(loader: BatchLoader, _: object) -> tuple[float, ...]:
        background_share = background_shares[len(tried)]
        tried.append(weights(loader.segmenter))
        return background_share, 1 - background_share, 0, 0

    monkeypatch.setattr(starts, "measure_border", measure_border)
    monkeypatch.setattr(Rank, "after_step", lambda rank: trained.append(weights(rank.segmenter)))
    run("train", rendered_flow, str(tmp_path), *SMALL, "num_steps=12")
    after_as_many_steps = trained[starts.TRIAL_STEPS - 1]
    assert len(tried) == len(background_shares)
    assert [number for number, each in enumerate(tried) if torch.equal(each, after_as_many_steps)] == [1]


@pytest.mark.parametrize(
    ("num_videos", "num_frames", "expected"),
    [
        (20, 160, (128, 32, 0.01, 1.5, 600)),
        (8, 100_000, (128, 32, 0.01, 1.5, 600)),
        (200, 640, (256, 128, 0.0025, 0.375, 2400)),
        (50_000, 160_000, (360, 256, 0.00125, 0.188, 20_000)),
    ],
)
def test_the_recipe_grows_with_the_frames_of_different_videos(
    num_videos: int, num_frames: int, expected: tuple[float, ...]
) -> None:
    assert astuple(recipe_for(num_videos, num_frames)) == expected


def test_a_training_takes_the_recipe_of_its_flow_but_for_stated_values(
    rendered_flow: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recipe, "SMALLEST_FRAMES", 5)  # the flow has 20 frames of two videos

    def settled(*words: str) -> tuple[object, ...]:
        flow = open_flow_dataset(rendered_flow)
        config = load_config(TrainConfig, None, ["flow=f", "output=o", *words])
        config = with_auto_options(with_recipe_steps(config, flow, None), flow, None, None)
        sizes = config.segmenter.reduced_channels, config.segmenter.hidden_channels
        return *sizes, config.optimizer.learning_rate, config.optimizer.weight_decay, config.num_steps

    assert settled() == (256, 128, 0.0025, 0.375, 0)  # the default head takes a step for each frame
    assert settled(*FROM_SCRATCH) == (256, 128, 0.0025, 0.375, 2400)
    assert settled(*FROM_SCRATCH, "batch_size=16")[-1] == 1200
    assert settled("segmenter.architecture=unet") == (None, 64, 0.001, 0.01, 0)
    stated = "segmenter.hidden_channels=64", "optimizer.weight_decay=0", "num_steps=7"
    assert settled(*stated) == (256, 64, 0.0025, 0, 7)


def test_a_resumed_training_with_a_small_cache_says_so_and_gives_the_same_model(
    small_model: Path, rendered_flow: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(small_model, tmp_path, dirs_exist_ok=True)
    for file in (*tmp_path.glob("segmenter.*"), max(tmp_path.glob("training/step_*"))):
        file.unlink()
    run("train", rendered_flow, str(tmp_path), *SMALL, "cache.max_bytes=50000")
    messages = capsys.readouterr().err
    assert "resumes from step 20" in messages
    assert messages.count("the feature cache has room for 7 of the") == 1
    assert (tmp_path / WEIGHTS_FILE).read_bytes() == (small_model / WEIGHTS_FILE).read_bytes()


@pytest.mark.usefixtures("without_ray")
def test_each_frame_passes_the_backbone_once(
    small_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_davis_layout(tmp_path / "davis", {"scene": render_scene(0, num_frames=8)})
    batch_sizes = []
    keys = DinoV2.keys

    def counted(network: DinoV2, images: torch.Tensor, blocks: tuple[int, ...]) -> list[torch.Tensor]:
        batch_sizes.append(len(images))
        return keys(network, images, blocks)

    monkeypatch.setattr(DinoV2, "keys", counted)
    monkeypatch.setattr(
        "gwm.extras.recordings.check.motion_agreements", lambda *_: []
    )  # it labels a frame anew
    run("evaluate", str(small_model), f"{tmp_path}/davis", f"output={tmp_path}/scores")
    assert sum(batch_sizes) == 8
    batch_sizes.clear()
    run("segment", f"{tmp_path}/davis/JPEGImages", f"{tmp_path}/masks", f"model={small_model}", "frames=true")
    assert sum(batch_sizes) == 8


@pytest.mark.usefixtures("without_ray")
def test_segment_says_how_it_merged_and_shows_the_regions(
    small_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_davis_layout(tmp_path, {"scene": render_scene(0, num_frames=2)})
    tags = {}
    monkeypatch.setattr(MlflowLogger, "set_tags", lambda _, new: tags.update(new))
    summary = gwm.segment(tmp_path / "JPEGImages", tmp_path / "masks", model=small_model, frames=False)
    assert summary["merging"] == {
        "method": "normalised cut",
        "regions": 4,
        "features": "keys of vit_small_patch14_dinov2.lvd142m",
        "affinity": "patches",
    }
    assert tags["gwm.merging.method"] == "normalised cut"
    assert len(re.findall(r'<img[^>]* alt="[^"]*regions', (tmp_path / "masks/report.html").read_text())) >= 2


def test_the_download_has_the_networks_of_all_the_papers_configs() -> None:
    named = {name for file in PAPER.rglob("*.yaml") for name in re.findall(r" name: (\S+)", file.read_text())}
    assert named == {*PAPER_BACKBONES}


@pytest.mark.slow
@pytest.mark.skipif(not RAFT.is_file(), reason="needs RAFT's weights in GWM_TEST_DATA")
@pytest.mark.usefixtures("without_ray", "dinov2_weights")
def test_the_merged_regions_are_the_objects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    scenes = {
        f"scene-{seed}": render_scene(seed, num_frames=6, num_objects=1, fish=True) for seed in range(3)
    }
    write_davis_layout(tmp_path / "davis", scenes)
    less_flow = "max_frames=12", "decode.short_side_px=240"
    run(
        "prepare", "davis/JPEGImages/480p", "flow", "frames=true", f"estimate_flow.weights={RAFT}", *less_flow
    )
    # A scene can stay unlearned for the first 140 steps, because the bounded loss gives it little gradient.
    run("train", "flow", "model", "num_steps=300")
    run("evaluate", "model", "davis", "output=scores")

    protocols = json.loads(Path("scores/summary.json").read_text())["protocols"]
    j = {name: scores["j_mean"] for name, scores in protocols.items()}
    assert min(j["paper"], j["label_free"]) > 0.8
    assert j["oracle"] - j["paper"] < 0.03
