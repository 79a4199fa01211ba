"""The CPU time from the network's output to a row of masks, in Full HD with 2, 30 and 500 objects.

    python infra/benchmarks/crowds.py

The instance head's output is made from drawn objects, with noise on its votes, so this needs no trained model.
"""

import time
from pathlib import Path

import cv2
import numpy as np
import torch
from common import report, run_cases

from gwm.common.torch_setup import set_up_torch
from gwm.formats.masks import instance_columns, mask_columns
from gwm_model.config import RefineConfig
from gwm_model.detector.decoding.merging import HeadViews
from gwm_model.detector.decoding.views import HeadView
from gwm_model.detector.interface import NetworkOutput
from gwm_model.detector.loss import cell_targets
from gwm_model.detector.settings import HeadSettings
from gwm_model.images import scaled_size, tile_zoom
from gwm_model.inference.postprocess import postprocess

SIZE, INPUT, GRID = (1080, 1920), (252, 448), (36, 64)
CASES = (2, 200, 1), (30, 70, 1), (30, 70, 2), (500, 17, 8)
"""The number of objects, their radius, and the tiles."""


def crowd(count: int, radius: int) -> np.ndarray:
    objects = np.zeros(SIZE, np.int32)
    places = np.mgrid[radius : SIZE[1] - radius : 5 * radius // 2, radius : SIZE[0] - radius : 2 * radius]
    for number, centre in enumerate(np.random.default_rng(0).permutation(places.reshape(2, -1).T)[:count], 1):
        cv2.ellipse(objects, centre.tolist(), (radius, 3 * radius // 4), 37 * number, 0, 360, number, -1)
    return objects


def view_of(objects: np.ndarray, tiles: int) -> HeadView:
    targets = cell_targets(objects, scaled_size(GRID, tile_zoom(tiles), 2))
    noise = torch.randn(targets.distances.shape, generator=torch.Generator().manual_seed(0))
    return HeadView(
        distances=(targets.distances * (1 + 0.05 * noise)).numpy(),
        expected_iou=(0.9 * (targets.box_weight > 0)).numpy(),
        objectness=targets.objectness.numpy(),
        likeness=np.ones(targets.objectness.shape, np.float32),
    )


def views_of(objects: np.ndarray, tiles: int) -> HeadViews:
    tiled = view_of(objects, tiles) if tiles > 1 else None
    return HeadViews(settings=HeadSettings(), whole=view_of(objects, 1), tiled=tiled)


def rows(_: Path) -> None:
    set_up_torch(1)
    cv2.setNumThreads(1)
    for count, radius, tiles in CASES:
        objects, seconds = crowd(count, radius), list[float]()
        image = np.random.default_rng(0).integers(256, size=(count + 1, 3), dtype=np.uint8)[objects]
        image = cv2.resize(image, min(SIZE, scaled_size(INPUT, tile_zoom(tiles), 1))[::-1])
        mask = torch.from_numpy(cv2.resize((objects > 0).astype(np.float32), INPUT[::-1]))
        output = NetworkOutput(
            mask[None], mask, mask, is_refined=True, raw_objects=views_of(objects, tiles), tiles=tiles
        )
        while len(seconds) < 2 or sum(seconds) < 1:
            began = time.process_time()
            found = postprocess(output, SIZE, image, RefineConfig())
            row = mask_columns(found) | instance_columns(found)
            seconds.append(time.process_time() - began)
        case = f"{count} objects, tiles={tiles}"
        report("crowds", case, "CPU ms an image", 1000 * min(seconds), found=len(row["objects_rle"]))


if __name__ == "__main__":
    run_cases(rows)
