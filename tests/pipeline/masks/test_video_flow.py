"""The flow of a video that is segmented: the one that training sees, wherever the video is and however it is cut."""

import shutil
from pathlib import Path

import cv2
import numpy as np
import pyarrow.parquet as pq
import pytest

from gwm.common.errors import GwmError, UnitError
from gwm.extras.demo.scenes import render_scene
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.formats.rle import decode_mask
from gwm.formats.video_flow import read_video_flow
from gwm.masks.load_chunk import LoadChunk
from gwm.masks.segment_images import SegmentImages
from gwm_model.config import RefineConfig

WITH_FLOW = RefineConfig(method="none", use_flow=True)


def stored_flow(url: str, video: str) -> dict[int, tuple[np.ndarray, np.ndarray]]:
    """Flow and its existence by frame, as training reads them."""
    dataset = open_flow_dataset(url)
    reader, found = FrameReader(dataset), {}
    for shard, first in zip(dataset.shards, dataset.first_ids(), strict=True):
        if shard.source == video:
            table = pq.read_table(dataset.dataset.shard_url(shard.unit), columns=["frame_index"])
            for row, number in enumerate(table["frame_index"].to_pylist()):
                frame = reader.read(int(first) + row)
                found[number] = (frame.flow, frame.has_flow)
    return found


def test_frames_have_the_flow_that_training_sees(rendered_flow: str) -> None:
    expected = stored_flow(rendered_flow, "1.mp4")
    read = read_video_flow(rendered_flow, "1.mp4", [7, 0, 9])
    for place, frame in enumerate((7, 0, 9)):
        assert np.array_equal(read.has_flow[place], expected[frame][1])
        np.testing.assert_allclose(read.flow[place], expected[frame][0], atol=0.01)
    assert read.has_flow.tolist() == [[True, True], [True, False], [False, True]]
    elsewhere = read_video_flow(rendered_flow, "other/place/1", [7, 500])  # known by its last name too
    assert np.array_equal(elsewhere.flow[0], read.flow[0])
    assert elsewhere.has_flow.tolist() == [[True, True], [False, False]]  # the dataset has no frame 500


def test_what_is_not_there_is_one_sentence(rendered_flow: str) -> None:
    with pytest.raises(GwmError, match=r"holds no video v\.mp4\."):
        read_video_flow(rendered_flow, "v.mp4", [0])
    with pytest.raises(UnitError, match=r"none of these frames of 0\.mp4"):
        read_video_flow(rendered_flow, "0.mp4", [500])


def masks_of(segment_stages, output: Path, **values) -> dict[tuple[str, int | None], np.ndarray]:
    """Masks of all frames, by source and frame."""
    config = segment_stages.config(output=str(output), **values)
    return {
        (mask.source, mask.frame_index): decode_mask(mask.mask_rle, mask.height_px, mask.width_px)
        for chunk in segment_stages.pass_on(config, LoadChunk, SegmentImages)
        for mask in chunk.masks
    }


def test_masks_follow_the_videos_own_flow_however_it_is_cut(
    segment_stages, rendered_flow: str, tmp_path: Path
) -> None:
    shutil.copytree(Path(rendered_flow).parent / "videos", tmp_path / "videos")
    cv2.imwrite(f"{tmp_path}/videos/still.png", render_scene(2, num_frames=1).frames[0][..., ::-1])
    with_flow = {"refine": WITH_FLOW, "flow": rendered_flow}
    plain = masks_of(segment_stages, tmp_path / "plain")
    whole = masks_of(segment_stages, tmp_path / "whole", chunk_images=64, **with_flow)
    parts = masks_of(segment_stages, tmp_path / "parts", chunk_images=4, **with_flow)
    assert set(plain) == set(whole) == set(parts)
    assert np.array_equal(plain["still.png", None], whole["still.png", None])
    assert all((whole[key] != parts[key]).mean() < 1e-3 for key in whole)
    assert np.mean([(plain[key] != whole[key]).mean() for key in plain]) > 0.001


def test_units_depend_on_the_flows_content_and_not_on_its_place(
    segment_stages, make_video, rendered_flow: str, tmp_path: Path
) -> None:
    make_video(num_frames=2)
    (tmp_path / "link").symlink_to(rendered_flow)
    prints = []
    for number, flow in enumerate((rendered_flow, f"{tmp_path}/link", None)):
        refine = RefineConfig(use_flow=flow is not None)
        config = segment_stages.config(output=str(tmp_path / str(number)), flow=flow, refine=refine)
        prints.append(segment_stages.job(config).unit_fingerprint)
    assert prints[0] == prints[1] != prints[2]
