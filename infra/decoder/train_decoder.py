"""Trains the decoder, without any label: see infra/scripts/decoder."""

import argparse
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import save_file
from samples import Photograph, photographs, sample
from torch.nn import functional as F

from gwm.common.torch_setup import keep_memory
from gwm_model.postprocessing.decoder import WEIGHTS_FILE, Decoder, enlarged

CELLS_PX = 7, 7, 3.5
"""Of the coarse grid: linear probes have the first, and the residual head the last."""
STEPS, BATCH_SIZE, LEARNING_RATE = 7000, 4, 5e-3


def loss_of(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Cross-entropy, and each image's soft Jaccard loss, without which small things count for nothing."""
    tempered = 3 * (logits / 3).asinh()  # or what the coarse mask has wholly wrong would count most
    masks = logits.sigmoid()
    both, either = (masks * targets).sum((1, 2, 3)), (masks + targets - masks * targets).sum((1, 2, 3))
    return (
        2 * F.binary_cross_entropy_with_logits(tempered, targets) + (1 - (both + 20) / (either + 20)).mean()
    )


def fit(some: Sequence[Photograph], steps: int) -> Decoder:
    """A decoder that was fitted to the masks, through its cut."""
    keep_memory()
    torch.manual_seed(0)
    random, decoder, losses = np.random.default_rng(0), Decoder(), []
    for parameter in decoder.network.output.parameters():  # it starts as no change
        torch.nn.init.zeros_(parameter)
    optimizer = torch.optim.Adam(decoder.parameters(), LEARNING_RATE, fused=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(
        optimizer, LEARNING_RATE, total_steps=steps, pct_start=0.05
    )
    for step in range(1, steps + 1):
        batch = torch.from_numpy(np.stack([sample(some, random) for _ in range(BATCH_SIZE)]))
        batch = batch.mT.contiguous() if random.random() < 0.3 else batch
        images, cell_px = batch[:, :3].contiguous(), random.choice(CELLS_PX)
        coarse = F.interpolate(
            batch[:, 3:4], [round(side / cell_px) for side in images.shape[2:]], mode="bilinear"
        )
        loss = loss_of(decoder.logits(images, coarse[:, 0], enlarged(images, coarse[:, 0])), batch[:, 4:])
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        torch.nn.utils.clip_grad_norm_(decoder.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        losses.append(loss.item())
        if step % 500 == 0:
            print(f"step {step}: loss {np.mean(losses[-500:]):.3f}", flush=True)
    return decoder.eval().to(memory_format=torch.contiguous_format)


def main() -> None:
    """Replaces the decoder's weights."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("photographs", type=Path)
    files = sorted(parser.parse_args().photographs.iterdir())
    save_file(fit([*photographs(files)], STEPS).state_dict(), WEIGHTS_FILE)


if __name__ == "__main__":
    main()
