from dataclasses import replace

import cv2
import numpy as np
import pytest
import torch

from gwm.config import SegmentConfig
from gwm.formats.rle import decode_mask, encode_mask
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.mask_rows import object_masks
from gwm.masks.segment_images import SegmentImages
from gwm.resume.units import Failure
from gwm_model import ObjectFinder, Segmenter, load_segmenter, read_image
from gwm_model.config import RefineConfig
from gwm_model.detector.interface import NetworkOutput
from gwm_model.inference.postprocess import quality_of
from tests.helpers.stages import pass_stages


def write_pictures(folder, shapes):
    folder.mkdir(parents=True, exist_ok=True)
    for number, shape in enumerate(shapes):
        picture = np.random.default_rng(number).integers(0, 255, (*shape, 3), np.uint8)
        cv2.imwrite(str(folder / f"img_{chr(97 + number)}.png"), cv2.GaussianBlur(picture, (7, 7), 3))


@pytest.mark.parametrize("chunk_images", [1, 8])
def test_masks_have_the_sources_size_and_errors_keep_their_place(segment_stages, tmp_path, chunk_images):
    """With one image a chunk, one chunk has nothing but a broken image."""
    shapes = [(64, 96), (20, 20), (33, 21), (8, 90)]
    write_pictures(tmp_path / "videos", shapes)
    (tmp_path / "videos" / "img_b.png").write_bytes(b"broken")
    config = segment_stages.config(write_segments=True, chunk_images=chunk_images)
    segment_stages.run(config)
    masks = sorted(segment_stages.masks(config).items())
    assert [source for (source, _), _ in masks] == [f"img_{letter}.png" for letter in "abcd"]
    for number, (_, mask) in enumerate(masks):
        if number == 1:
            assert "img_b.png is not an image" in mask.error
            continue
        assert (mask.height_px, mask.width_px, mask.error) == (*shapes[number], None)
        pixels = decode_mask(mask.mask_rle, *shapes[number])
        assert mask.area_fraction == pytest.approx(pixels.mean())
        assert mask.quality == 0.0 if not pixels.any() else 0.0 <= mask.quality <= 1.0
        regions = [decode_mask(rle, *shapes[number]) for rle in mask.segments_rle]
        assert len(regions) == 3
        assert (np.sum(regions, axis=0) == 1).all()


@pytest.mark.parametrize("kind", ["video", "frames"])
def test_a_videos_masks_do_not_depend_on_how_it_is_cut_into_chunks(
    segment_stages, make_video, make_frame_folder, kind, tmp_path
):
    """Its anchors decide what the object is, for all chunks; in Python, `find_in_video` does the same."""
    make = make_video if kind == "video" else make_frame_folder
    path = make("v.mp4" if kind == "video" else "v", num_frames=20)
    masks = []
    for chunk_images in (64, 4):
        config = segment_stages.config(chunk_images=chunk_images, output=str(tmp_path / str(chunk_images)))
        segment_stages.run(config)
        masks.append(segment_stages.masks(config))
    whole, parts = masks
    assert sorted(whole) == sorted(parts) == [(path.name, frame) for frame in range(20)]
    for key, mask in whole.items():
        differing = decode_mask(mask.mask_rle, 48, 64) != decode_mask(parts[key].mask_rle, 48, 64)
        assert differing.mean() < 1e-3
    if kind == "frames":
        finder = ObjectFinder(segmenter=load_segmenter(segment_stages.model), refine=config.refine)
        found = finder.find_in_video(torch.stack([read_image(file) for file in sorted(path.iterdir())]))
        assert [encode_mask(mask.numpy()) for mask in found] == [
            mask.mask_rle for _, mask in sorted(whole.items())
        ]


def test_one_worker_keeps_two_videos_apart(segment_stages, make_video):
    make_video("a.mp4", num_frames=16, height_px=48, width_px=64)
    make_video("b.mp4", num_frames=16, height_px=40, width_px=80)
    config = segment_stages.config(chunk_images=4)
    job, chunks = segment_stages.job(config), segment_stages.pass_on(config, LoadChunk)
    mixed = [*chunks[::2], *chunks[1::2]]
    together = pass_stages([SegmentImages(job)], map(replace, mixed))
    for chunk, found in zip(mixed, together, strict=True):
        (alone,) = pass_stages([SegmentImages(job)], [chunk])
        assert found.masks == alone.masks


def test_a_network_that_returns_nonsense_fails_the_unit(segment_stages, tmp_path, monkeypatch):
    write_pictures(tmp_path / "videos", [(20, 20)])
    config = segment_stages.config()
    (chunk,) = segment_stages.pass_on(config, LoadChunk)
    stage = SegmentImages(segment_stages.job(config))
    stage.load("cpu", 1)
    forward = Segmenter.forward_resized

    def nonsense(*args, **options):
        logits, maps = forward(*args, **options)
        return logits * torch.nan, maps

    monkeypatch.setattr(Segmenter, "forward_resized", nonsense)
    (failed,) = stage(chunk)
    assert isinstance(failed, Failure)
    assert failed.reason == "the segmenter returned values that are not finite"


def test_convention_a_pixel_belongs_to_the_object_above_one_half():
    regions = torch.tensor([[[0.5, 0.4]], [[0.3, 0.35]], [[0.2, 0.25]]])
    config = SegmentConfig(
        images="i", model="m", output="o", write_segments=True, refine=RefineConfig(method="none")
    )
    seen = NetworkOutput(regions, torch.empty(0), regions[1:].sum(0))
    (mask,) = object_masks([seen], [(1, 2)], [], config)
    assert decode_mask(mask["mask_rle"], 1, 2).tolist() == [[False, True]]
    assert mask["area_fraction"] == 0.5
    assert decode_mask(mask["segments_rle"][0], 1, 2).all()


def test_quality_is_the_share_of_sure_pixels_unless_they_cover_the_border():
    found = np.zeros((20, 20), np.float32)
    found[5:15, 5:15] = 0.4
    found[5:15, 5:11] = 0.9
    assert quality_of(found) == pytest.approx(0.6)
    assert quality_of(np.zeros((20, 20), np.float32)) == 0.0
    assert quality_of(np.ones((20, 20), np.float32)) == 0.0


def test_soft_edges_are_written_when_asked_for(segment_stages, tmp_path):
    write_pictures(tmp_path / "videos", [(60, 90), (90, 60)])
    config = segment_stages.config(refine=RefineConfig(), write_alpha=True)
    segment_stages.run(config)
    for mask in segment_stages.masks(config).values():
        opacity = cv2.imdecode(np.frombuffer(mask.alpha_png, np.uint8), cv2.IMREAD_GRAYSCALE)
        hard = decode_mask(mask.mask_rle, mask.height_px, mask.width_px)
        assert opacity.shape == hard.shape
        assert np.abs(opacity / 255 - hard).mean() < 0.2
