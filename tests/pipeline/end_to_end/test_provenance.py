"""Models, masks and exports say which pretrained weights they rest on, also if an earlier release made them."""

import json
import shutil
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest

from gwm.formats.model import Model
from gwm.formats.provenance import model_rests_on
from gwm_model import provenance
from gwm_model.config import RAFT_VARIABLE
from gwm_model.networks.segmenter import load_segmenter
from tests.helpers import default_model, tour
from tests.helpers.released import LATEST, RELEASED, restore, restore_latest
from tests.helpers.released_outputs import DEFAULT

pytestmark = pytest.mark.usefixtures("without_ray", "dinov2_weights")

OPEN = {"dinov2", "gwm-builtin"}
FORMER = {"dinov2", "gwm-builtin-ecssd", "unrecorded"}
SHORT = *default_model.OPTIONS, "num_steps=2", "instance_steps=0"


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "none")
    restore_latest(tmp_path, ["photos", "sampled-flow"])


def run(*words: object) -> dict[str, Any]:
    answer = tour.answer(*map(str, words))
    assert answer.code == 0, answer.err
    return answer.summary


def names_in(line: str) -> set[str]:
    return {entry.partition(": ")[0] for entry in line.split(" | ")}


def exported_names(masks: str) -> set[str]:
    run("export", masks, f"{masks}.json")
    return names_in(json.loads(Path(f"{masks}.json").read_text())["info"]["gwm_rests_on"])


def restore_of_0_2(name: str) -> None:
    root = str(Path.cwd())
    made_in = "/tmp/released-ae297cf5-weights"
    restore(RELEASED / "ae297cf5-weights" / name, f"{root}/{name}", made_in=made_in, root=root)


def test_a_chain_of_models_and_its_masks_keep_all_that_any_of_them_rested_on(
    rendered_flow: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(RAFT_VARIABLE, "missing.pth")
    assert run("train", rendered_flow, "with-dis", *SHORT)["rests_on"].keys() == OPEN

    record = Path(shutil.copytree(rendered_flow, "raft-flow"), "dataset.json")
    record.write_text(record.read_text().replace('"dis"', '"raft_large"'))
    run("train", "raft-flow", "with-raft", *SHORT, "initial_model=with-dis")
    terms = run("train", rendered_flow, "last", *SHORT, "initial_model=with-raft")["rests_on"]
    assert terms.keys() == OPEN | {"raft"}
    assert "forbid commercial use" in terms["raft"]

    assert run("segment", "photos", "masks", "model=last")["rests_on"] == terms
    for output in ("last", "masks"):
        assert terms["raft"] in Path(output, "report.html").read_text()
    shutil.rmtree("last")
    assert exported_names("masks") == terms.keys()
    run("export", "masks", "table", "format=parquet")
    metadata = pq.read_schema(next(Path("table").rglob("*.parquet"))).metadata
    assert names_in(metadata[b"gwm_rests_on"].decode()) == terms.keys()


@pytest.mark.variant
def test_a_model_that_is_adapted_to_photographs_rests_on_its_start() -> None:
    small = "segmenter.height_px=56", "segmenter.width_px=84", "frames=false", "report.num_samples=0"
    assert run("adapt", "photos", "fresh", *small)["rests_on"].keys() == OPEN
    assert run("adapt", "photos", "alone", *small, "segmenter.architecture=linear")["rests_on"].keys() == {
        "dinov2"
    }
    restore_latest(Path.cwd(), ["learned"])
    assert run("adapt", "photos", "again", "model=learned/model", "frames=false")["rests_on"].keys() >= FORMER


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        (RELEASED / "ae297cf5-weights/builtin-masks/models/builtin", FORMER),
        (LATEST / "model", FORMER),
        (LATEST / "paper", {"dinov2", "unrecorded"}),
        (LATEST / "detector", {"imagenet-backbone:mobilenetv3_large_100.ra_in1k", "unrecorded"}),
        (RELEASED / "fb2ae98/model", {"unrecorded"}),
    ],
)
def test_a_model_without_a_record_gets_what_its_files_tell(stored: Path, expected: set[str]) -> None:
    assert model_rests_on(Model(url=str(stored), sha256="")) == expected


def test_a_detector_without_a_record_rests_on_the_former_weights_if_it_had_a_teacher() -> None:
    detector = shutil.copytree(LATEST / "detector", "detector")
    Path(detector, "distillation.json").write_text(json.dumps({"teacher": "/gone"}))
    assert model_rests_on(Model(url=detector, sha256="")) > FORMER


@pytest.mark.variant
def test_a_training_that_starts_from_a_model_of_an_earlier_release_says_so() -> None:
    restore_latest(Path.cwd(), ["model"])
    summary = run("train", "sampled-flow", "next", *SHORT, "initial_model=model")
    assert summary["rests_on"].keys() == FORMER | OPEN


@pytest.mark.variant
def test_a_training_that_an_earlier_release_began_goes_on_with_the_former_probe_and_says_so() -> None:
    restore_of_0_2("killed-training")
    sizes = "segmenter.hidden_channels=8", "segmenter.reduced_channels=8"
    answer = tour.answer("train", "sampled-flow", "killed-training", *DEFAULT.split(), *sizes)
    assert "resumes from step 4" in answer.err
    assert answer.summary["rests_on"].keys() == FORMER | OPEN
    assert load_segmenter("killed-training").rests_on == FORMER | OPEN


@pytest.mark.variant
def test_masks_of_the_former_built_in_model_go_on_with_it_and_say_so() -> None:
    restore_of_0_2("builtin-masks")
    shutil.copy(min(Path("photos").iterdir()), "photos/new.png")
    summary = run("segment", "photos", "builtin-masks", "model=builtin", "precision=float32")
    assert (summary["images"], summary["dataset"]["num_rows"]) == (1, 4)
    assert summary["rests_on"].keys() == FORMER | OPEN
    assert exported_names("builtin-masks") == {"gwm-builtin-ecssd", "unrecorded"}


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (provenance.of_backbone("vit_base_patch14_dinov2.lvd142m"), "Apache-2.0"),
        (provenance.of_backbone("vit_small_patch14_dinov2.lvd142m", is_published=False), "does not know"),
        (provenance.of_backbone("vit_base_patch8_224.dino"), "ImageNet"),
        (provenance.of_backbone("vit_base_patch16_clip_224.openai"), "does not know"),
        (provenance.of_flow("sea_raft_s"), "research only"),
        (provenance.of_flow("my.module:network"), "does not know"),
        (provenance.of_flow(None), "does not know"),
        (provenance.of_flow("dis"), "no pretrained weights"),
        ({"of-the-future"}, "a later version"),
    ],
)
def test_each_kind_of_weights_has_its_terms(names: set[str], expected: str) -> None:
    assert expected in provenance.in_one_line(names)
