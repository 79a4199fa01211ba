"""Stored flow and masks feed PyTorch's DataLoader as they are."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import cv2
import fsspec
import numpy as np
import pytest
from torch.utils.data import DataLoader

import gwm
from gwm.extras.demo.scenes import render_scene, write_video
from gwm.formats.rle import decode_mask
from tests.helpers.input_files import pack, put, rows
from tests.helpers.servers import Bucket

pytestmark = pytest.mark.usefixtures("without_ray")

IN_FORKED_WORKERS = """
import gc, sys, gwm
from torch.utils.data import DataLoader

flow = gwm.FrameReader(gwm.open_flow_dataset(sys.argv[1] + "/flow"), size=(16, 24))
masks = gwm.MaskReader(sys.argv[1] + "/masks", images=sys.argv[1] + "/inputs", size=(16, 24))
for reader in (flow, masks):
    reader[0]
    loader = DataLoader(
        reader, 2, num_workers=1, multiprocessing_context="fork", worker_init_fn=lambda _: gc.collect()
    )
    print(sum(1 for _ in loader))
    reader[-1]
"""


@pytest.fixture
def masks(tiny_model: str, tmp_path: Path) -> Path:
    """The masks of `inputs`: a video of three frames, and a tar with two images of other sizes and a broken one."""
    images = {
        f"{side}.png": cv2.imencode(".png", np.full((side, 64, 3), side, np.uint8))[1].tobytes()
        for side in (40, 90)
    }
    pack(tmp_path / "inputs/a.tar", {"0.jpg": b"broken", **images, "40.txt": b"a caption"})
    write_video(
        tmp_path / "inputs/video.mp4", render_scene(0, num_frames=3, height_px=48, width_px=64).frames
    )
    plain: dict[str, Any] = {"refine": {"method": "none"}, "report": {"num_samples": 0}, "fast_path": False}
    gwm.segment(tmp_path / "inputs", tmp_path / "masks", model=tiny_model, keep_columns=["txt"], **plain)
    return tmp_path / "masks"


def test_frames_come_in_batches_of_one_size_with_their_names(rendered_flow: str) -> None:
    flow = gwm.open_flow_dataset(rendered_flow)
    reader: Any = gwm.FrameReader(flow, size=(32, 24))
    (batch,) = DataLoader(reader, batch_size=len(reader))
    assert (batch.image.shape, batch.flow.shape) == ((20, 32, 24, 3), (20, 2, 2, 32, 24))
    named = zip(batch.video, batch.frame_index.tolist(), strict=True)
    assert sorted(named) == [(f"{video}.mp4", number) for video in (0, 1) for number in range(10)]
    mean_px = np.mean([frame.flow[0] for frame in gwm.FrameReader(flow)], (0, 2, 3))
    assert batch.flow[:, 0].mean((0, 2, 3)).numpy() == pytest.approx(mean_px * [24 / 96, 32 / 64], rel=1e-3)
    with pytest.raises(gwm.GwmError, match="size must be a height and a width"):
        gwm.FrameReader(flow, size=32)


def test_masks_come_in_batches_with_their_images_and_columns(masks: Path) -> None:
    reader: Any = gwm.MaskReader(masks, images=True, size=(20, 32))
    (batch,) = DataLoader(reader, batch_size=8)
    assert (batch["mask"].shape, batch["image"].shape) == ((5, 20, 32), (5, 20, 32, 3))
    assert sorted(zip(batch["source"], batch["frame_index"].tolist(), batch["txt"], strict=True)) == [
        ("a.tar/40.png", -1, "a caption"),
        ("a.tar/90.png", -1, ""),
        *(("video.mp4", number, "") for number in range(3)),
    ]
    assert (batch["image"][batch["source"].index("a.tar/90.png")] == 90).all()

    stored = {(row["source"], row["frame_index"]): row for row in rows(str(masks))}
    for item in gwm.MaskReader(masks):
        row = stored[item["source"], None if item["frame_index"] < 0 else item["frame_index"]]
        np.testing.assert_array_equal(
            item["mask"], decode_mask(row["mask_rle"], row["height_px"], row["width_px"])
        )


def test_a_changed_input_is_left_out_if_its_image_is_wanted(masks: Path, tmp_path: Path) -> None:
    put(tmp_path, {"inputs/video.mp4": b"another"})
    assert sorted(item["key"] for item in gwm.MaskReader(masks, images=True)) == ["40", "90"]
    assert len(gwm.MaskReader(masks)) == 5


@pytest.mark.variant
def test_forked_workers_read_a_bucket_quietly(s3: Bucket, rendered_flow: str, masks: Path) -> None:
    bucket = fsspec.filesystem("s3")
    bucket.put(f"{rendered_flow}/", f"{s3.url}/flow/", recursive=True)
    bucket.put(f"{masks.parent}/", f"{s3.url}/", recursive=True)
    command = [sys.executable, "-c", IN_FORKED_WORKERS, s3.url]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout == "10\n3\n"
    assert all(line.startswith('{"stage"') for line in done.stderr.splitlines()), done.stderr  # only progress
