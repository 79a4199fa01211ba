"""The separator, a small U-Net that splits a foreground mask into objects: each pixel votes for its object's box.

Boxes are regressed as in FCOS (Tian et al., ICCV 2019). The weights beside this file were trained on drawn figures,
by infra/scripts/shipped_weights/train_separator.py.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

import numpy as np
import torch
from jaxtyping import Float
from safetensors.numpy import load_file
from torch import Tensor, nn
from torch.nn import functional as F

from gwm.extras.recordings.algorithms.tracks.composites import OBJECT_PX
from gwm_model.detector.loss import vote_losses
from gwm_model.learning.optimisation import (
    linear_schedule,
    make_adamw,
    set_gradients,
    set_learning_rate,
    update_weights,
)
from gwm_model.networks.small_unet import SmallUNet

WEIGHTS_FILE = Path(__file__).with_name("separator.safetensors")
WIDTHS = (16, 32, 48, 64)
"""The number of channels on each level of the U-Net."""
MULTIPLE_PX = 32
"""Frames are padded to multiples of this, because each new input size costs time and memory."""
BATCH_SIZE = 8
ADAM_BETAS = (0.9, 0.98)
WARMUP_STEPS = 10
DECAY_SHARE = 2 / 3
"""The learning rate falls to zero during this last share of the steps."""
MAX_GRADIENT_NORM = 1.0


class Separator(nn.Module):
    """Predicts a box for every second pixel of a frame, from the frame's three colours and its foreground mask."""

    def __init__(self) -> None:
        super().__init__()
        self.network = SmallUNet(inputs=4, outputs=5, widths=WIDTHS).to(memory_format=torch.channels_last)

    def forward(self, maps: Float[Tensor, "B H W 4"]) -> Float[Tensor, "B h w 5"]:
        """Returns the distances to the left, top, right and bottom of each box, and the logit of its expected IoU."""
        output = self.network(maps.permute(0, 3, 1, 2)).permute(0, 2, 3, 1)
        distances = F.softplus(output[..., :4]) * (OBJECT_PX / 2)
        return torch.cat([distances, output[..., 4:]], -1)

    @staticmethod
    def of(weights: Mapping[str, np.ndarray] | None = None) -> "Separator":
        """Returns a separator in evaluation mode, with these weights or else with the built-in ones."""
        with torch.random.fork_rng([]):
            separator = Separator()
        weights = weights or load_file(WEIGHTS_FILE)
        separator.load_state_dict({name: torch.tensor(array) for name, array in weights.items()})
        return separator.eval()

    def weights(self) -> dict[str, np.ndarray]:
        """Returns the weights as arrays, from which `of` restores this separator."""
        return {name: tensor.contiguous().numpy() for name, tensor in self.state_dict().items()}

    def votes(self, maps: Float[np.ndarray, "H W 4"]) -> Float[np.ndarray, "h w 5"]:
        """Returns the four distances and the expected IoU for one frame, padded at its right and bottom."""
        height, width = maps.shape[:2]
        padding = (0, 0, 0, -width % MULTIPLE_PX, 0, -height % MULTIPLE_PX)
        with torch.inference_mode():
            padded = F.pad(torch.from_numpy(maps), padding)
            votes: Tensor = self(padded[None])[0]
            votes[..., 4].sigmoid_()
        return votes.numpy()

    def fit(
        self, sample: Callable[[], tuple[np.ndarray, np.ndarray]], steps: int, rate: float
    ) -> Iterator[float]:
        """Trains the separator, and yields the loss of each step.

        Args:
            sample: draws an input and its targets, which are each pixel's four distances and its weight in the loss.
            steps: the number of steps.
            rate: the peak learning rate.
        """
        optimizer = make_adamw(self.parameters(), rate, betas=ADAM_BETAS, fused=True)
        for step in range(steps):
            learning_rate = linear_schedule(
                rate, step, steps, warmup_steps=WARMUP_STEPS, decay_steps=DECAY_SHARE * steps
            )
            set_learning_rate(optimizer, learning_rate)
            on_batch = partial(self._forward_backward, [sample() for _ in range(BATCH_SIZE)])
            metrics = update_weights(self, optimizer, on_batch, MAX_GRADIENT_NORM)
            yield metrics["loss"].item()

    def _forward_backward(self, batch: list[tuple[np.ndarray, np.ndarray]]) -> dict[str, Tensor]:
        """Sets the gradients for a batch; returns its loss, a weighted mean over the pixels of objects."""
        inputs = torch.from_numpy(np.stack([maps for maps, _ in batch]))
        targets = torch.from_numpy(np.stack([target for _, target in batch]))
        is_object = targets[..., 4] > 0
        true_distances = targets[is_object][:, :4]
        pixel_weights = targets[is_object][:, 4]
        votes = self(inputs)[is_object]
        losses = vote_losses(votes[:, :4], votes[:, 4], true_distances)
        loss = (losses * pixel_weights).sum() / (pixel_weights.sum() + 1e-6)
        set_gradients(self, loss)
        return {"loss": loss}
