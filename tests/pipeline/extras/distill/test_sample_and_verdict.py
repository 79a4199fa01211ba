"""Which inputs `gwm distill` reads, and what it advises."""

import random
from collections import Counter
from collections.abc import Iterable
from itertools import count, product
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest

from gwm.adaptation.examples import images as example_images
from gwm.config import DistillConfig, FrameSelection
from gwm.extras.distill import sample
from gwm.extras.distill.copies import CopySample
from gwm.extras.distill.differences import marked_boxes
from gwm.extras.distill.references import copy_name, input_of
from gwm.extras.distill.report import failure_warning, keep_teacher_warning
from gwm.extras.distill.sample import Draw, choose_sample, training_weights, with_references
from gwm.extras.distill.teacher import LabelledSample
from gwm.formats.rle import decode_in_box, encode_mask
from gwm.inputs.kinds import Source
from gwm.labels.truth.pictures import Picture, image_at
from gwm_model.detector.metrics import ImageComparison
from gwm_model.detector.objects import Instance


def test_the_sample_is_shared_among_folders_and_videos_and_has_no_example() -> None:
    sizes = {"few": 3, "many": 5000, "some": 50}
    stills = [image_at(f"{folder}/{number:04d}.jpg") for folder in sizes for number in range(sizes[folder])]
    videos = [Source(url=name, name=name, kind="video") for name in ("v/a.mp4", "v/b.mp4", "v/c.mp4")]
    draws = choose_sample(
        DistillConfig(images="", output="", max_frames=40), [*stills, *videos], [Picture(stills[0])]
    )
    assert Counter(draw.source.name.partition("/")[0] for draw in draws) == {
        "few": 1,
        "many": 18,
        "some": 1,
        "v": 3,
    }
    assert sorted(draw.num_frames for draw in draws[-3:]) == [6, 7, 7]
    assert draws[0].source != stills[0]
    assert draws[1].source.name < "many/1000"
    assert draws[18].source.name > "many/4000"


def sampled_names(names: Iterable[str], max_frames: int = 64) -> list[str]:
    config = DistillConfig(images="", output="", max_frames=max_frames)
    return [draw.source.name for draw in choose_sample(config, map(image_at, names), [])]


@pytest.mark.parametrize("is_listed_by_folder", [True, False])
def test_the_sample_follows_the_sizes_of_the_folders(is_listed_by_folder: bool) -> None:
    names = [f"north/{number:05d}.jpg" for number in range(20_000)]
    names += [f"south/{day:03d}/{number}.jpg" for day in range(365) for number in range(3)]
    names += ["west/only.jpg"]
    if not is_listed_by_folder:
        random.Random(0).shuffle(names)
    chosen = sampled_names(names)
    places = Counter(name.partition("/")[0] for name in chosen)
    assert len({*chosen}) == 64
    assert places["south"] in (3, 4)
    assert places["west"] == 1


def test_cameras_that_alternate_in_a_list_get_equal_shares() -> None:
    chosen = sampled_names(f"{camera}/{number:04d}.jpg" for number in range(1024) for camera in "ab")
    assert Counter(name[0] for name in chosen) == {"a": 32, "b": 32}


def test_a_single_folder_is_sampled_evenly() -> None:
    chosen = sampled_names((f"{number:02d}.jpg" for number in range(80)), 8)
    assert [name[0] for name in chosen] == [*"01234567"]


def videos(names: Iterable[str]) -> list[Source]:
    return [Source(url=name, name=name, kind="video") for name in names]


def hourly(num_folders: int, num_days: int) -> list[Source]:
    days = product(range(num_folders), range(num_days), range(24))
    return videos(f"{folder:02d}/{day:03d}-{hour:02d}.mp4" for folder, day, hour in days)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("num_folders", "num_days"), [(64, 1), (32, 1), (16, 7), (1, 64), (1, 256)])
def test_hourly_files_give_most_hours_of_the_day(num_folders: int, num_days: int, seed: int) -> None:
    draws = choose_sample(DistillConfig(images="", output="", seed=seed), hourly(num_folders, num_days), [])
    watched = [draw for draw in with_references(draws, 64) if draw.num_references]
    assert len({draw.source.name[-6:] for draw in draws}) >= 18
    assert len({draw.source.name[-6:] for draw in watched}) >= 6


