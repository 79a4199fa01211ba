"""The default head needs no anchors: videos are not held in windows for it, and it sees only their keyframes."""

import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
import torch

from gwm.common import torch_setup
from gwm.common.placement import SegmentPlacement, StagePlacement
from gwm.config import EvaluateConfig
from gwm.extras.demo.scenes import render_scene, write_davis_layout, write_video
from gwm.formats.model import Model
from gwm.formats.rle import decode_mask
from gwm.masks.job import stages_of
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.segment_images import SegmentImages
from gwm.media.frames import FrameList
from gwm_model import ObjectFinder, save_segmenter
from gwm_model.config import BackboneConfig, RefineConfig, SegmenterConfig
from gwm_model.flow import shots
from gwm_model.inference.video_decision import VideoDecision
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing import carrying
from tests.helpers.pretended_gpu import pretended_gpu
from tests.helpers.scoring_stage import score
from tests.helpers.stages import StagesOfSegment, pass_stages
from tests.helpers.untrained import with_edges

SCENES = [render_scene(seed, num_frames=5, height_px=64, width_px=96) for seed in (1, 2)]
FRAMES = np.concatenate([scene.frames for scene in SCENES])
"""With a cut inside the second chunk of four."""
SLOW_PAN = np.stack([np.roll(FRAMES[0], time // 4, 1) for time in range(12)])


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The folder of a residual head on one block with random weights."""
    folder, backbone = tmp_path_factory.mktemp("residual"), BackboneConfig(weights="none", blocks=(0,))
    torch.manual_seed(0)
    segmenter = Segmenter(
        SegmenterConfig(architecture="residual", num_masks=2, height_px=56, width_px=84, backbone=backbone)
    )
    save_segmenter(with_edges(segmenter.eval(), torch.from_numpy(FRAMES).permute(0, 3, 1, 2)), folder)
    return str(folder)


@pytest.fixture
def stages(model: str, tmp_path: Path) -> StagesOfSegment:
    (tmp_path / "videos").mkdir()
    write_video(tmp_path / "videos/v.mp4", FRAMES)
    return StagesOfSegment(tmp_path, model)


@pytest.fixture
def slow_pan(model: str, tmp_path: Path) -> StagesOfSegment:
    (folder := tmp_path / "videos/v").mkdir(parents=True)
    for number, frame in enumerate(SLOW_PAN):
        cv2.imwrite(str(folder / f"{number:05d}.png"), frame[..., ::-1])
    return StagesOfSegment(tmp_path, model)


def with_anchors(patch: pytest.MonkeyPatch) -> None:
    """Videos are held in windows and cut into shots, in each of which the second region is the object."""
    for owner in (Model, ObjectFinder):
        patch.setattr(owner, "needs_anchors", True)
    patch.setattr(
        ObjectFinder, "decide_by_anchors", lambda finder, _: VideoDecision.second_region(finder.device)
    )


def without_shots(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(shots, "find_cuts", lambda _: pytest.fail("cuts were searched"))


def test_a_worker_knows_without_the_weights_whether_anchors_are_needed(
    model: str, tiny_model: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = pickle.dumps([Model.open(url, has_served=True) for url in (model, tiny_model)])
    monkeypatch.delattr("gwm.formats.model._load")
    assert [each.needs_anchors for each in pickle.loads(sent)] == [False, True]


def test_a_chunk_decodes_its_own_frames_only(
    stages: StagesOfSegment, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = stages.config(chunk_images=4)
    chunks, decode, decoded = stages.plan(config), FrameList.read, []

    def counted(files: FrameList, *args: Any, **kwargs: Any) -> Any:
        decoded.append(len(files))
        return decode(files, *args, **kwargs)

    monkeypatch.setattr(FrameList, "read", counted)
    (last,) = stages.pass_on(config, LoadChunk, planned=chunks[2:])
    assert decoded == [2]
    assert not last.loaded.anchors


@pytest.mark.parametrize("write_objects", [False, True])
def test_masks_are_those_with_anchors(stages: StagesOfSegment, write_objects: bool) -> None:
    config = stages.config(
        chunk_images=4, batch_size=1, refine=RefineConfig(), write_objects=write_objects, every_frame=True
    )
    results = []
    for way in (with_anchors, without_shots):
        with pytest.MonkeyPatch.context() as patch:
            way(patch)
            stages.run(own := replace(config, output=str(stages.folder / way.__name__)))
            results.append(stages.masks(own))
    assert results[0] == results[1]
    assert [0 < row.area_fraction < 1 for row in results[1].values()] == [True] * len(FRAMES)


def test_frames_are_segmented_on_the_gpu_as_on_the_cpu(
    stages: StagesOfSegment, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = stages.config(chunk_images=16, precision="float32", batch_size=16)
    (expected,) = stages.pass_on(config, LoadChunk, SegmentImages)
    job, (video,) = stages.job(config), stages.pass_on(config, LoadChunk)
    monkeypatch.setattr(torch_setup, "usable_gpus", lambda: 1)
    with pretended_gpu() as waits:
        (stage := SegmentImages(job)).load("cuda", 1)
        (found,) = stage(video)
    assert any(line.startswith("transfer.py") for line in waits)  # the results came from the GPU
    assert [row.mask_rle for row in found.masks] == [row.mask_rle for row in expected.masks]


def test_a_chunk_of_broken_frames_has_errors_and_the_others_have_the_masks_of_python(
    model: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder := tmp_path / "videos/v").mkdir(parents=True)
    for number, frame in enumerate(FRAMES):
        cv2.imwrite(str(folder / f"{number:05d}.png"), frame[..., ::-1])
    for number in (4, 5):
        (folder / f"{number:05d}.png").write_bytes(b"broken")
    without_shots(monkeypatch)
    stages = StagesOfSegment(tmp_path, model)
    stages.run(config := stages.config(chunk_images=2, frames=True))
    rows = [row for _, row in sorted(stages.masks(config).items())]
    assert [row.frame_index for row in rows if row.error] == [4, 5]
    finder = ObjectFinder(segmenter=Model.open(model).segmenter(), refine=config.refine)
    expected = finder.find_in_video(torch.from_numpy(FRAMES).permute(0, 3, 1, 2), every_frame=True).numpy()
    for row in (*rows[:4], *rows[6:]):
        assert np.array_equal(decode_mask(row.mask_rle, 64, 96), expected[row.frame_index])


def test_scores_are_those_with_anchors(model: str, tmp_path: Path) -> None:
    write_davis_layout(tmp_path, {"v": SCENES[0]})
    config = EvaluateConfig(dataset="davis2016", data=str(tmp_path), model=model, output="out", batch_size=1)
    results = []
    for way in (with_anchors, without_shots):
        with pytest.MonkeyPatch.context() as patch:
            way(patch)
            results.append(score(config).scores)
    np.testing.assert_equal(*results)
    assert any(scores["j_label_free"] > 0 for scores in results[1])


def test_the_network_sees_keyframes_in_the_command_and_in_python_alike(
    slow_pan: StagesOfSegment, monkeypatch: pytest.MonkeyPatch
) -> None:
    predict = ObjectFinder.predict
    seen = []

    def counted(finder: ObjectFinder, images: Any, *args: Any, **kwargs: Any) -> Any:
        seen.extend(images)
        return predict(finder, images, *args, **kwargs)

    monkeypatch.setattr(ObjectFinder, "predict", counted)
    slow_pan.run(config := slow_pan.config(chunk_images=64, batch_size=1, refine=RefineConfig()))
    assert len(seen) < len(SLOW_PAN)
    finder = ObjectFinder(segmenter=Model.open(slow_pan.model).segmenter(), batch_size=1)
    expected = finder.find_in_video(torch.from_numpy(SLOW_PAN).permute(0, 3, 1, 2)).numpy()
    masks = [decode_mask(row.mask_rle, 64, 96) for _, row in sorted(slow_pan.masks(config).items())]
    assert np.array_equal(masks, expected)
    assert expected.any((1, 2)).all()


def test_carried_masks_depend_neither_on_the_order_of_chunks_nor_on_how_many_sections_they_hold(
    slow_pan: StagesOfSegment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(carrying, "SECTION_FRAMES", 4)
    whole = slow_pan.config(chunk_images=12, batch_size=1)
    slow_pan.run(whole)
    in_parts = replace(whole, chunk_images=4, output=str(slow_pan.folder / "parts"))
    for chunk in reversed(slow_pan.plan(in_parts)):
        slow_pan.run(in_parts, planned=[chunk])
    assert slow_pan.masks(in_parts) == slow_pan.masks(whole)


@pytest.mark.parametrize(
    "option",
    [
        {"every_frame": True},
        {"write_segments": True},
        {"write_embeddings": True},
        {"refine": RefineConfig(method="decoder")},
    ],
)
def test_options_that_need_each_frames_own_output_get_every_frame(
    slow_pan: StagesOfSegment, option: dict[str, Any]
) -> None:
    (chunk,) = slow_pan.pass_on(slow_pan.config(chunk_images=64, **option), LoadChunk)
    assert (len(chunk.loaded.pictures), chunk.loaded.motion) == (len(SLOW_PAN), None)


def test_an_output_with_keyframes_keeps_them_on_a_gpu(
    slow_pan: StagesOfSegment, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = slow_pan.config(chunk_images=64, precision="float32", batch_size=1, refine=RefineConfig())
    (expected,) = slow_pan.pass_on(config, LoadChunk, SegmentImages)
    job = slow_pan.job(config)
    on_gpu = SegmentPlacement(segment_images=StagePlacement(num_gpus=1))
    _, load, network, refine, _ = stages_of(replace(job, config=replace(job.config, placement=on_gpu)))
    (loaded,) = pass_stages([load], slow_pan.plan(config))
    monkeypatch.setattr(torch_setup, "usable_gpus", lambda: 1)
    with pretended_gpu():
        network.load("cuda", 1)
        (predicted,) = network(pickle.loads(pickle.dumps(loaded)))
    assert len(loaded.loaded.motion.keyframes) < len(SLOW_PAN)
    (found,) = pass_stages([refine], [pickle.loads(pickle.dumps(predicted))])
    assert found.masks == expected.masks
