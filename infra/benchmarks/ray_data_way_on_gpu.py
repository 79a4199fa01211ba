"""The Ray Data script that a user would write for a GPU: ray_data_way_on_gpu.py MODEL INPUTS OUTPUT HEIGHT WIDTH.

It does less than gwm. It runs only the network's first pass, refines no edge, finds no separate objects, and takes all
images and frames to have the given size. It decodes in Ray's tasks, runs two workers on the GPU in bfloat16, and
encodes the masks in further tasks.
"""

import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import ray
import torch
from pycocotools import mask as coco

from gwm.engine.ray_start import NO_DASHBOARD
from gwm_model.images import InputSize
from gwm_model.networks.segmenter import general_segmenter, load_segmenter

Batch = dict[str, Any]
BATCH_IMAGES, BLOCK_IMAGES = 128, 256


class Segment:
    def __init__(self, model: str) -> None:
        self.segmenter = (general_segmenter() if model == "builtin" else load_segmenter(model)).cuda()

    @torch.inference_mode()
    def __call__(self, batch: Batch) -> Batch:
        images = torch.from_numpy(batch["image"].copy()).cuda().permute(0, 3, 1, 2) / 255
        with torch.autocast("cuda", torch.bfloat16):
            logits, _ = self.segmenter.forward_resized(images, still=True)
        return {"path": batch["path"], "probability": (1 - logits.softmax(1)[:, 0]).cpu().numpy()}


def decode(row: Batch, input_px: tuple[int, int]) -> Iterator[Batch]:
    """Yields the frames of a video, or the images of a tar."""
    path = row["item"]
    if path.endswith(".mp4"):
        with av.open(path) as video:
            for frame in video.decode(video=0):
                yield {"path": path, "image": frame.reformat(*input_px[::-1], "rgb24").to_ndarray()}
        return
    with tarfile.open(path) as tar:
        for member in tar:
            content = np.frombuffer(tar.extractfile(member).read(), np.uint8)  # type: ignore[union-attr]
            image: Any = cv2.imdecode(content, cv2.IMREAD_COLOR_RGB)
            yield {"path": member.name, "image": cv2.resize(image, input_px[::-1])}


def encode(batch: Batch, size_px: tuple[int, int]) -> Batch:
    masks = (np.asfortranarray(cv2.resize(each, size_px[::-1]) > 0.5) for each in batch["probability"])
    return {"path": batch["path"], "mask_rle": [coco.encode(mask)["counts"] for mask in masks]}


def main(model: str, inputs: str, output: str, height: str, width: str) -> None:
    """Writes the mask of each image or frame as COCO RLE into Parquet files."""
    size_px = int(height), int(width)
    input_px = InputSize((252, 448), 14).for_image(*size_px)
    files = sorted(map(str, Path(inputs).glob("*/*")))
    ray.init(address="local", **NO_DASHBOARD)
    if files[0].endswith(".jpg"):
        blocks = len(files) // BLOCK_IMAGES
        images = ray.data.read_images(
            inputs, size=input_px, mode="RGB", include_paths=True, override_num_blocks=blocks
        )
    else:
        images = ray.data.from_items(files).flat_map(decode, fn_args=[input_px])  # type: ignore[arg-type]
    probabilities = images.map_batches(
        Segment,
        fn_constructor_args=[model],
        batch_size=BATCH_IMAGES,
        num_gpus=0.5,
        compute=ray.data.ActorPoolStrategy(size=2),
    )
    probabilities.map_batches(encode, fn_args=[size_px], batch_size=BLOCK_IMAGES).write_parquet(output)  # type: ignore[arg-type]


if __name__ == "__main__":
    main(*sys.argv[1:])
