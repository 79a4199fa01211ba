import math
import shutil
from collections import Counter
from pathlib import Path

import cv2
import numpy as np

from gwm.config import DecodeLimits, EvaluateConfig, ReportConfig
from gwm.engine.resolve import resolve
from gwm.extras.demo.scenes import render_scene, write_davis_layout
from gwm.extras.evaluate.layouts import read_layout
from gwm.extras.evaluate.plan import plan_scores
from gwm.extras.evaluate.predictions import find_predictions
from gwm.extras.evaluate.report import evaluation_report, extreme_frames, extreme_samples
from gwm.extras.evaluate.score_sequence import ScoreMasks
from gwm.extras.evaluate.table import protocol_means, score_summary, score_table
from gwm.report.curves import j_curve, loss_curve
from gwm.report.draw import DrawSample
from gwm_model.images import decode_image
from tests.helpers.stages import pass_stages

LIMITS = DecodeLimits()


def test_the_worst_and_the_best_frames_come_from_one_sequence_after_another() -> None:
    j = {(f"s{s}", f): s / 10 + f / 100 for s in range(4) for f in range(5)}
    j["s0", 9] = math.nan
    assert extreme_frames(j, 4) == {("s0", 0), ("s1", 0), ("s3", 4), ("s2", 4)}
    assert Counter(sequence for sequence, _ in extreme_frames(j, 16)) == {f"s{s}": 4 for s in range(4)}
    assert extreme_frames(j, 1) == {("s0", 0)}
    assert extreme_frames(j, 100) == {frame for frame in j if frame != ("s0", 9)}


def test_scored_masks_are_drawn_beside_the_truth_and_figures_are_those_of_the_scores(tmp_path: Path) -> None:
    """Two scenes, whose masks are their truth but for one frame."""
    scenes = {f"s{n}": render_scene(n, num_frames=8, height_px=60, width_px=108) for n in (1, 2)}
    write_davis_layout(tmp_path / "data", scenes)
    shutil.copytree(tmp_path / "data/Annotations/480p", tmp_path / "masks")
    worst = tmp_path / "masks/s2/00004.png"
    cv2.imwrite(str(worst), 255 - cv2.imread(str(worst), cv2.IMREAD_GRAYSCALE))
    config = EvaluateConfig(
        dataset="davis2016",
        data=str(tmp_path / "data"),
        masks=str(tmp_path / "masks"),
        output="scores",
        protocol="official",
        report=ReportConfig(num_samples=6),
    )
    truth = read_layout(config.dataset, config.data)
    predictions = find_predictions(str(config.masks), LIMITS)
    planned = plan_scores(config, truth, predictions)
    scored = [*map(ScoreMasks(resolve("evaluate", config, None), predictions).score, planned)]
    table = score_table(scored, config.protocol)
    samples = pass_stages([DrawSample(LIMITS, None)], extreme_samples(scored, table, 6))
    assert len(samples) == 6
    assert [sample.score for sample in samples if sample.title == "s2, frame 4"] == [0]
    for sample in samples:
        assert list(sample.pictures) == ["image", "mask", "ground truth"]
        image, mask, drawn_truth = (decode_image(data or b"") for data in sample.pictures.values())
        assert np.array_equal(mask, drawn_truth) == (sample.title != "s2, frame 4")
        distances = [np.abs(image.astype(float) - frame).mean() for frame in scenes[sample.name].frames]
        assert int(np.argmin(distances)) == sample.frame_index

    summary = {
        "command": "evaluate",
        "version": "1",
        "units": {"done": 2},
        "seconds": {"total": 1.0},
        "rates": {},
        "resized_masks": 0,
        **score_summary(protocol_means(table, truth, config.protocol), truth),
    }
    report = evaluation_report(config, samples, table, summary)
    assert report.headline == (f"{100 * summary['j_mean']:.1f}", "mean J, per cent, official")
    assert report.scores is not None
    assert report.scores.figures["official"]["J mean"] == summary["j_mean"]
    lowest, highest = report.scores.sequences
    assert (lowest.name, highest.name) == ("s2", "s1")
    assert (lowest.num_frames, lowest.lowest, lowest.means["official"]) == (6, "frame 00004: 0.0", 5 / 6)
    heights = [float(point.split(",")[1]) for point in lowest.curve.lines["official"].split()]
    assert heights == [0, 0, 0, 120, 0, 0]


def test_curves_leave_out_what_is_not_a_number() -> None:
    assert j_curve("", {"a": np.array([0.5, np.nan, 1.0])}).lines["a"] == "0.0,60.0 600.0,0.0"
    losses = loss_curve([(10, 0.5), (20, float("nan")), (30, 0.25)])
    assert losses is not None
    assert losses.lines["loss"] == "0.0,0.0 600.0,120.0"
    assert loss_curve([(10, 0.5), (20, float("inf"))]) is None
