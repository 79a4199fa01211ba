"""Every kind of score counts a missing prediction as a miss, and leaves out a model's own examples."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from gwm.common.errors import GwmError
from gwm.config import EvaluateConfig, ReportConfig
from gwm.extras.evaluate import validation_images
from gwm.extras.evaluate.evaluate import evaluate
from gwm.labels.truth.pictures import Picture, image_at
from gwm_model import Segmenter
from tests.helpers.annotated_images import write
from tests.helpers.scored_objects import SIZE, corners, drawn, scored

pytestmark = pytest.mark.usefixtures("without_ray")

BOX = 10, 10, 20, 20
NAMES = "a.png", "b.png", "c.png"


@pytest.fixture(autouse=True)
def _untracked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")


def write_truth(folder: Path, images: str = "images", masks: str = "masks") -> Path:
    """Three different images with one object each, which is there as a mask and in boxes.json."""
    write(folder / images, {name: np.full((*SIZE, 3), 50 * at, np.uint8) for at, name in enumerate(NAMES)})
    write(folder / masks, dict.fromkeys(NAMES, drawn(BOX)))
    coco = {
        "images": [{"id": name, "file_name": f"{images}/{name}"} for name in NAMES],
        "annotations": [{"image_id": name, "bbox": BOX, "segmentation": [corners(BOX)]} for name in NAMES],
    }
    return write(folder, {"boxes.json": json.dumps(coco)})


def test_an_image_without_a_mask_scores_0(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    truth = write_truth(tmp_path / "truth")
    masks = write(tmp_path / "pngs", {"b.png": drawn(BOX)})
    summary = scored(str(masks), truth, num_samples=2)
    assert (summary["j_mean"], summary["f_beta"], summary["missing_masks"]) == pytest.approx(
        (1 / 3, 1 / 3, 2)
    )
    assert "2 of 3 images, such as a, have no mask" in capsys.readouterr().err


def test_a_doubt_about_the_ground_truth_is_the_warning_of_the_summary_and_the_report(tmp_path: Path) -> None:
    truth = write_truth(tmp_path / "truth")
    assert "warning" not in scored(str(truth / "masks"), truth)
    masks = write(tmp_path / "pngs", dict.fromkeys(NAMES, 255 * (drawn(BOX) == 0).astype(np.uint8)))
    summary = scored(str(masks), truth, num_samples=1)
    assert "would be 100.0 if the masks were inverted" in summary["warning"]
    assert summary["warning"] in Path(summary["output"], "report.html").read_text()


def test_a_video_without_masks_scores_0(tmp_path: Path) -> None:
    for video in ("cat", "pig"):
        truth = write_truth(tmp_path / "truth", f"JPEGImages/480p/{video}", f"Annotations/480p/{video}")
    masks = write(tmp_path / "pngs", {"cat/b.png": drawn(BOX)})
    assert scored(str(masks), truth)["sequences"] == {"cat": 1, "pig": 0}


def test_the_objects_of_images_without_a_mask_lower_both_aps(tmp_path: Path) -> None:
    masks = write(tmp_path / "pngs", {"b.png": drawn(BOX)})
    summary = scored(str(masks), write_truth(tmp_path / "truth") / "boxes.json")
    assert summary["ap"] == summary["mask_ap"] == pytest.approx(34 / 101)  # COCO samples 101 recalls


def test_a_video_without_tracks_scores_0(tmp_path: Path) -> None:
    lines = "1,1,5,5,9,9\n2,1,6,5,9,9\n"
    truth = write(tmp_path / "truth", {"cat.txt": lines, "dog.txt": lines})
    summary = scored(str(write(tmp_path / "tracks", {"cat.txt": lines})), truth)
    assert (summary["hota"], summary["idf1"], summary["missing_sequences"]) == (0.5, 0.5, ["dog"])


@pytest.mark.parametrize("data", ["", "boxes.json"])
def test_the_examples_of_a_model_are_left_out_under_any_name(
    data: str, tiny_model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    truth = write_truth(tmp_path / "truth")
    model = Path(shutil.copytree(tiny_model, tmp_path / "model"))
    config = EvaluateConfig(
        model=str(model),
        data=str(truth / data),
        output=str(tmp_path / "scores"),
        report=ReportConfig(num_samples=0),
    )

    def record_examples(*names: str) -> None:
        examples = {Picture(image_at(f"{truth}/images/{name}")).identity(): f"copy-{name}" for name in names}
        description = json.loads((model / "segmenter.json").read_text()) | {"example_images": examples}
        (model / "segmenter.json").write_text(json.dumps(description))

    record_examples("b.png")
    summary = evaluate(config)
    assert (summary["images" if data else "frames"], summary["examples_left_out"]) == (2, 1)
    monkeypatch.setattr(validation_images, "builtin_segmenter", lambda: Segmenter.from_pretrained(tiny_model))
    validation = validation_images.ValidationImages.open(config.data)
    scores = validation.score(Segmenter.from_pretrained(model)).scores
    assert (scores["images"], scores["examples_left_out"]) == (2, 1)
    assert scores["trained"] == round(summary["ap50" if data else "j_mean"], 4)
    record_examples(*NAMES)
    with pytest.raises(GwmError, match="were examples of the model"):
        evaluate(config)
    with pytest.raises(GwmError, match=r"model is written, but .* were examples of the model"):
        validation.score(Segmenter.from_pretrained(model))
