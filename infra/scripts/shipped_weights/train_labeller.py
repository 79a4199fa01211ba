"""Trains the labeller on composites, without any label or real video: see infra/scripts/weights."""

import argparse
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import cv2
import numpy as np
import torch
from labeller_composites import RECIPES, Photograph, Photographs, Recipe, Scene
from photograph_files import files_of
from safetensors.torch import save_file
from torch.nn import functional as F

import gwm
from gwm_model.learning.labeller import NUM_CUES, SCALE
from gwm_model.learning.optimisation import make_adamw, one_cycle_schedule, set_gradients, update_weights
from gwm_model.networks.small_unet import SmallUNet

OBJECTS = 280
SCENES = 120
BATCH_SIZE = 12
LEARNING_RATE = 4e-3
WARMUP_SHARE = 0.1
WEIGHT_DECAY = 0.02


def read_photographs(folder: Path) -> Photographs:
    """Returns the scenes, and the photographs in which the built-in model finds an object, with its logits."""
    find = gwm.load(refine={"method": "guided_filter", "crop_refinement": False})

    def with_logits(files: Sequence[Path]) -> list[Photograph]:
        return [
            Photograph(each.image, (5 * each.probability - 2.5).astype(np.float32)) for each in find(files)
        ]

    objects = with_logits(files_of(folder, "objects", OBJECTS))
    return Photographs(
        objects=[each for each in objects if 0.02 < (each.logits > 0).mean() < 0.7],
        scenes=with_logits(files_of(folder, "scenes", SCENES)),
    )


def composites(photographs: Photographs, recipe: Recipe) -> list[np.ndarray]:
    """The samples of all scenes of a recipe."""
    cv2.setNumThreads(1)
    scenes = (Scene(photographs, np.random.default_rng(seed), recipe) for seed in range(recipe.scenes))
    return [sample for scene in scenes for sample in scene.samples()]


def forward_backward(network: SmallUNet, batch: torch.Tensor) -> dict[str, torch.Tensor]:
    """Sets the gradients for a batch; returns the loss. Without its Dice term, small things are learned last."""
    logits = network(batch[:, :NUM_CUES].to(torch.float32, memory_format=torch.channels_last))
    targets = F.avg_pool2d(batch[:, NUM_CUES:].float(), SCALE)
    masks = logits.sigmoid()
    dice = 1 - (2 * (masks * targets).sum((2, 3)) + 4) / ((masks + targets).sum((2, 3)) + 4)
    loss = 2 * F.binary_cross_entropy_with_logits(logits, targets) + 0.3 * dice[:, 0].mean()
    set_gradients(network, loss)
    return {"loss": loss}


def fit(samples: Sequence[np.ndarray], steps: int) -> SmallUNet:
    """Trains a new network on some samples."""
    torch.manual_seed(0)
    generator = np.random.default_rng(0)
    network = SmallUNet(NUM_CUES, 2).to(memory_format=torch.channels_last)
    optimizer = make_adamw(network.parameters(), LEARNING_RATE, weight_decay=WEIGHT_DECAY)
    schedule = one_cycle_schedule(optimizer, LEARNING_RATE, steps, warmup_share=WARMUP_SHARE)
    for step in range(steps):
        batch = torch.from_numpy(
            np.stack([samples[each] for each in generator.integers(len(samples), size=BATCH_SIZE)])
        )
        if generator.random() < 0.5:
            batch = batch.flip(3)
            batch[:, NUM_CUES - 2] *= -1  # the flow to the right
        on_batch = partial(forward_backward, network, batch)
        metrics = update_weights(network, optimizer, on_batch, max_gradient_norm=None)
        schedule.step()
        if step % 500 == 0:
            print(f"step {step}: loss {metrics['loss'].item():.3f}", flush=True)
    return network.eval().to(memory_format=torch.contiguous_format)


def main() -> None:
    """Replaces the weights of one labeller."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("photographs", type=Path)
    parser.add_argument("recipe", choices=RECIPES)
    given = parser.parse_args()
    recipe = RECIPES[given.recipe]
    samples = composites(read_photographs(given.photographs), recipe)
    save_file(fit(samples, recipe.steps).state_dict(), recipe.file)


if __name__ == "__main__":
    main()