def test_a_long_recording_is_not_sampled_at_one_hour(make_video: Any, tmp_path: Path) -> None:
    video = Source(url=str(make_video("a.mp4", num_frames=8 * 24)), name="a.mp4", kind="video")
    (copied,) = CopySample(str(tmp_path), FrameSelection(), 64, []).work(Draw(0, video, 8))
    days, hours = np.divmod([int(title.split()[-1]) for title in copied.titles.values()], 24)
    assert days.tolist() == [*range(8)]
    assert len({*hours}) >= 4


def test_half_of_the_frames_are_those_in_which_something_moves() -> None:
    clips = videos(f"{number:03d}.mp4" for number in range(500))
    moving = [("gone.mp4", 0), *product(["017.mp4", "333.mp4"], range(100, 132))]
    draws = with_references(choose_sample(DistillConfig(images="", output=""), clips, [], moving), 64)
    with_animals = [draw for draw in draws if draw.moving_frames]
    assert [(draw.source.name, len(draw.moving_frames)) for draw in with_animals] == [
        ("017.mp4", 16),
        ("333.mp4", 16),
    ]
    assert all(draw.num_references for draw in with_animals)
    assert sum(draw.num_frames for draw in draws) == 32


@pytest.mark.parametrize("num_videos", [32, 200, 500])
def test_watched_videos_are_among_the_held_out_ones(num_videos: int) -> None:
    clips = videos(f"{number:03d}/a.mp4" for number in range(num_videos))
    draws = with_references(choose_sample(DistillConfig(images="", output=""), clips, []), 64)
    titles = {copy_name(draw.name, number): "" for draw in draws for number in range(draw.num_frames)}
    watched = {draw.name: object() for draw in draws if draw.num_references}
    labelled = LabelledSample(
        folder="", titles=titles, examples={}, labels=object(), shards=[], references=watched
    )
    assert 2 <= sum(input_of(name) in watched for name in labelled.held_out) < len(labelled.held_out)


def test_the_cameras_that_are_left_out_are_counted(capsys: Any) -> None:
    config = DistillConfig(images="", output="")
    choose_sample(config, videos(f"{number:02d}/a.mp4" for number in range(64)), [])
    assert "warning" not in capsys.readouterr().err
    choose_sample(config, hourly(200, 1), [])
    assert "nothing of 4,736 of the 4,800 videos, and of 136 of the 200 folders" in capsys.readouterr().err


