import io
import math

import numpy as np
import pyarrow.parquet as pq
import pytest

from gwm.extras.evaluate.layouts import LAYOUTS, GroundTruth
from gwm.extras.evaluate.plan import FramesToScore, ScoredFrames
from gwm.extras.evaluate.predictions import Place
from gwm.extras.evaluate.table import (
    doubts,
    parquet_bytes,
    protocol_means,
    quality_correlation,
    score_metrics,
    score_summary,
    score_table,
)
from gwm.media.frames import FrameList

NAN = math.nan


def scored(sequence, frame_index, columns, quality=()):
    """Frames with their scores; `columns` have one for each."""
    frames = FramesToScore(
        sequence=sequence,
        is_video=True,
        frame_index=frame_index,
        names=[f"{index:05d}" for index in frame_index],
        truth_urls=[],
        in_official=[],
        in_paper=[],
        images=FrameList(kind="files", urls=()),
        masks=[Place(file="", quality=each) for each in quality],
    )
    scores = [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]
    return ScoredFrames(frames=frames, scores=scores, samples=[None] * len(scores))


BY_MODEL = [
    scored("b", [3], {"j_label_free": [0.9], "j_paper": [1.0], "j_oracle": [1.0], "f_label_free": [0.6]}),
    scored(
        "a",
        [1, 2],
        {
            "j_label_free": [0.2, 0.4],
            "j_paper": [NAN, 0.6],
            "j_oracle": [NAN, 0.8],
            "f_label_free": [0.1, 0.7],
        },
    ),
]


def truth_of(dataset="davis2016", missing=()):
    return GroundTruth(dataset=dataset, layout=LAYOUTS[dataset], sequences=(), missing=missing)


@pytest.mark.parametrize(
    ("columns", "sentence"),
    [
        ({"j": [0.9, 0.8], "truth_area": [0.1, 0.3], "j_inverted": [0.0, 0.1]}, None),
        (
            {"j": [0.9, 1.0], "truth_area": [0.1, 0.0], "j_inverted": [0.0, 0.0]},
            "no object in 1 of 2 images, such as 00004",
        ),
        (
            {"j": [0.3, 0.2], "truth_area": [1.0, 1.0], "j_inverted": [0.4, 0.4]},
            "nothing but object in 2 of 2 images",
        ),
        (
            {"j": [0.0, 0.1], "truth_area": [0.8, 0.7], "j_inverted": [0.9, 0.8]},
            "J is 5.0, and would be 85.0 if",
        ),
    ],
)
def test_ground_truth_that_may_be_misread_is_one_sentence(columns, sentence):
    found = [*doubts(score_table([scored("a", [3, 4], columns)], "official"))]
    assert len(found) == (sentence is not None)
    assert all(sentence in each for each in found)


def test_one_row_a_frame_sorted_with_the_asked_protocol_as_j():
    table = pq.read_table(io.BytesIO(parquet_bytes(score_table(BY_MODEL, "paper"))))
    others = ["f_label_free", "j_label_free", "j_oracle", "j_paper"]
    assert table.schema.names == ["sequence", "frame_index", "frame", "j", "f", *others]
    assert table["sequence"].to_pylist() == ["a", "a", "b"]
    assert table["frame_index"].to_pylist() == [1, 2, 3]
    assert np.array_equal(table["j"], [NAN, 0.6, 1.0], equal_nan=True)
    assert table["frame"].to_pylist() == ["00001", "00002", "00003"]
    table = score_table([scored("a", [1], {"j": [0.5], "f": [0.25]})], "official")
    assert table.schema.names == ["sequence", "frame_index", "frame", "j", "f"]
    assert table["f"].to_pylist() == [0.25]


@pytest.mark.parametrize(
    ("dataset", "j_mean", "f_mean"), [("davis2016", 0.6, 0.5), ("segtrackv2", 0.5, 1.4 / 3)]
)
def test_means_leave_out_frames_outside_a_protocol(dataset, j_mean, f_mean):
    truth = truth_of(dataset, missing=("c",))
    means = protocol_means(score_table(BY_MODEL, "label_free"), truth, "label_free")
    assert list(means) == ["label_free", "paper", "oracle"]
    assert means["paper"].j_mean == pytest.approx(0.8)
    assert means["paper"].num_frames == {"a": 1, "b": 1}
    assert means["paper"].statistics == {"j_recall": 1.0, "j_decay": 0.0}  # chosen by J: no F
    summary, metrics = score_summary(means, truth), score_metrics(means)
    assert (summary["protocol"], summary["frames"], summary["missing_sequences"]) == ("label_free", 3, ["c"])
    assert summary["sequences"] == pytest.approx({"a": 0.3, "b": 0.9})
    expected = {"j_mean": j_mean, "f_mean": f_mean, "j_recall": 0.5, "j_decay": -0.1}
    assert {name: summary[name] for name in expected} == pytest.approx(expected)
    assert metrics["j_oracle"] == pytest.approx(0.9)
    assert metrics["j_label_free/a"] == pytest.approx(0.3)
    assert metrics["f_mean_label_free"] == pytest.approx(f_mean)


def test_the_summary_says_whether_quality_ranks_masks_as_j_does():
    """Of four masks, the two in the middle have changed places."""
    frames = "a", range(4), {"j": [0.1, 0.5, 0.6, 0.9], "f": [0.5] * 4}
    for quality, found in (([0.0, 0.4, 0.3, 0.5], 0.8), ([0.4] * 4, None), ([NAN] * 4, None)):
        table = score_table([scored(*frames, quality)], "official")
        assert quality_correlation(table).get("quality_correlation") == (found and pytest.approx(found))
    assert quality_correlation(score_table([scored(*frames)], "official")) == {}


def test_the_maximum_of_f_beta_is_that_of_the_mean_over_images():
    """Each image alone reaches 1, at a threshold of its own; no threshold serves both."""
    columns = {"j": [0.5, 0.7], "f": [0.5, 0.5], "accuracy": [0.8, 0.9], "f_beta": [0.2, 0.4]}
    columns["f_beta_curve"] = np.array([[1.0, 0.4, 0.0], [0.0, 0.5, 1.0]])
    by_model = {f"{name}_label_free": values for name, values in columns.items()} | {"j_paper": [0.5, 0.7]}
    truth = truth_of("images")
    for scores, asked in ((columns, "official"), (by_model, "label_free")):
        means = protocol_means(score_table([scored("images", [0, 1], scores)], asked), truth, asked)
        summary = score_summary(means, truth)
        expected = {"j_mean": 0.6, "accuracy": 0.85, "f_beta": 0.3, "max_f_beta": 0.5}
        assert {name: summary[name] for name in expected} == pytest.approx(expected)
    assert "accuracy" not in means["paper"].statistics  # chosen by J
