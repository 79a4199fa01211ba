import cv2
import numpy as np
import pytest

from gwm.common.errors import GwmError
from gwm.config import DecodeLimits, EvaluateConfig
from gwm.extras.evaluate.layouts import read_layout
from gwm.extras.evaluate.plan import check_inputs, plan_scores
from gwm.extras.evaluate.predictions import find_predictions
from gwm.media.frames import FrameList


def config_of(**values):
    return EvaluateConfig(**{"dataset": "davis2016", "data": "data", "output": "out", **values})


def write_pictures(folder, stems, value=0):
    folder.mkdir(parents=True, exist_ok=True)
    for stem in stems:
        cv2.imwrite(str(folder / f"{stem}.png"), np.full((48, 64), value, np.uint8))


def davis(root, name="v", count=6):
    write_pictures(root / "JPEGImages/480p" / name, range(count), 90)
    write_pictures(root / "Annotations/480p" / name, range(count), 255)
    return str(root)


def plan(**values):
    config = config_of(**values)
    predictions = None if config.masks is None else find_predictions(config.masks, config.decode)
    return plan_scores(config, read_layout(config.dataset, config.data), predictions)


@pytest.mark.parametrize(
    ("values", "sentence"),
    [
        ({}, "Give either masks= .* or model="),
        ({"masks": "m", "model": "m"}, "Give either masks= .* or model="),
        (
            {"masks": "m", "protocol": "paper"},
            "protocol=paper chooses among the K regions of a model, but gwm found none in m: give model=",
        ),
        ({"model": "m", "protocol": "official"}, "protocol=official scores given masks"),
        ({"masks": "m", "protocol": "best"}, "protocol=best is not known: it is one of official, label_free"),
        ({"masks": "m", "images": "i"}, "give model= too"),
        ({"model": "m", "images": "i", "flow": "f"}, "either images= or flow="),
    ],
)
def test_inputs_that_do_not_go_together_are_one_sentence(values, sentence):
    check_inputs(config_of(masks="m"))
    with pytest.raises(GwmError, match=sentence):
        check_inputs(config_of(**values))


def test_given_masks_are_planned_for_the_official_frames_and_only_these_are_needed(tmp_path):
    data, masks = davis(tmp_path / "data"), str(tmp_path / "masks")
    write_pictures(tmp_path / "masks/v", range(5), 255)
    (frames,) = plan(data=data, masks=masks)
    assert (frames.frame_index, find_predictions(masks, DecodeLimits()).kind) == ([1, 2, 3, 4], "folder")
    assert [place.file.rsplit("/", 2)[1:] for place in frames.masks] == [
        ["v", f"{stem}.png"] for stem in "1234"
    ]
    (tmp_path / "masks/v/4.png").unlink()
    (frames,) = plan(data=data, masks=masks)
    assert [place is None for place in frames.masks] == [False, False, False, True]


def test_a_models_frames_are_marked_by_protocol_and_single_images_come_64_at_a_time(tmp_path):
    (frames,) = plan(data=davis(tmp_path / "data"), model="m")
    assert (frames.frame_index, frames.in_official) == ([1, 2, 3, 4], [True] * 4)
    assert frames.in_paper == [False, True, True, True]
    assert len(frames.images) == 6
    for folder in ("images", "masks"):
        write_pictures(tmp_path / folder, range(150))
    planned = plan(dataset="images", data=str(tmp_path), model="m")
    assert [len(frames.frame_index) for frames in planned] == [64, 64, 22]
    assert [number for frames in planned for number in frames.frame_index] == list(range(150))


def test_frames_can_come_from_videos_and_folders(tmp_path, make_video):
    data = davis(tmp_path / "data")
    make_video("v.mp4", num_frames=6)
    for images, kind in ((tmp_path / "videos", "video"), (tmp_path / "data/JPEGImages/480p", "files")):
        (frames,) = plan(data=data, model="m", images=str(images))
        assert (frames.images.kind, len(frames.images)) == (kind, 6)
    make_video("v.mp4", num_frames=7)
    with pytest.raises(GwmError, match="v has 7 frames to segment, but 6 in "):
        plan(data=data, model="m", images=str(tmp_path / "videos"))
    with pytest.raises(GwmError, match="holds no v"):
        plan(data=data, model="m", images=str(tmp_path / "data/JPEGImages/480p/v/0.png"))


def test_frames_can_come_from_a_flow_dataset(tmp_path, make_video, stages):
    data = davis(tmp_path / "data", count=12)
    make_video("v.mp4", num_frames=12)
    prepare = stages.config()
    stages.run(prepare)
    (frames,) = plan(data=data, model="m", flow=prepare.output)
    video = FrameList(kind="video", urls=(str(tmp_path / "videos/v.mp4"),), numbers=tuple(range(12)))
    found, expected = (
        images.pick([0, 7, 11]).read(48, 64, DecodeLimits()).astype(int) for images in (frames.images, video)
    )
    assert np.abs(found - expected).mean() < 3  # stored as JPEG
    davis(tmp_path / "data", name="w")
    with pytest.raises(GwmError, match="does not hold all frames of w"):
        plan(data=data, model="m", flow=prepare.output)
