"""`gwm distill` really learns two classes from three images, resumes exactly, and its model works everywhere."""

import asyncio
import csv
import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow as pa
import pytest

import gwm
from gwm.commands import segment as segment_command
from gwm.common.torch_setup import keeping_torch_settings
from gwm.config import DistillConfig
from gwm.extras.demo.scenes import write_video
from gwm.extras.distill import teacher, training
from gwm.extras.distill.detector import naming
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.distill.detector.recipes import LIGHT
from gwm.extras.distill.detector.scale import Pyramid
from gwm.extras.distill.plan import plan_distillation
from gwm.formats.checkpoints import CHECKPOINTS
from gwm.io import storage
from gwm.masks import inference
from gwm.tracking.mlflow_models import _save
from gwm_model import save_segmenter
from gwm_model.detector import examples
from gwm_model.detector.objects import Category
from gwm_model.networks.segmenter import general_segmenter, load_segmenter
from tests.helpers.distillation import run, shapes, summary_of, write_shapes
from tests.helpers.found_objects import objects_of, rows_of, scores_of
from tests.helpers.guide_blocks import BLOCKS
from tests.helpers.paths import TESTS
from tests.helpers.servers import missing_download
from tests.helpers.tiny_segmenter import served
from tests.helpers.trainings import skip_sam

pytestmark = pytest.mark.usefixtures("without_ray")

OPTIONS = ("max_frames=12", "num_steps=100", "batch_size=4")


def distill_examples(folder: Path, *options: str) -> int:
    places = folder / "inputs", folder / "detector", f"model={folder}/start", f"examples={folder}/boxes.json"
    return run("distill", *places, *OPTIONS, *options)


