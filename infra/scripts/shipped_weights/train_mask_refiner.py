"""Trains the mask refiner, without any label: see infra/scripts/weights."""

import argparse
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np
import torch
from mask_refiner_samples import Photograph, photographs, sample
from photograph_files import files_of
from safetensors.torch import save_file
from torch.nn import functional as F

from gwm.common.torch_setup import keep_memory
from gwm_model.learning.optimisation import make_adamw, one_cycle_schedule, set_gradients, update_weights
from gwm_model.postprocessing.decoder import WEIGHTS_FILE, MaskRefiner, enlarged

CELLS_PX = 7, 7, 3.5
"""Of the coarse grid: linear probes have the first, and the residual head the last."""
PHOTOGRAPHS = 400
STEPS = 7000
BATCH_SIZE = 4
LEARNING_RATE = 5e-3
WARMUP_SHARE = 0.05
MAX_GRADIENT_NORM = 1.0


def loss_of(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Cross-entropy, and each image's soft Jaccard loss, without which small things count for nothing."""
    tempered = 3 * (logits / 3).asinh()  # or what the coarse mask has wholly wrong would count most
    masks = logits.sigmoid()
    both, either = (masks * targets).sum((1, 2, 3)), (masks + targets - masks * targets).sum((1, 2, 3))
    return (
        2 * F.binary_cross_entropy_with_logits(tempered, targets) + (1 - (both + 20) / (either + 20)).mean()
    )


def forward_backward(decoder: MaskRefiner, batch: torch.Tensor, cell_px: float) -> dict[str, torch.Tensor]:
    """Sets the gradients for a batch whose coarse masks have cells of this size; returns the loss."""
    images = batch[:, :3].contiguous()
    grid = [round(side / cell_px) for side in images.shape[2:]]
    coarse = F.interpolate(batch[:, 3:4], grid, mode="bilinear")[:, 0]
    loss = loss_of(decoder.logits(images, coarse, enlarged(images, coarse)), batch[:, 4:])
    set_gradients(decoder, loss)
    return {"loss": loss}


def fit(some: Sequence[Photograph], steps: int) -> MaskRefiner:
    """Trains a new decoder on the masks of some photographs, through its graph cut."""
    keep_memory()
    torch.manual_seed(0)
    random = np.random.default_rng(0)
    decoder = MaskRefiner()
    for parameter in decoder.network.output.parameters():  # it starts as no change
        torch.nn.init.zeros_(parameter)
    optimizer = make_adamw(decoder.parameters(), LEARNING_RATE, weight_decay=0.0, fused=True)
    schedule = one_cycle_schedule(optimizer, LEARNING_RATE, steps, warmup_share=WARMUP_SHARE)
    losses = []
    for step in range(1, steps + 1):
        batch = torch.from_numpy(np.stack([sample(some, random) for _ in range(BATCH_SIZE)]))
        batch = batch.mT.contiguous() if random.random() < 0.3 else batch
        on_batch = partial(forward_backward, decoder, batch, random.choice(CELLS_PX))
        metrics = update_weights(decoder, optimizer, on_batch, MAX_GRADIENT_NORM)
        schedule.step()
        losses.append(metrics["loss"].item())
        if step % 500 == 0:
            print(f"step {step}: loss {np.mean(losses[-500:]):.3f}", flush=True)
    return decoder.eval().to(memory_format=torch.contiguous_format)


def main() -> None:
    """Replaces the decoder's weights."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("photographs", type=Path)
    files = files_of(parser.parse_args().photographs, "objects", PHOTOGRAPHS)
    save_file(fit([*photographs(files)], STEPS).state_dict(), WEIGHTS_FILE)


if __name__ == "__main__":
    main()
