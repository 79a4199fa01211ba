import pickle
from dataclasses import replace

import cv2
import numpy as np
import pytest
import torch
from pycocotools import mask as coco

from gwm.common import torch_setup
from gwm.common.placement import SegmentPlacement, StagePlacement
from gwm.extras.demo.scenes import render_scene
from gwm.formats.rle import encode_labels, encode_mask
from gwm.masks.chunks import MaskedChunk, PredictedChunk
from gwm.masks.job import stages_of
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.segment_images import RefineMasks, SegmentImages
from gwm_model import ObjectFinder, load_segmenter, read_image
from gwm_model.config import RefineConfig
from gwm_model.detector.interface import NetworkOutput
from gwm_model.images import decode_image
from tests.helpers.pretended_gpu import pretended_gpu
from tests.helpers.stages import pass_stages


def test_masks_refined_apart_are_those_of_the_object_finder(segment_stages, tmp_path):
    pytest.importorskip("pydensecrf", reason="the extra crf is not installed")
    folder = tmp_path / "videos"
    folder.mkdir()
    for seed, name in enumerate("abc"):
        cv2.imwrite(str(folder / f"{name}.png"), render_scene(seed, num_frames=1).frames[0][..., ::-1])
    (folder / "b.png").write_bytes(b"broken")
    config = segment_stages.config(refine=RefineConfig(method="crf"))
    (chunk,) = segment_stages.pass_on(config, LoadChunk, SegmentImages)
    (done,) = segment_stages.pass_on(config, RefineMasks, planned=[chunk])
    assert done.chunk.seconds["refine_masks"] > 0
    assert isinstance(done, MaskedChunk)
    assert [mask.error is None for mask in done.masks] == [True, False, True]
    finder = ObjectFinder(segmenter=load_segmenter(segment_stages.model), refine=config.refine)
    for name, mask in zip("ac", done.masks[::2], strict=True):
        assert encode_mask(finder.find(read_image(folder / f"{name}.png")).numpy()) == mask.mask_rle


@pytest.mark.slow
@pytest.mark.parametrize(
    ("write_objects", "method"),
    [(False, "decoder"), (False, "guided_filter"), (True, "guided_filter"), (True, "auto")],
)
def test_a_gpu_worker_leaves_postprocessing_to_a_cpu_stage(
    write_objects, method, segment_stages, make_video, monkeypatch
):
    """The masks are those of a CPU worker."""
    folder = make_video(num_frames=4).parent
    for seed, name in enumerate("abc"):
        cv2.imwrite(
            str(folder / f"{name}.png"),
            render_scene(seed, num_frames=1, height_px=60 + 40 * seed, width_px=90).frames[0],
        )
    (folder / "b.png").write_bytes(b"broken")
    written = {"write_objects": write_objects, "write_alpha": True, "write_segments": True}
    config = segment_stages.config(
        refine=RefineConfig(method=method), precision="float32", batch_size=2, **written
    )
    expected = [chunk.masks for chunk in segment_stages.pass_on(config, LoadChunk, SegmentImages)]

    job, on_gpu = segment_stages.job(config), SegmentPlacement(segment_images=StagePlacement(num_gpus=1))
    _, load, network, refine, _ = stages_of(replace(job, config=replace(job.config, placement=on_gpu)))
    chunks = pass_stages([load], segment_stages.plan(config))
    assert all(each.chunk.is_video or len(each.loaded.pictures) == 2 for each in chunks)
    monkeypatch.setattr(torch_setup, "usable_gpus", lambda: 1)
    with pretended_gpu() as waits:
        network.load("cuda", 1)
        chunks = [made for chunk in chunks for made in network(chunk)]
    assert [*map(type, chunks)] == [PredictedChunk] * 2
    assert not [line for line in waits if line.startswith(("crop_refinement.py", "postprocess.py"))]
    assert [chunk.masks for chunk in pass_stages([refine], pickle.loads(pickle.dumps(chunks)))] == expected


def test_soft_edges_and_regions_change_no_mask(segment_stages, tmp_path):
    """Soft edges need a larger image than the network does."""
    (tmp_path / "videos").mkdir()
    scene = render_scene(0, num_frames=1, height_px=240, width_px=360).frames[0]
    cv2.imwrite(str(tmp_path / "videos/a.jpg"), scene)
    more = segment_stages.config(write_alpha=True, write_segments=True, output=str(tmp_path / "more"))
    (plain,), (soft,) = (
        segment_stages.pass_on(config, LoadChunk, SegmentImages)[0].masks
        for config in (segment_stages.config(), more)
    )
    assert 0 < plain.area_fraction < 1
    assert soft.mask_rle == plain.mask_rle
    assert decode_image(soft.alpha_png).shape[:2] == (240, 360)


def beside_a_gpu(segment_stages, config):
    """Returns what a GPU's worker sends to postprocessing, with the network on the CPU, and the resulting masks."""
    job, on_gpu = segment_stages.job(config), SegmentPlacement(segment_images=StagePlacement(num_gpus=1))
    _, load, network, refine, _ = stages_of(replace(job, config=replace(job.config, placement=on_gpu)))
    (sent,) = pass_stages([load, network], segment_stages.plan(config))
    (done,) = pass_stages([refine], [pickle.loads(pickle.dumps(sent))])
    return sent, done.masks


@pytest.mark.parametrize(("method", "write_segments"), [("none", True), ("decoder", False)])
def test_postprocessing_gets_no_pixels_that_it_does_not_read(
    method, write_segments, segment_stages, tmp_path
):
    (tmp_path / "videos").mkdir()
    scene = render_scene(0, num_frames=1, height_px=240, width_px=360).frames[0]
    cv2.imwrite(str(tmp_path / "videos/a.jpg"), scene)
    config = segment_stages.config(refine=RefineConfig(method=method), write_segments=write_segments)
    sent, masks = beside_a_gpu(segment_stages, config)
    assert not sent.loaded.pictures
    assert masks == segment_stages.pass_on(config, LoadChunk, SegmentImages)[0].masks


def test_an_output_is_sent_without_the_rest_of_its_batch():
    batch = torch.rand(16, 40, 60)
    output = NetworkOutput(batch[3:4], None, batch[3], object_score=batch[0, 0, 0])
    sent = pickle.dumps(output)
    assert len(sent) < 3 * batch[3].nbytes
    arrived = pickle.loads(sent)
    assert torch.equal(arrived.probability, batch[3])
    assert arrived.object_score == batch[0, 0, 0]


@pytest.mark.parametrize("shape", [(1, 1), (5, 7), (40, 3)])
def test_labels_are_encoded_as_their_masks_are(shape):
    labels = np.random.default_rng(0).integers(0, 3, shape, np.uint8)
    assert encode_mask(labels == 0) == coco.encode(np.asfortranarray(labels == 0, np.uint8))["counts"]
    assert encode_mask(labels < 9) == coco.encode(np.ones(shape, np.uint8, order="F"))["counts"]
    pixels = labels.T.ravel().astype(np.int64)
    starts = np.flatnonzero(np.diff(pixels, prepend=-1))
    assert encode_labels(np.append(starts, pixels.size), pixels[starts], 4, shape) == [
        encode_mask(labels == label) for label in range(4)
    ]
