"""What the mask refiner learns from: photographs with gwm's own masks, and composites, whose edges are exact."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import cv2
import numpy as np
import torch
from torch.nn import functional as F

from gwm_model.config import RefineConfig
from gwm_model.detector.interface import NetworkOutput
from gwm_model.images import downscaled
from gwm_model.inference.object_finder import default_finder, read_image
from gwm_model.inference.postprocess import postprocess
from gwm_model.networks.segmenter import general_segmenter

SIZE = 256, 384
TEACHER = RefineConfig(method="guided_filter")
LARGER = 1.4
"""The teacher also sees the mirrored photograph at this scale, so that it knows more than the decoder is told."""
PASTED, OTHER_HEAD, DEGRADED = 0.4, 0.25, 0.25
"""Fractions of the samples."""


@dataclass(frozen=True)
class Photograph:
    """An image, with maps of its size."""

    image: np.ndarray
    mask: np.ndarray
    """0 or 255."""
    logits: Sequence[np.ndarray]
    """After one pass, and after crop refinement."""


def taught(image: np.ndarray, first: torch.Tensor, refined: torch.Tensor, larger: torch.Tensor) -> Photograph:
    """A photograph with the teacher's mask, from the probabilities of the three passes."""
    mean = (refined + F.interpolate(larger[None, None], refined.shape, mode="bilinear")[0, 0]) / 2
    mask = postprocess(NetworkOutput(mean[None], torch.empty(0), mean), image.shape[:2], image, TEACHER).mask
    logits = [cv2.resize(each.logit(1e-4).numpy(), image.shape[1::-1]) for each in (first, refined)]
    return Photograph(image, 255 * mask.astype(np.uint8), logits)


def photographs(files: Sequence[Path]) -> Iterator[Photograph]:
    """The files, as the built-in model sees them."""
    finder = replace(default_finder(general_segmenter()), refine=TEACHER)
    larger = replace(finder, input_scales=(LARGER,), refine=RefineConfig(crop_refinement=False))
    for first in range(0, len(files), 16):
        pixels = (read_image(file).permute(1, 2, 0).numpy() for file in files[first : first + 16])
        images = [downscaled(each) for each in pixels]
        mirrored = larger.predict([each[:, ::-1].copy() for each in images])
        for image, own, other in zip(images, finder.predict(images), mirrored, strict=True):
            yield taught(image, own.regions[1], own.probability, other.probability.flip(1))


def sample(some: Sequence[Photograph], random: np.random.Generator) -> np.ndarray:
    """RGB in [0, 1], the coarse probability and the target, as [5, H, W]."""
    image, logits, mask = _view(some[int(random.integers(len(some)))], random.uniform(1.0, 1.25), random)
    if random.random() < PASTED:
        if random.random() < 0.5:  # its own object becomes scenery
            logits, mask = np.full_like(logits, random.uniform(-5, -2.5)), np.zeros_like(mask)
        for _ in range(random.integers(1, 4)):
            scale = float(np.exp(random.uniform(np.log(0.12), 0)))
            pixels, own, alpha = _view(some[int(random.integers(len(some)))], scale, random)
            image = cv2.blendLinear(pixels, image, alpha, 1 - alpha)
            near = cv2.blur(alpha, (1 + int(50 * scale),) * 2) > 0.01
            logits, mask = np.where(near, np.maximum(logits, own), logits), np.maximum(mask, alpha)
        logits = cv2.GaussianBlur(logits, (0, 0), random.uniform(0.5, 3))
    if random.random() < OTHER_HEAD:
        logits = _as_trained_head(mask, logits, random)
    if random.random() < DEGRADED:
        image = _degraded(image, random)
    colours = image.transpose(2, 0, 1)[random.permutation(3) if random.random() < 0.5 else slice(None)]
    return np.concatenate([colours / np.float32(255), [1 / (1 + np.exp(-logits)), mask]])


def _view(photograph: Photograph, scale: float, random: np.random.Generator) -> list[np.ndarray]:
    """Image, logits and mask at a random place; at scale 1 they fill the sample."""
    maps = [photograph.image, photograph.logits[int(random.random() < 0.3)], photograph.mask]
    if photograph.mask.shape[0] > photograph.mask.shape[1]:
        maps = [cv2.transpose(each) for each in maps]
    height, width = (round(scale * side) for side in SIZE)
    top, left = (
        int(random.integers(min(0, free), max(0, free) + 1)) for free in (SIZE[0] - height, SIZE[1] - width)
    )
    method, mirror = cv2.INTER_AREA if scale < 0.6 else cv2.INTER_LINEAR, random.choice([-1, 1])
    move = np.array([[mirror, 0, left + (width - 1) * (mirror < 0)], [0, 1, top]], np.float32)
    image, logits, mask = (
        cv2.warpAffine(
            cv2.resize(each, (width, height), interpolation=method),
            move,
            SIZE[::-1],
            borderValue=beyond,
            flags=cv2.INTER_NEAREST,
        )
        for each, beyond in zip(maps, (0, -9, 0), strict=True)
    )
    return [image, logits, mask / np.float32(255)]


def _as_trained_head(mask: np.ndarray, logits: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """Logits like those of a head that has learned from motion or from examples: surer, and nearer to the mask."""
    cells = int(random.integers(10, 30))
    noise = cv2.resize(
        random.standard_normal((cells, cells), np.float32), SIZE[::-1], interpolation=cv2.INTER_CUBIC
    )
    soft = cv2.GaussianBlur(mask, (0, 0), random.uniform(1.5, 5))
    sharp = random.uniform(6, 16) * (soft - random.uniform(0.35, 0.55) + random.uniform(0.03, 0.13) * noise)
    return np.asarray(sharp + random.uniform(0, 0.7) * logits, np.float32)


def _degraded(image: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """The image as a poor camera gives it: grey or pale, blurred and noisy."""
    if random.random() < 0.5:
        image = cv2.cvtColor(cv2.cvtColor(image, cv2.COLOR_RGB2GRAY), cv2.COLOR_GRAY2RGB)
    contrast = random.uniform(0.25, 1)
    noise = random.uniform(0, 5) * random.standard_normal(SIZE, np.float32)[..., None]
    pale = (contrast * image.astype(np.float32) + noise + random.uniform(0, 255 * (1 - contrast))).clip(
        0, 255
    )
    return np.asarray(cv2.GaussianBlur(pale.astype(np.uint8), (0, 0), random.uniform(0.3, 1.8)))
