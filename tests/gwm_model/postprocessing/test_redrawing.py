"""The real SAM 2 redraws a batch of masks, on a CPU and on the pretended GPU."""

from collections import Counter
from contextlib import nullcontext

import cv2
import numpy as np
import pytest
import torch

from gwm_model.postprocessing import redrawing
from gwm_model.postprocessing.components import iou
from gwm_model.postprocessing.sam import Sam
from tests.helpers.pretended_gpu import pretended_gpu

pytestmark = pytest.mark.slow
RADIUS_PX = 30


def discs(centres: list[tuple[int, int]], radius_px: int) -> np.ndarray:
    mask = np.zeros((150, 240), np.uint8)
    for centre in centres:
        cv2.circle(mask, centre, radius_px, 1, -1)
    return mask


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_each_image_of_a_batch_gets_the_edges_of_its_own_objects(
    device: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redrawing, "load_sam", Sam)  # the loaded one would stay on the pretended GPU
    centres = [[(50, 50), (170, 90)], [], [(110, 70)]]
    truth = np.stack([discs(own, RADIUS_PX) for own in centres])
    too_small = np.stack([discs(own, RADIUS_PX - 3) for own in centres])
    too_small[2, :4, :4] = 1  # a speck, which is no prompt
    colours = np.array([(0.3, 0.4, 0.3), (0.9, 0.2, 0.2)], np.float32)
    with pretended_gpu() if device == "cuda" else nullcontext(Counter[str]()) as waits:
        images = torch.from_numpy(colours[truth]).permute(0, 3, 1, 2).to(device)
        probability = (0.3 + 0.4 * torch.from_numpy(too_small)[:, None]).to(device)
        redrawn = redrawing.redrawn(probability, images)
        own_waits = sum(waits[line] for line in waits if line.startswith(("transfer.py", "redrawing.py")))
        masks = redrawn[:, 0].cpu().numpy() > 0.5
    assert all(iou(mask, own > 0) > 0.93 for mask, own in zip(masks, truth, strict=True))
    assert masks[2, :4, :4].all()
    assert own_waits == (device == "cuda")
