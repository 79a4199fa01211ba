"""Public readers, models and results work in a DataLoader's workers, however these are started."""

import pickle
from collections.abc import Callable, Sequence
from copy import deepcopy
from multiprocessing.reduction import ForkingPickler
from operator import methodcaller
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader
from torchvision.models.optical_flow import raft_small

import gwm
import gwm_model
from gwm.extras.distill.detector.model import CompactDetector
from gwm.extras.distill.detector.network import CompactNetwork
from gwm.extras.distill.detector.recipes import LIGHT
from gwm.extras.distill.detector.scale import Pyramid

IMAGE = np.random.default_rng(0).integers(0, 255, (64, 64, 3), np.uint8)
FRAMES = torch.from_numpy(np.stack([IMAGE, np.roll(IMAGE, 2, 1)])).permute(0, 3, 1, 2)
Use = tuple[Any, Callable[[Any], Any]]
"""An object, and a function that returns something that it computes."""


@pytest.fixture
def uses(rendered_flow: str, tiny_model: str, tmp_path: Path) -> list[Use]:
    torch.save(raft_small().state_dict(), tmp_path / "raft.pth")
    detector = CompactDetector(network=CompactNetwork(recipe=LIGHT).eval(), pyramid=Pyramid(side_px=40))
    detector.save_pretrained(tmp_path)
    flow, find = gwm.open_flow_dataset(rendered_flow), gwm.load(tiny_model)
    return [
        (flow, methodcaller("content_digest")),
        (gwm.FrameReader(flow), lambda reader: tuple(reader.read(3))),
        (find, lambda find: find(IMAGE).mask),
        (gwm.load(tmp_path), lambda find: find(IMAGE).mask),
        (find(IMAGE), methodcaller("cutout_png")),
        (gwm.AddMasks(tiny_model), lambda add: add({"image": [IMAGE]})["mask_rle"][0]),
        (gwm.load_object_finder(tiny_model), lambda finder: finder.segment([IMAGE], [(64, 64)])[0].mask),
        (gwm_model.load_segmenter(tiny_model), lambda segmenter: segmenter(FRAMES).detach().numpy()),
        (gwm.load_flow_estimator("dis"), lambda estimate: estimate(FRAMES)[1][0].numpy()),
        (
            gwm.load_flow_estimator("raft_small", str(tmp_path / "raft.pth"), iterations=1),
            lambda estimate: estimate(FRAMES)[1][0].numpy(),
        ),
    ]


def test_a_pickled_copy_of_a_used_object_computes_the_same(uses: Sequence[Use]) -> None:
    for original, use in uses:
        expected = use(original)
        np.testing.assert_equal(use(pickle.loads(ForkingPickler.dumps(original))), expected)


@pytest.mark.slow
@pytest.mark.parametrize("start_method", ["spawn", "forkserver"])
def test_a_worker_gets_more_tensors_than_file_descriptors_could_carry(
    uses: Sequence[Use], start_method: str
) -> None:
    objects = [deepcopy(original) for original, _ in uses for _ in range(4)]
    loader = DataLoader(
        objects, batch_size=None, num_workers=1, multiprocessing_context=start_method, collate_fn=pickle.dumps
    )
    for (original, use), returned in zip(uses, [*loader][::4], strict=True):
        np.testing.assert_equal(use(pickle.loads(returned)), use(original))


def test_a_segmenter_in_shared_memory_stays_shared(tiny_model: str) -> None:
    segmenter = gwm_model.load_segmenter(tiny_model).share_memory()
    sent = pickle.loads(ForkingPickler.dumps(segmenter))
    next(sent.parameters()).detach().fill_(7)
    assert (next(segmenter.parameters()) == 7).all()
