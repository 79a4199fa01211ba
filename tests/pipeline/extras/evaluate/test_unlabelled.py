"""`gwm evaluate` without ground truth: a model on the pseudo-labels of flow, and two outputs of masks on each other."""

import json
import shutil
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest

from gwm.cli.final_summary import result_lines
from gwm.cli.main import main
from gwm.extras.demo.scenes import write_video
from gwm.extras.evaluate.unlabelled import agreement, on_flow
from gwm.formats.dataset import Dataset
from gwm.formats.flow_reader import open_training_flow
from gwm.formats.masks import MaskRow, mask_table
from gwm.formats.rle import encode_mask, overlap_areas
from gwm.formats.seen_videos import marks_of
from gwm_model import load_segmenter
from tests.helpers.fixed_camera import footage
from tests.helpers.stages import StagesOfPrepare, moving_texture
from tests.helpers.written_masks import FAR, NEAR, SIZE, Masks, drawn, row_of

Evaluate = Callable[..., Any]
HALF_OF_NEAR = (5, 5, 10, 10)


@pytest.fixture
def evaluate(
    without_ray: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Evaluate:
    """Runs the command into `scores`; returns its summary, or else its error message."""
    monkeypatch.chdir(tmp_path)

    def run(*words: str) -> Any:
        capsys.readouterr()
        code = main(["evaluate", *words, "output=scores", "tracking.uri=none"])
        said = capsys.readouterr()
        return said.err if code else json.loads(said.out)

    return run


def write_masks(output: str, *shards: Sequence[MaskRow], images: str = "photos") -> None:
    root = str(Path(images).absolute())
    dataset = Dataset.open(output, kind="masks", values={"images": root}, root=root)
    for number, rows in enumerate(shards):
        dataset.write_shard(f"u{number}", mask_table(rows, source=rows[0].source, segments=False))


def write_photos(*names: str) -> None:
    Path("photos").mkdir()
    for name in names:
        cv2.imwrite(f"photos/{name}", np.full((*SIZE, 3), 90, np.uint8))


@pytest.mark.parametrize("density", [0, 0.1, 0.9, 1])
def test_the_overlap_of_run_lengths_is_that_of_the_pixels(density: float) -> None:
    one, other = np.random.default_rng().random((2, 9, 7)) < np.reshape([density, 0.5], (2, 1, 1))
    for first, second in ((one, other), (other, one), (one, one)):
        areas = overlap_areas(encode_mask(first), encode_mask(second), 9, 7)
        assert areas == (first.sum(), second.sum(), (first & second).sum())


@pytest.mark.smoke
def test_two_outputs_are_paired_by_name_and_the_largest_differences_are_shown(
    evaluate: Evaluate, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(agreement, "ROWS_AT_ONCE", 2)
    odd = "<img src=x>.png"
    write_photos(odd, "half.png", "lost.png")
    same, empty = row_of("same.png", drawn(NEAR)), row_of("empty.png", drawn())
    write_masks(
        "new",
        [same, row_of("half.png", drawn(NEAR)), row_of("added.png", drawn(FAR))],
        [
            row_of(odd, drawn(FAR)),
            empty,
            row_of("lost.png", drawn()),
            MaskRow(source="failed.png", error="cut"),
        ],
        [replace(same, source="turned.png", height_px=SIZE[1], width_px=SIZE[0])],
    )
    write_masks(
        "old",
        [
            row_of("lost.png", drawn(FAR)),
            row_of("half.png", drawn(HALF_OF_NEAR)),
            replace(same, source="turned.png"),
        ],
        [empty, same, row_of(odd, drawn(NEAR)), row_of("failed.png", drawn(FAR))],
    )
    summary = evaluate("new", "old", "report.num_samples=2")
    rows = pq.read_table("scores/scores.parquet").to_pylist()
    by_name = {row["source"]: row["agreement"] for row in rows}
    assert by_name == {odd: 0, "empty.png": 1, "half.png": 0.5, "lost.png": 0, "same.png": 1}
    assert {name: summary[name] for name in ("agreement", *agreement.COUNTS)} == {
        "agreement": 0.5,
        "images": 5,
        "below_half": 2,
        "both_empty": 1,
        "only_new_empty": 1,
        "only_old_empty": 0,
        "only_in_new": 1,
        "only_in_old": 1,
        "of_another_size": 1,
        "of_another_input": 0,
        "other_objects": 0,
        "other_classes": 0,
    }
    page = Path("scores/report.html").read_text()
    assert page.index("&lt;img src=x&gt;.png") < page.index("lost.png")
    assert (page.count("<img"), "half.png" in page) == (2 * 3, False)
    lines = result_lines(summary, "new", "scores", 1.0)
    assert lines[1] == "The agreement is below 50 per cent on 2 images, and 3 more could not be compared."
    assert "quality" not in " ".join([page, *lines, *summary, *rows[0]])


def test_neighbouring_frames_are_shown_once_and_lost_inputs_cost_only_the_pictures(
    evaluate: Evaluate,
) -> None:
    boxes = [NEAR, HALF_OF_NEAR, FAR]
    write_masks(
        "new", [row_of("a.mp4", drawn(NEAR), frame) for frame in range(3)], [row_of("b", drawn(FAR), 0)]
    )
    write_masks(
        "old", [row_of("a.mp4", drawn(boxes[frame]), frame) for frame in (2, 0, 1)], [row_of("b", drawn(), 0)]
    )
    assert evaluate("new", "old")["images"] == 4
    assert pq.read_table("scores/scores.parquet")["agreement"].to_pylist() == [1, 0.5, 0, 0]
    page = Path("scores/report.html").read_text()
    assert ("a.mp4, frame 2" in page, "a.mp4, frame 1" in page, "<img" in page) == (True, False, False)


def test_masks_of_a_subfolder_are_compared_with_those_of_the_whole(evaluate: Evaluate) -> None:
    write_masks("whole", [row_of("2024/a.png", drawn(NEAR)), row_of("a.png", drawn(FAR))])
    write_masks("part", [row_of("a.png", drawn(NEAR))], images="photos/2024")
    for outputs in (("whole", "part"), ("part", "whole")):
        summary = evaluate(*outputs)
        assert (summary["images"], summary["agreement"]) == (1, 1)


def test_only_masks_of_the_same_files_are_compared(evaluate: Evaluate, tiny_model: str) -> None:
    def write_inputs(seed: int, *names: str) -> None:
        frames = moving_texture(3, 32, 48, seed)
        for name in names:
            if name.endswith(".mp4"):
                write_video(f"in/{name}", frames)
            else:
                cv2.imwrite(f"in/{name}", frames[0])

    Path("in").mkdir()
    write_inputs(0, "lake.bmp", "zoo.bmp", "same.mp4", "other.mp4")
    words = f"model={tiny_model}", "report.num_samples=0", "write_files=false", "fast_path=false"
    assert main(["segment", "in", "old", *words]) == 0
    write_inputs(1, "zoo.bmp", "other.mp4")
    assert main(["segment", "in", "new", *words]) == 0
    summary = evaluate("new", "old")
    assert (summary["images"], summary["of_another_input"], summary["agreement"]) == (1 + 3, 1 + 3, 1)
    assert {*pq.read_table("scores/scores.parquet")["source"].to_pylist()} == {"lake.bmp", "same.mp4"}


def test_objects_and_classes_are_compared_where_the_masks_are_the_same(evaluate: Evaluate) -> None:
    def found(name: str, *objects: tuple[np.ndarray, str]) -> MaskRow:
        row = row_of(name, dict(enumerate((mask for mask, _ in objects), 1)))
        classes = [class_name for _, class_name in objects]
        return replace(row, object_classes=classes, object_class_ids=[0] * len(objects))

    classes = json.dumps([[0, "cat"], [1, "dog"]])
    cat, dog = (drawn(NEAR), "cat"), (drawn(FAR), "dog")
    new = [found("same.png", dog, cat), found("none.png"), found("class.png", cat, (drawn(FAR), "cat"))]
    old = [found("same.png", cat, dog), found("none.png"), found("class.png", cat, dog)]
    Masks(Path("new"), [*new, found("split.png", cat, dog)], model_classes=classes)
    Masks(Path("old"), [*old, found("split.png", (drawn(NEAR, FAR), "cat"))], model_classes=classes)
    summary = evaluate("new/masks", "old/masks")
    assert (summary["agreement"], summary["other_objects"], summary["other_classes"]) == (1, 1, 1)
    rows = pq.read_table("scores/scores.parquet").to_pylist()
    by_name = {
        row["source"]: (row["object_agreement"], row["new_objects"], row["old_objects"]) for row in rows
    }
    assert by_name == {
        "same.png": (1, 2, 2),
        "none.png": (1, 0, 0),
        "class.png": (0.5, 2, 2),
        "split.png": (200 / 320 / 2, 2, 1),
    }
    page = Path("scores/report.html").read_text()
    assert page.index("split.png") < page.index("class.png")
    assert "are the same" not in page


def test_what_cannot_be_compared_is_refused_and_keeps_the_earlier_scores(
    evaluate: Evaluate, rendered_flow: str, tiny_model: str
) -> None:
    write_masks("a", [row_of("a.png", drawn(NEAR))])
    write_masks("b", [row_of("b.png", drawn(NEAR))])
    write_masks("damaged", [replace(row_of("a.png", drawn()), mask_rle=b"12")])
    evaluate("a", "a")
    assert "have no masks of an image with the same name" in evaluate("a", "b")
    assert "a.png has a mask that cannot be read" in evaluate("a", "damaged")
    assert "compared only with another such output" in evaluate(tiny_model, "a")
    assert "on which only a model can be scored" in evaluate("a", rendered_flow)
    assert "The input comes first" in evaluate(rendered_flow, tiny_model)
    assert "compared only with another such output" in evaluate("builtin", "a")
    assert pq.read_table("scores/scores.parquet")["source"].to_pylist() == ["a.png"]


@pytest.mark.slow
@pytest.mark.usefixtures("dinov2_weights")
def test_any_model_is_scored_on_the_same_frames_without_the_videos_that_it_has_seen(
    evaluate: Evaluate, stages: StagesOfPrepare, tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(on_flow, "MAX_FRAMES", 1)
    monkeypatch.setattr(on_flow, "MIN_FRAMES_OF_A_VIDEO", 1)
    for seed, name in enumerate(("old", "new")):
        Path(name).mkdir()
        write_video(f"{name}/<{name}>.mp4", footage(24, seed, visit=range(24))[0])
    shutil.copy("old/<old>.mp4", "new/renamed.mp4")
    for name in ("old", "new"):
        videos, output = (str(Path(each).absolute()) for each in (name, f"{name}-flow"))
        stages.run(stages.config(videos=videos, output=output, decode={"spread_frames": 2, "max_clips": 1}))
    segmenter = load_segmenter(tiny_model)
    segmenter.trained_on = marks_of(open_training_flow("old-flow"))
    segmenter.save_pretrained("model")

    builtin = evaluate("builtin", "[old-flow,new-flow]")
    scores, rows = builtin["pseudo_labels"], pq.read_table("scores/scores.parquet").to_pylist()
    assert (scores["videos"], scores["gain_interval"], "warning" in builtin) == (2, [0, 0], False)
    assert scores["trained"] > 0.3

    summary = evaluate("model", "new-flow")
    (row,) = pq.read_table("scores/scores.parquet").to_pylist()
    assert (row["video"], summary["videos_left_out"]) == ("<new>.mp4", 1)
    assert (row["frame_index"], row["overlap_builtin"]) == (rows[0]["frame_index"], rows[0]["overlap"])
    assert summary["warning"].startswith(
        "The score leaves out 1 video on which the model or an ancestor has trained"
    )
    assert "for the built-in model: 1 video" in result_lines(summary, "model", "scores", 1.0)[0]
    page = Path("scores/report.html").read_text()
    assert (page.count("<img"), "<new>" in page) == (3, False)
    assert "has trained on all videos of old-flow" in evaluate("model", "old-flow")
