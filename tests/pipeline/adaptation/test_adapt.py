"""Learning from photographs and videos, and `gwm segment` where no model is given."""

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from pathlib import Path

import cv2
import numpy as np
import pytest
import torch

import gwm
from gwm.adaptation import motion
from gwm.adaptation.plan import objective_of
from gwm.cli.main import main
from gwm.commands.adapt import adapt
from gwm.common.errors import GwmError
from gwm.config import AdaptConfig, ReportConfig, TrainConfig
from gwm.engine.resolve import resolve
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.model import Model
from gwm.inputs.sources import Spread
from gwm_model.config import BackboneConfig, ObjectiveConfig, SegmenterConfig
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.segmenter import Segmenter, build_segmenter, save_segmenter

NUM_PHOTOGRAPHS = 10


@pytest.fixture
def photos(dinov2_weights: str, test_data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder of some real photographs, one of them broken; the working directory is the folder above."""
    monkeypatch.chdir(tmp_path)
    Path("photos").mkdir()
    Path("more").mkdir()
    for number, path in enumerate(sorted((test_data / "ECSSD" / "images").iterdir())[: NUM_PHOTOGRAPHS + 2]):
        folder = "photos" if number < NUM_PHOTOGRAPHS else "more"
        shutil.copy(path, Path(folder, f"{number % NUM_PHOTOGRAPHS}.jpg"))
    Path("photos", "broken.jpg").write_bytes(b"no photograph")
    return test_data / "ECSSD" / "masks"


@pytest.mark.slow
def test_photographs_have_masks_without_a_model_and_what_they_taught_serves_others(
    photos: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["segment", "photos/", "masks/"]) == 2  # one is broken
    assert np.mean(overlaps("masks", photos)) > 0.8
    assert Path("masks/report.html").is_file()
    assert not Path("masks/model/work").exists()  # what is known of the photographs has served

    assert (
        json.loads(Path("masks/model/summary.json").read_text())["backbone"]["weights"] == "b6648320fff2290b"
    )

    learned = Path("masks/model/segmenter.safetensors").stat().st_mtime_ns
    assert main(["segment", "more", "masks"]) == 1
    assert "add model=masks/model to use it for more" in capfd.readouterr().err
    assert main(["segment", "more", "masks", "model=masks/model"]) == 0
    assert {path.name for path in Path("masks/more").iterdir()} == {"0.png", "1.png"}  # as in photos
    assert Path("masks/model/segmenter.safetensors").stat().st_mtime_ns == learned
    assert main(["verify", "masks"]) == 0


def test_a_model_of_few_photographs_still_finds_the_objects_of_others(
    photo_model: str, test_data: Path
) -> None:
    """It has learned from neither of these two. Without the pull to the general model, their J is below 0.1."""
    find = gwm.load(photo_model)
    for path in sorted((test_data / "ECSSD/images").iterdir())[2:4]:
        mask = find(path).mask
        truth = cv2.imread(str(test_data / f"ECSSD/masks/{path.stem}.png"), cv2.IMREAD_GRAYSCALE) > 127
        assert (mask & truth).sum() / (mask | truth).sum() > 0.6


def overlaps(folder: str, truths: Path) -> list[float]:
    """J of each photograph's mask."""
    found = (
        cv2.imread(f"{folder}/{number}.png", cv2.IMREAD_GRAYSCALE) > 127 for number in range(NUM_PHOTOGRAPHS)
    )
    truth = (cv2.imread(str(path), cv2.IMREAD_GRAYSCALE) > 127 for path in sorted(truths.iterdir()))
    return [(one & other).sum() / (one | other).sum() for one, other in zip(found, truth, strict=False)]


@pytest.mark.slow  # it learns twice
def test_an_earlier_model_loses_its_halo_when_it_is_adapted(
    photos: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("photos", "broken.jpg").unlink()
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr("gwm.adaptation.still_image_probe.HALO", 1.0)
        assert (
            main(["adapt", "photos/", "earlier", "report.num_samples=0", "segmenter.architecture=linear"])
            == 0
        )
    assert main(["adapt", "photos/", "adapted", "model=earlier", "report.num_samples=0"]) == 0
    for model in ("earlier", "adapted"):
        assert main(["segment", "photos/", f"{model}-masks", f"model={model}"]) == 0
    before, after = (np.mean(overlaps(f"{model}-masks", photos)) for model in ("earlier", "adapted"))
    assert after > before + 0.01


@pytest.mark.slow  # a rare fault
@pytest.mark.parametrize("command", ["segment", "adapt"])
def test_a_backbone_whose_last_block_knows_no_objects_does_not_deceive(
    command: str, photos: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its patches are shuffled there: cuts by them have J 0.1, and the block before finds the objects."""
    see = Backbone.forward

    def see_shuffled(self: Backbone, images: torch.Tensor) -> list[torch.Tensor]:
        *others, last = see(self, images)
        places = torch.randperm(last[0, 0].numel(), generator=torch.Generator().manual_seed(0))
        return [*others, last.flatten(2)[:, :, places].view(last.shape)]

    monkeypatch.setattr(Backbone, "forward", see_shuffled)
    Path("photos", "broken.jpg").unlink()
    model = []
    if command == "adapt":
        assert main(["adapt", "photos/", "model", "report.num_samples=0"]) == 0
        model = ["model=model"]
    assert main(["segment", "photos/", "masks/", *model]) == 0
    assert np.mean(overlaps("masks", photos)) > 0.6


@pytest.fixture
def config(tiny_model: str, tmp_path: Path) -> AdaptConfig:
    """A rendered clip, an untrained model and a short training by DIS flow."""
    write_video(tmp_path / "my.mp4", render_scene(5, num_frames=10, height_px=64, width_px=96).frames)
    return AdaptConfig(
        images=str(tmp_path / "my.mp4"),
        model=tiny_model,
        output=str(tmp_path / "model"),
        estimator="dis",
        num_steps=40,
        report=ReportConfig(num_samples=4),
    )


def files_in(folder: Path) -> dict[str, bytes]:
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.smoke
def test_a_model_learns_from_a_video_and_stays_as_it_is_then(config: AdaptConfig, without_ray: None) -> None:
    summary = adapt(config)
    unexplained = summary["measured"]["unexplained_flow"]
    assert unexplained["after"] < unexplained["before"]
    files = files_in(Path(config.output))
    assert files.keys() >= {"segmenter.json", "segmenter.safetensors", "report.html"}
    assert not Path(config.output, "work").exists()
    assert files["report.html"].count(b'src="data:image/jpeg') == 4 * 3  # image, before, after
    assert adapt(config)["units"] == {"done": 0, "skipped": 1, "quarantined": 0}
    assert files_in(Path(config.output)) == files


@pytest.mark.slow
def test_photographs_and_videos_together_teach_a_model_with_a_part_for_each(
    config: AdaptConfig,
    ray_local: None,
    tmp_path: Path,
    make_photo: Callable[[str], Path],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    make_photo("photo.jpg")
    better = count()
    monkeypatch.setattr("gwm.adaptation.photographs.agreement", lambda *_: next(better))
    backbone = BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(1, 2))
    size = {"height_px": 64, "width_px": 96, "hidden_channels": 16, "decoder_layers": 1}
    own = replace(config, images=str(tmp_path), model=None, num_steps=2)
    summary = adapt(replace(own, segmenter=SegmenterConfig(backbone=backbone, **size)))
    assert (summary["photographs"], summary["videos"]) == (1, 1)
    learned = Model.open(config.output).segmenter()
    assert (learned.config.architecture, learned.config.photo_layer) == ("maskformer", True)
    frames = torch.randint(0, 255, (2, 3, 64, 96), dtype=torch.uint8)
    as_photographs, as_frames = (learned.segment(frames, still=still)[0].shape for still in (True, False))
    assert as_photographs != as_frames


def is_same(one: Segmenter, other: Segmenter) -> bool:
    """Whether two segmenters have the same weights."""
    weights, others = one.state_dict(), other.state_dict()
    return weights.keys() == others.keys() and all(weights[name].equal(others[name]) for name in weights)


@pytest.mark.slow
def test_a_video_teaches_a_head_beside_what_photographs_have_taught(
    config: AdaptConfig, ray_local: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backbone = BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(1, 2))
    taught = build_segmenter(
        SegmenterConfig(architecture="linear", backbone=backbone, height_px=64, width_px=96)
    )
    config = replace(config, model=str(tmp_path / "photographs"), num_steps=2)
    save_segmenter(taught, str(config.model))
    given = Model.open(str(config.model)).segmenter()
    monkeypatch.setattr(motion, "unexplained_flow", lambda model, *_: 0.2 if is_same(model, given) else 0.1)
    adapt(config)
    learned = Model.open(config.output).segmenter()
    assert learned.config.architecture == "maskformer"
    assert learned.appearance is not None
    assert not learned.appearance.is_new
    images = torch.randint(0, 255, (2, 3, 64, 96), dtype=torch.uint8)
    with torch.no_grad():
        assert torch.equal(learned.segment(images, still=True)[0], taught.eval().segment(images)[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("agreement", "loss", "is_kept"), [(0.55, 0.2, True), (0.2, 0.05, True), (0.9, 0.2, False)]
)
def test_a_model_that_did_not_become_better_is_the_given_one(
    agreement: float,
    loss: float,
    is_kept: bool,
    config: AdaptConfig,
    without_ray: None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its agreement was 0.5, and its loss 0.1: the loss decides only where agreement hardly changes."""
    given = Model.open(str(config.model)).segmenter()
    monkeypatch.setattr(motion, "unexplained_flow", lambda model, *_: 0.1 if is_same(model, given) else loss)
    monkeypatch.setattr(
        motion.Validation,
        "run",
        lambda self: {"motion_agreement": 0.5 if is_same(self.loader.segmenter, given) else agreement},
    )
    summary = adapt(replace(config, num_steps=1))
    assert is_same(Model.open(config.output).segmenter(), given) == is_kept
    assert summary["motion_agreement"] == (0.5 if is_kept else agreement)


def test_what_cannot_be_learned_from_is_refused_before_anything_is_written(
    config: AdaptConfig, tmp_path: Path, make_photo: Callable[[str], Path]
) -> None:
    make_photo("photo.jpg")
    with pytest.raises(
        GwmError, match=r"is a U-Net, which cannot be trained on still images: leave model= out"
    ):
        adapt(replace(config, images=str(tmp_path / "photo.jpg")))
    assert not Path(config.output).exists()


@pytest.fixture
def make_photo(tmp_path: Path) -> Callable[[str], Path]:
    def make(name: str) -> Path:
        cv2.imwrite(str(tmp_path / name), np.zeros((20, 20, 3), np.uint8))
        return tmp_path / name

    return make


def test_the_objective_is_the_one_of_the_models_training(train_config: TrainConfig, tiny_model: str) -> None:
    assert objective_of(tiny_model) == ObjectiveConfig()
    objective = replace(train_config.objective, kind="composite", flow_clip_px=7.5)
    trained = replace(train_config, objective=objective)
    resolve("train", trained, None).begin()
    assert objective_of(trained.output) == objective


@pytest.mark.parametrize("count", [1, 7, 8, 100, 1001])
def test_what_is_learned_from_is_spread_over_all(count: int) -> None:
    spread = Spread[int](8)
    for number in range(count):
        spread.add(number)
    chosen = spread.chosen()
    assert len(chosen) == min(count, 8)
    assert chosen == sorted(set(chosen))
    assert max(np.diff([0, *chosen, count - 1]), default=0) <= max(1, count / 4)