@pytest.fixture(scope="module")
def folder(dinov2_weights: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with `inputs`, their `detector`, `new` images with their boxes, and the `objects` found in these."""
    try:
        CompactNetwork(weights="pretrained", recipe=LIGHT)
    except ValueError as error:
        missing_download(str(error))
    folder = tmp_path_factory.mktemp("distill")
    (folder / "boxes.json").write_text(json.dumps(write_shapes(folder / "inputs", range(3))))
    write_shapes(folder / "inputs", range(3, 8))
    (folder / "inputs/broken.jpg").write_bytes(b"no image")
    write_video(folder / "inputs/clip.mp4", np.stack([shapes(seed).image for seed in range(30, 38)]))
    truth = write_shapes(folder / "new", range(20, 23))
    (folder / "new/boxes.json").write_text(json.dumps(truth))
    start = general_segmenter()
    start.config = replace(start.config, height_px=140, width_px=140)
    save_segmenter(start, folder / "start")
    with pytest.MonkeyPatch.context() as patch, keeping_torch_settings():
        patch.setitem(sys.modules, "ray", None)
        patch.setattr(
            examples, "FIT", replace(examples.FIT, num_composites=30, num_steps=70, min_scored_images=1)
        )
        patch.setattr(examples, "load_sam", skip_sam)
        patch.setattr(naming, "NAMING", replace(naming.NAMING, crops_per_class=1, crop_patches=3))
        with pytest.MonkeyPatch.context() as in_float32:  # so that every CPU trains about the same model
            in_float32.setattr("gwm_model.networks.precision._cpu_has", lambda *_: False)
            assert distill_examples(folder) == 0
        gwm.segment(
            folder / "new", folder / "objects", model=folder / "detector", batch_size=1, write_objects=True
        )
    return folder


def test_the_detector_and_its_masks_rest_on_its_backbone_and_on_what_its_teacher_did(folder: Path) -> None:
    of_teacher = {"dinov2", "gwm-builtin", "sam2"}  # SAM 2 is asked to outline the example boxes
    assert load_segmenter(folder / "detector/teacher").rests_on == of_teacher
    for output in ("detector", "objects"):
        names = summary_of(folder / output)["rests_on"].keys()
        assert names == of_teacher | {"imagenet-backbone:mobilenetv3_large_100.ra_in1k"}
        assert "offered for non-commercial research" in (folder / output / "report.html").read_text()


@pytest.mark.smoke
def test_three_labelled_images_lead_to_the_true_boxes_and_counts_of_each_class(
    folder: Path, tmp_path: Path
) -> None:
    scores = scores_of(folder / "new/boxes.json", model=str(folder / "detector"))
    assert min(scores["ap50"], scores["f1"]) > 0.9
    assert scores["ap"] > 0.5
    assert run("export", folder / "objects", tmp_path / "counts.csv") == 0
    rows = [*csv.DictReader((tmp_path / "counts.csv").read_text().splitlines())]
    assert [(int(row["objects_disc"]), int(row["objects_square"])) for row in rows] == [
        (3, 6),
        (4, 5),
        (5, 4),
    ]


def test_a_rerun_trains_nothing_and_sets_the_detector_beside_its_teacher(folder: Path, capsys: Any) -> None:
    weights = (folder / "detector/segmenter.safetensors").read_bytes()
    assert distill_examples(folder, f"validation={folder}/new/boxes.json") == 0
    summary = json.loads(capsys.readouterr().out)
    assert (folder / "detector/segmenter.safetensors").read_bytes() == weights
    assert (summary["units"]["skipped"], summary["labelled_images"], summary["steps"]) == (1, 11, 100)
    assert summary["validation"]["detector"]["ap50"] > 0.9
    assert min(scores["ap50"] for scores in summary["validation"]["classes"].values()) > 0.9
    assert summary["agreement"]["classes"].keys() == {"disc", "square"}
    assert (summary["missed_classes"], summary["confused_classes"]) == ([], [])
    assert summary["left_out_examples"].keys() >= {"teacher", "detector"}
    assert gwm.load(folder / "detector").object_finder.detector.threshold != 0.3
    assert "write_objects=true" in summary["next"]
    report = (folder / "detector/report.html").read_text()
    assert "box AP50 on 3 validation images" in report
    assert report.count("data:image/jpeg") == 2
    assert not (folder / "detector/work").exists()
    assert distill_examples(folder, "seed=1") == 1
    assert "was made with seed=0, not 1" in capsys.readouterr().err


def test_the_objects_are_the_same_everywhere_and_their_union_is_the_mask(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import mlflow

    image = folder / "new/u.png"
    boxes = [box for _, box, _ in objects_of(rows_of(folder / "objects")[0])]
    find = gwm.load(folder / "detector")
    found = find(image)
    assert (found.boxes - [0, 0, 1, 1]).tolist() == boxes
    assert np.array_equal(found.mask, found.masks.any(0))
    (added,) = gwm.AddMasks(folder / "detector")(pa.table({"image": [image.read_bytes()]})).to_pylist()
    assert added["object_boxes"] == boxes
    described = asyncio.run(served(find, image.read_bytes()))["objects"]
    assert [entry["box"] for entry in described] == [instance.box.as_xywh() for instance in found.instances]
    monkeypatch.setattr(sys, "path", [*sys.path])  # MLflow adds the code of a model that it loads
    _save(tmp_path / "logged", folder / "detector", {})
    (answer,) = mlflow.pyfunc.load_model(str(tmp_path / "logged")).predict([{"image": image.read_bytes()}])
    assert answer["objects"] == described

    for name, pixels in (("images", cv2.imread(str(image))), ("masks", found.mask * np.uint8(255))):
        (tmp_path / "set" / name).mkdir(parents=True)
        cv2.imwrite(str(tmp_path / "set" / name / "u.png"), pixels)
    assert run("evaluate", folder / "detector", tmp_path / "set", f"output={tmp_path}/scores") == 0
    assert summary_of(tmp_path / "scores")["j_mean"] == 1


def test_a_rerun_with_nothing_to_do_loads_no_detector(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gwm.formats.model._load", None)
    summary = gwm.segment(
        folder / "new", folder / "objects", model=folder / "detector", batch_size=1, write_objects=True
    )
    assert summary["units"]["done"] == 0


def test_a_video_is_tracked_without_dinov2(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gwm_model.networks.segmenter.load_backbone", None)
    write_video(
        tmp_path / "a.mp4", np.stack([np.roll(shapes(20).image, shift // 2, 1) for shift in range(8)])
    )
    gwm.segment(tmp_path / "a.mp4", tmp_path / "out", model=folder / "detector", write_objects=True)
    assert {tuple(sorted(row["object_ids"])) for row in rows_of(tmp_path / "out")} == {tuple(range(1, 10))}
    assert (
        run("segment", tmp_path / "a.mp4", tmp_path / "cut", f"model={folder}/detector", "cutouts=true") == 0
    )


def test_only_images_unlike_the_inputs_are_warned_of(folder: Path, tmp_path: Path, capsys: Any) -> None:
    assert "unfamiliar_images" not in gwm.segment(
        folder / "inputs/d.png", tmp_path / "known", model=folder / "detector"
    )
    photograph = TESTS / "released/fb2ae98/photos/duck.jpg"
    assert (
        run("segment", photograph, tmp_path / "other", f"model={folder}/detector", "refine.method=none") == 0
    )
    assert summary_of(tmp_path / "other")["unfamiliar_images"] == 1
    said = capsys.readouterr().err
    assert "trained on nothing like 1 image" in said
    assert "refine.method has no effect on a compact detector" in said


@pytest.mark.slow
def test_one_chosen_class_keeps_its_number_and_a_region_makes_no_scene_unfamiliar(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(examples, "FIT", replace(examples.FIT, num_composites=4, num_steps=2))
    monkeypatch.setattr(examples, "load_sam", skip_sam)
    region = "decode.roi=0,0,40,0,40,144,0,144"
    shutil.copytree(
        folder / "inputs", tmp_path / "photos", ignore=shutil.ignore_patterns("[!abc].png", "*.mp4", "*.jpg")
    )
    shutil.copy(folder / "boxes.json", tmp_path)
    cv2.imwrite(
        str(tmp_path / "photos/other.png"), np.random.default_rng(0).integers(0, 255, (144, 144, 3), "u1")
    )
    sources = f"model={folder}/start", f"examples={tmp_path}/boxes.json", "classes=[square]"
    assert (
        run("distill", tmp_path / "photos", tmp_path / "one", *sources, region, "num_steps=1", "batch_size=2")
        == 0
    )
    assert summary_of(tmp_path / "one")["keep_teacher"]

    def segment(name: str, *options: str) -> dict[str, Any]:
        words = tmp_path / "photos/other.png", tmp_path / name, f"model={tmp_path}/one", "write_objects=true"
        assert run("segment", *words, "report.num_samples=0", *options) == 0
        return summary_of(tmp_path / name)

    assert segment("whole")["unfamiliar_images"] == 1
    assert "unfamiliar_images" not in segment("within", region)
    assert run("export", tmp_path / "within", tmp_path / "coco.json") == 0
    (category,) = json.loads((tmp_path / "coco.json").read_text())["categories"]
    assert (category["id"], category["name"]) == (9, "square")


def test_a_slow_job_of_the_teacher_names_the_command_once(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr(segment_command, "SLOW_JOB_S", 0)
    for times, model in enumerate(("detector", "detector/teacher")):
        options = f"model={folder / model}", "write_objects=true", "chunk_images=1", "report.num_samples=0"
        assert run("segment", folder / "new", tmp_path / str(times), *options) == 0
        assert capsys.readouterr().err.count(segment_command.TRY_DISTILL) == times


def test_runs_that_die_while_labelling_and_training_end_with_the_same_detector(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(teacher, "CHUNK_IMAGES_ON_CPU", 2)
    monkeypatch.setattr(training, "CHECKPOINT_EVERY_STEPS", 2)
    options = f"model={folder}/detector/teacher", "max_frames=4", "num_steps=5", "batch_size=2"
    assert run("distill", folder / "inputs/clip.mp4", tmp_path / "whole", *options) == 0

    def dying_once(module: Any, name: str, fatal_call: int) -> Iterator[int]:
        function = getattr(module, name)
        calls = count(1)
        monkeypatch.setattr(
            module, name, lambda *given: sys.exit() if next(calls) == fatal_call else function(*given)
        )
        return calls

    chunks = dying_once(inference, "predict_stills", 2)
    steps = dying_once(training, "train_step", 4)
    words = "distill", folder / "inputs/clip.mp4", tmp_path / "resumed", *options
    for _ in range(2):
        with pytest.raises(SystemExit):
            run(*words)
    assert run(*words) == 0
    assert (next(chunks) - 1, next(steps) - 1) == (2 + 1, 4 + 3)
    for name in ("segmenter.safetensors", "segmenter.json"):
        assert (tmp_path / "resumed" / name).read_bytes() == (tmp_path / "whole" / name).read_bytes()


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        ("distill new OUT", "has no video, so gwm distill has nothing to learn from: give examples="),
        ("distill inputs OUT model=start", "has no instance head"),
        ("distill inputs OUT model=detector", "give its teacher instead"),
        ("distill inputs OUT examples=boxes.json classes=[pig]", "has no class pig"),
        ("distill inputs OUT examples=boxes.json validation=nowhere", "nowhere cannot be used"),
        ("distill inputs/broken.jpg OUT model=detector/teacher", "no image or video that can be read"),
        ("distill new OUT model=detector/teacher max_frames=1 num_steps=1", "finds no object"),
        ("segment new OUT model=detector fast_path=true", "leave fast_path out"),
        ("adapt new OUT model=detector", "cannot be trained further"),
        ("export detector OUT.pt2", "only with format=onnx"),
    ],
)
def test_what_cannot_work_is_refused_with_its_cause(
    words: str, sentence: str, folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.chdir(folder)
    monkeypatch.setattr(teacher, "BACKGROUND_CONFIDENCE", 1.0)  # the teacher finds nothing
    assert run(*words.replace("OUT", f"{tmp_path}/out").split()) == 1
    assert sentence in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "tiles", "wanted"),
    [({}, 1, 64), ({}, 2, 32), ({"max_frames": 100}, 2, 100), ({"examples": None}, 2, 64)],
)
def test_only_the_default_sample_of_a_fitted_teacher_with_tiles_is_halved(
    options: dict[str, Any], tiles: int, wanted: int, folder: Path, tmp_path: Path
) -> None:
    config = DistillConfig(images=f"{folder}/inputs", output=str(tmp_path), examples=f"{folder}/boxes.json")
    assert plan_distillation(replace(config, **options)).sample_size(tiles) == wanted


@pytest.mark.parametrize(
    ("num_classes", "num_examples", "wanted"),
    [(0, 3, 0.5), (0, 16, 0.75), (2, 3, 0.75)],
)
def test_classes_and_many_examples_give_a_light_network_more_crops_of_examples(
    num_classes: int, num_examples: int, wanted: float
) -> None:
    classes = tuple(Category(number, str(number)) for number in range(num_classes))
    network = CompactNetwork(max(1, num_classes))
    detector = CompactDetector(network=network, pyramid=Pyramid(side_px=500), classes=classes)
    by_name = dict.fromkeys(map(str, range(num_examples)))
    sample = teacher.LabelledSample(folder="", titles={}, examples=by_name, labels=None, shards=[])
    assert training.example_share(detector, sample) == wanted


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_kills_while_labelling_and_in_both_trainings_change_no_weight(folder: Path, tmp_path: Path) -> None:
    script = """
import sys
sys.modules["ray"] = None
from gwm.cli.main import main
from gwm.extras.distill import teacher, training
teacher.CHUNK_IMAGES_ON_CPU = 1
training.CHECKPOINT_EVERY_STEPS = 3
sys.exit(main(sys.argv[1:]))
"""
    options = [f"model={folder}/detector/teacher", f"examples={folder}/boxes.json", "tracking.uri=none"]
    options += ["max_frames=6", "num_steps=36", "batch_size=2"]

    def start(output: Path) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [sys.executable, "-c", script, "distill", folder / "inputs", output, *options]
        )

    whole, killed = tmp_path / "whole", tmp_path / "killed"
    assert start(whole).wait() == 0
    for place in ("labels/shards", f"{training.CO_TEACHER}/{CHECKPOINTS}", CHECKPOINTS):
        process = start(killed)
        while process.poll() is None and len([*killed.glob(f"work/{place}/*")]) < 2:
            time.sleep(0.02)
        process.kill()
        assert process.wait() == -signal.SIGKILL
    assert start(killed).wait() == 0
    for name in ("segmenter.safetensors", "segmenter.json"):
        assert (killed / name).read_bytes() == (whole / name).read_bytes()


@pytest.mark.slow
def test_the_guides_onnx_recipe_gives_the_objects_of_gwm_load(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(folder / "detector", "detector", ignore=shutil.ignore_patterns("teacher"))
    description = Path("detector/segmenter.json")
    description.write_text(description.read_text().replace('"num_levels": 1', '"num_levels": 2'))
    assert run("export", "detector", "detector.onnx") == 0
    (recipe,) = (block for block in BLOCKS if '("detector.onnx")' in block.text)
    find = gwm.load("detector", precision="float32")
    for image in (
        *(cv2.resize(shapes(21).image, size) for size in ((701, 533), (97, 120))),
        np.zeros((5, 90, 3), "u1"),
    ):
        cv2.imwrite("photo.jpg", image[..., ::-1])
        names: dict[str, Any] = {}
        exec(recipe.text, names)
        found = find("photo.jpg")
        assert len(found.boxes) >= 9 * image.any()
        assert names["boxes"] == pytest.approx(found.boxes, abs=1)
        assert names["confidences"] == pytest.approx(found.confidences, abs=0.01)
        assert names["class_ids"].tolist() == [instance.category.id for instance in found.instances]


@pytest.mark.timeout(1500)
def test_a_submitted_job_on_two_workers_needs_only_the_bucket_and_registers_its_model(
    folder: Path, ray_cluster: Any, s3: Any, mlflow_server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import mlflow

    def submit(*words: str) -> None:
        command = [
            sys.executable,
            "-m",
            "gwm",
            "submit",
            *words,
            "--address",
            ray_cluster.address,
            "--follow",
        ]
        ended = subprocess.run(
            command, capture_output=True, text=True, env=ray_cluster.environment, check=False
        )
        assert ended.returncode == 0, ended.stdout[-4000:] + ended.stderr

    for pattern in ("boxes.json", "inputs/*", "start/*", "new/*.png"):
        for path in folder.glob(pattern):
            storage.write_bytes(f"{s3.url}/{path.relative_to(folder)}", path.read_bytes())
    shared = "placement.segment_images.num_actors=1", f"tracking.uri={mlflow_server}"
    sources = f"model={s3.url}/start", f"examples={s3.url}/boxes.json"
    options = *OPTIONS, *shared, "num_workers=2", "tracking.registered_model=shapes"
    submit("distill", f"{s3.url}/inputs", f"{s3.url}/detector", *sources, *options)
    client = mlflow.MlflowClient(mlflow_server, mlflow_server)
    (version,) = client.search_model_versions("name='shapes'")
    curve = client.get_metric_history(version.run_id, "box_loss")
    assert [metric.step for metric in curve] == [20, 40, 60, 80, 100]

    monkeypatch.setenv("MLFLOW_TRACKING_URI", mlflow_server)
    on_cluster = scores_of(folder / "new/boxes.json", model="models:/shapes/1")["ap50"]
    alone = scores_of(folder / "new/boxes.json", model=str(folder / "detector"))["ap50"]
    assert on_cluster == pytest.approx(alone, abs=0.05)

    submit(
        "segment",
        f"{s3.url}/new",
        f"{s3.url}/objects",
        "model=models:/shapes/1",
        "write_objects=true",
        *shared,
    )
    assert scores_of(folder / "new/boxes.json", masks=f"{s3.url}/objects")["f1"] > 0.9
