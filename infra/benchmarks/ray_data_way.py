"""The Ray Data script that a user would write instead of `gwm segment`: python ray_data_way.py MODEL IMAGES OUTPUT.

It has one advantage over gwm: it knows that all images are Full HD, so `read_images` resizes them at once.
"""

import sys
from typing import Any

import cv2
import numpy as np
import ray
import torch
from pycocotools import mask as coco

from gwm.engine.ray_start import NO_DASHBOARD
from gwm_model import load_segmenter

FULL_HD = (1920, 1080)


class Segment:
    def __init__(self, model: str) -> None:
        torch.set_num_threads(1)
        self.segmenter = load_segmenter(model)

    @torch.inference_mode()
    def __call__(self, batch: dict[str, Any]) -> dict[str, Any]:
        images = torch.from_numpy(batch["image"].copy()).permute(0, 3, 1, 2)
        probabilities = self.segmenter(images).softmax(1)[:, 1].numpy()
        masks = (np.asfortranarray(cv2.resize(each, FULL_HD) > 0.5) for each in probabilities)
        return {"path": batch["path"], "mask_rle": [coco.encode(mask)["counts"] for mask in masks]}


def main(model: str, images: str, output: str) -> None:
    """Writes the mask of each image as COCO RLE into Parquet files."""
    size = load_segmenter(model).input_size()
    ray.init(address="local", **NO_DASHBOARD)
    cores = int(ray.cluster_resources()["CPU"])  # type: ignore[no-untyped-call]
    # A worker for each core, each of which leaves half of it to the tasks that read.
    pool = {"compute": ray.data.ActorPoolStrategy(size=cores), "num_cpus": 0.5}
    pictures = ray.data.read_images(images, size=size, mode="RGB", include_paths=True, num_cpus=0.5)
    masks = pictures.map_batches(Segment, fn_constructor_args=(model,), batch_size=8, **pool)  # type: ignore[arg-type]
    masks.write_parquet(output)


if __name__ == "__main__":
    main(*sys.argv[1:])