def test_the_listing_is_bounded_and_says_what_it_leaves_out(
    monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr(sample, "MAX_LISTED", 50)
    assert len(sampled_names(f"{number:02d}.jpg" for number in range(50))) == 50
    assert "warning" not in capsys.readouterr().err
    assert sampled_names(f"{number:02d}.jpg" for number in count())[-1] == "49.jpg"
    assert "first 50 inputs only, so the detector sees nothing from 50.jpg on" in capsys.readouterr().err


def test_copies_follow_the_selection_of_frames_and_the_region(make_video: Any, tmp_path: Path) -> None:
    video = Source(url=str(make_video("a.mp4", num_frames=6)), name="a.mp4", kind="video")
    selection = FrameSelection(stride=2, roi="0,0,32,0,32,48,0,48")
    (copied,) = CopySample(str(tmp_path), selection, 2048, [Picture(video, 2)]).work(Draw(0, video, 5))
    assert [*copied.titles.values()] == ["a.mp4, frame 0", "a.mp4, frame 4"]
    image = cv2.imread(str(tmp_path / "sample" / min(copied.titles)))
    assert image[:, 40:].std() < 1 < image[:, :30].std()


def test_the_frames_of_a_long_video_share_a_limited_weight(
    make_video: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sample, "MAX_VIDEO_WEIGHT", 3)
    video = Source(url=str(make_video("a.mp4", num_frames=6)), name="a.mp4", kind="video")
    stage = CopySample(str(tmp_path), FrameSelection(), 64, [])
    (many,) = stage.work(Draw(0, video, 6))
    (few,) = stage.work(Draw(1, video, 2))
    assert [*training_weights(many.titles | few.titles).values()] == [0.5] * 6 + [1] * 2


@pytest.mark.parametrize(("paths", "num_listed"), [([], 10), (["photo-25.jpg"], 30)])
def test_endless_inputs_are_listed_only_until_the_examples_are_found(
    paths: list[str], num_listed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(example_images, "LISTED_AT_ONCE", 10)
    search = example_images.InputSearch(paths, FrameSelection())
    endless = (image_at(f"photo-{number}.jpg") for number in count())
    assert len([*search.watch_until_found(endless, paths)]) == num_listed


def test_the_report_marks_the_objects_that_only_one_model_finds() -> None:
    labels = np.array([[0.0, 0, 9, 9], [20, 0, 29, 9]])
    doubted = np.array([[40.0, 0, 49, 9]])
    scores = {0: 0.9, 20: 0.1, 40: 0.9, 60: 0.9}
    found = [Instance(np.ones((9, 9), bool), left, 0, score) for left, score in scores.items()]
    of_teacher, of_detector = marked_boxes(ImageComparison.of_boxes((9, 70), labels, doubted, found), 0.3)
    assert {box.left: is_matched for box, is_matched in of_teacher} == {0: True, 20: False}
    assert {box.left: is_matched for box, is_matched in of_detector} == {0: True, 40: True, 60: False}


def test_a_mask_is_decoded_within_its_box() -> None:
    for mask in np.random.default_rng(0).random((200, 3, 5)) < 0.25:
        inside, box = decode_in_box(encode_mask(mask), mask.shape)
        assert np.array_equal(inside, mask[box.top : box.bottom, box.left : box.right])
        assert inside.sum() == mask.sum()


def scores(teacher: float, detector: float, true_objects: int = 100) -> dict[str, Any]:
    return {"teacher": {"ap50": teacher}, "detector": {"ap50": detector}, "true_objects": true_objects}


@pytest.mark.parametrize(
    ("figures", "keeps_teacher"),
    [
        ({"validation": scores(0.34, 0.26)}, True),
        ({"validation": scores(0.34, 0.32), "left_out_examples": scores(0.9, 0.1)}, False),
        ({"left_out_examples": scores(0.9, 0.5)}, True),
        ({"left_out_examples": scores(0.9, 0.5, true_objects=2)}, False),
        ({"agreement": {"ap50": 0.2}}, True),
        ({"agreement": {"ap50": 0.8}}, False),
        ({"agreement": {"ap50": 0.8, "recall": 0.0}}, True),
        ({"left_out_examples": scores(0.95, 0.0, true_objects=19)}, True),
        ({"left_out_examples": scores(0.9, 0.9, true_objects=19), "agreement": {"ap50": 0.0}}, True),
        ({"validation": scores(0.9, 0.9, true_objects=3), "agreement": {"ap50": 0.0}}, True),
        ({"left_out_examples": scores(0.3, 0.9), "agreement": {"ap50": 0.3}}, False),
        ({"left_out_examples": scores(0.9, 0.9), "training_examples": {"ap50": 0.0}}, True),
    ],
)
def test_the_teacher_is_kept_on_the_best_evidence(figures: dict[str, Any], keeps_teacher: bool) -> None:
    assert ("keep the teacher, model=t" in keep_teacher_warning({"teacher": "t", **figures})) == keeps_teacher


@pytest.mark.parametrize(("of_teacher", "is_kept"), [(0.0, False), (0.45, False), (0.9, True)])
def test_a_teacher_is_advised_only_if_it_fits_the_corrected_labels_better(
    of_teacher: float, is_kept: bool
) -> None:
    agreement = {"ap50": 0.4, "recall": 0.4, "teacher": {"ap50": of_teacher, "recall": of_teacher}}
    summary = {"teacher": "t", "agreement": agreement}
    assert bool(keep_teacher_warning(summary)) == is_kept
    assert ("its teacher is no better" in failure_warning(summary)) != is_kept


def test_a_detector_that_fails_as_its_teacher_does_is_warned_of() -> None:
    assert "validation images, where it has AP50 3" in failure_warning({"validation": scores(0.05, 0.03)})
    assert not failure_warning({"validation": scores(0.5, 0.5)})
