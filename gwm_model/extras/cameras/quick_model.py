"""The quick model: the default head, fitted to students' masks on the frames whose features their teacher had."""

from collections.abc import Callable, Iterator, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from gwm_model.cores import one_thread_each
from gwm_model.extras.cameras.fitting import fit
from gwm_model.extras.cameras.teacher import Seen
from gwm_model.learning.pseudo_labels import DICE_CELLS, DICE_WEIGHT
from gwm_model.networks.appearance import unit_patches
from gwm_model.networks.residual_head import ResidualHead
from gwm_model.scene.background import Map

Examples = Mapping[str, Tensor]
"""Of one camera: `images`, `masks`, and `maps` [N, L, C, h, w]."""

STEPS, LEARNING_RATE = 100, 3e-3
"""For one camera; the steps grow with the root of their number."""
GATE_PATCHES = 128


def stacked(examples: Sequence[tuple[Seen, Map]]) -> dict[str, Tensor]:
    """`Taught.examples` as they are stored."""
    tensors = {
        "images": torch.cat([seen.image for seen, _ in examples]),
        "maps": torch.cat([torch.stack([*seen.maps], 1) for seen, _ in examples]),
        "masks": torch.from_numpy(np.stack([mask for _, mask in examples])).half(),
    }
    return {name: each.cpu().contiguous() for name, each in tensors.items()}


def num_steps(num_cameras: int) -> int:
    """How often `fit_head` ticks."""
    return round(STEPS * float(np.sqrt(num_cameras)))


def fit_head(
    head: ResidualHead, cameras: Sequence[Examples], tick: Callable[[], None] = lambda: None
) -> None:
    """Fits a fresh head and its gate, on a CPU."""
    frames = [
        (own["images"][n], own["maps"][n], own["masks"][n])
        for own in cameras
        for n in range(len(own["maps"]))
    ]
    random, steps = np.random.default_rng(0), num_steps(len(cameras))

    def batches() -> Iterator[list[int]]:
        order = np.concatenate([random.permutation(len(frames)) for _ in range(1 + 2 * steps // len(frames))])
        for pair in order[: 2 * steps].reshape(steps, 2).tolist():
            tick()
            yield pair

    def loss(network: nn.Module, frame: int) -> Tensor:
        image, maps, mask = (each[None].float() for each in frames[frame])
        logits = network([maps.flatten(1, 2).contiguous(memory_format=torch.channels_last)], image / 255)[
            :, 1
        ]
        wanted, found = F.adaptive_avg_pool2d(mask, logits.shape[1:]), logits.sigmoid()
        dice: Tensor = 1 - (2 * (found * wanted).sum() + DICE_CELLS) / ((found + wanted).sum() + DICE_CELLS)
        return F.binary_cross_entropy_with_logits(logits, wanted) + DICE_WEIGHT * dice

    with one_thread_each(torch.device("cpu")) as mapper:
        patches = (unit_patches(maps[-1:])[0] for _, maps, _ in frames)
        head.gate.learn(torch.stack([own[random.choice(len(own), GATE_PATCHES)] for own in patches]))
        fit(head, loss, batches(), steps, LEARNING_RATE, mapper)
