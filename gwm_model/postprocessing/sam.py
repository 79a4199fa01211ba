"""SAM 2 (Ravi et al., 2024) predicts masks from boxes and clicks, and redraws gwm's own. It was trained on labels.

It comes from the package transformers.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from threading import Lock
from typing import Any, NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.errors import first_line
from gwm_model.images import Image
from gwm_model.networks.dinov2 import MEAN, STD
from gwm_model.networks.hub import HUB_FILE, hub_file
from gwm_model.postprocessing.boxes import Boxes, padded
from gwm_model.postprocessing.boxes import size as size_of
from gwm_model.postprocessing.components import inner_points, iou, main_parts

REPOSITORY = "facebook/sam2.1-hiera-tiny"
REVISION = "de431c4043854a71d8101e17995dfe596bf101a5"
SIDE_PX, QUICK_SIDE_PX = 1024, 512
"""The input size at which SAM was trained, and one that takes a fifth of the time and suffices for crops."""
PROMPTS_AT_ONCE = {"cpu": 4, "cuda": 64}
"""The decoder copies the image's embedding for each prompt."""
OBJECTS_ACROSS, BOX_MARGIN = 20, 0.4
"""A crop is at most this many usual objects wide; a mask may leave its box by this share of the box's size."""
SMALLEST_PIECE = 0.02
"""A component that is a smaller fraction of the mask than this is not redrawn."""
SAME_PIECE = 0.7
"""Minimum IoU of a redrawn component with the original; below it, SAM has segmented another object."""
OWN_WEIGHT = 0.3
"""Weight of gwm's logits when they are added to SAM's; they decide where SAM is unsure."""

Box = tuple[float, float, float, float]
"""Left, top, right and bottom, as fractions of the image's width and height."""
Click = tuple[float, float, bool]
"""A point prompt: x and y as fractions of the image's width and height, and whether it lies on the object."""

Offers = tuple[Float[np.ndarray, "*N 3 h w"], Float[np.ndarray, "*N 3"]]
"""The logits of SAM's three masks for a prompt, at a quarter of its input size, and the IoU that it expects of each."""

_loading = Lock()


class Outline(NamedTuple):
    """SAM's mask of the object in a box."""

    logits: Float[np.ndarray, "h w"]
    window: Boxes
    """The part of the image that the logits cover, as fractions."""
    quality: float
    """The IoU that SAM expects of it."""


def published_sam() -> Path:
    """Returns the folder with SAM's config and weights, downloading them unless cached. Raises OSError."""
    hub_file(REPOSITORY, "config.json", REVISION)
    return Path(hub_file(REPOSITORY, HUB_FILE, REVISION)).parent


class Sam:
    """The smallest SAM 2.1 model. Raises ValueError if its package or its weights cannot be had."""

    def __init__(self, device: str, side_px: int = SIDE_PX) -> None:
        try:
            from transformers import Sam2Model
            from transformers.utils import logging
        except ImportError as error:
            raise ValueError(f'SAM 2 needs: pip install "transformers>=5" ({first_line(error)}).') from error

        logging.set_verbosity_error()  # the repository also has the weights for videos
        logging.disable_progress_bar()
        try:
            self._model: Any = Sam2Model.from_pretrained(published_sam(), use_kernels=False).to(device).eval()
        except OSError as error:
            raise ValueError(
                f"{REPOSITORY} is not in the Hugging Face cache, and cannot be downloaded: {first_line(error)}."
            ) from error
        self._device, self.side_px = device, side_px
        self._model.backbone_feature_sizes = [[side_px // stride] * 2 for stride in (4, 8, 16)]
        self._model.prompt_encoder.image_embedding_size = (side_px // 16,) * 2
        self._model.prompt_encoder.input_image_size = side_px

    def to(self, device: str) -> "Sam":
        """Moves the model to a device, and returns it."""
        self._model, self._device = self._model.to(device), device
        return self

    @torch.inference_mode()
    def embed(self, image: Image) -> list[Tensor]:
        """Returns an image's embedding. This takes nearly all of the time; every prompt after it is quick."""
        method = cv2.INTER_LINEAR if self.side_px == SIDE_PX else cv2.INTER_CUBIC
        square = cv2.resize(image, (self.side_px, self.side_px), interpolation=method)
        pixels = (torch.from_numpy(square).float() / 255 - torch.tensor(MEAN)) / torch.tensor(STD)
        return [*self._model.get_image_embeddings(pixels.permute(2, 0, 1)[None].to(self._device))]

    @torch.inference_mode()
    def offers(
        self, embedding: list[Tensor], size_px: Sequence[int], box: Box | None, clicks: Sequence[Click] = ()
    ) -> Float[np.ndarray, "3 H W"]:
        """Returns the logits of SAM's three candidate masks for a prompt, the likeliest first."""
        prompt = {} if box is None else {"input_boxes": self.side_px * torch.tensor([[box]])}
        if clicks:
            prompt["input_points"] = self.side_px * torch.tensor([[[click[:2] for click in clicks]]])
            prompt["input_labels"] = torch.tensor([[[int(click[2]) for click in clicks]]])
        prompt = {name: value.to(self._device) for name, value in prompt.items()}
        found = self._model(image_embeddings=embedding, multimask_output=True, **prompt)
        logits = found.pred_masks[0, 0][found.iou_scores[0, 0].argsort(descending=True)]
        return F.interpolate(logits[None].float(), tuple(size_px), mode="bilinear")[0].cpu().numpy()

    @torch.inference_mode()
    def decode(self, embedding: list[Tensor], prompts: Float[np.ndarray, "N P"]) -> Offers:
        """Returns SAM's three masks for each of a few clicks (x, y) or boxes, given as fractions of the image."""
        given = torch.from_numpy(self.side_px * prompts.astype(np.float32)).to(self._device)[None]
        prompt = {"input_boxes": given} if prompts.shape[1] == 4 else {"input_points": given[:, :, None]}
        found = self._model(image_embeddings=embedding, multimask_output=True, **prompt)
        return found.pred_masks[0].float().cpu().numpy(), found.iou_scores[0].float().cpu().numpy()

    def each_offer(self, embedding: list[Tensor], prompts: Float[np.ndarray, "N P"]) -> Iterator[Offers]:
        """Yields the masks of any number of clicks or boxes, prompt by prompt."""
        step = PROMPTS_AT_ONCE[torch.device(self._device).type]
        for first in range(0, len(prompts), step):
            yield from zip(*self.decode(embedding, prompts[first : first + step]), strict=True)

    def outlines(self, image: Image, boxes: Boxes) -> list[Outline]:
        """Outlines the object in each box, given as fractions of the image. Small ones are seen in crops."""
        found, size = dict[int, Outline](), np.array(image.shape[1::-1] * 2)
        for crop, own in _crops_around(boxes * size, size[:2]):
            start, sides = np.tile(crop[:2], 2), np.tile(crop[2:] - crop[:2], 2)
            embedding = self.embed(image[crop[1] : crop[3], crop[0] : crop[2]])
            prompts = (boxes[own] * size - start) / sides
            for index, box, offers in zip(own, prompts, self.each_offer(embedding, prompts), strict=True):
                outline = outline_in(box, offers)
                found[index] = outline._replace(window=(start + outline.window * sides) / size)
        return [found[index] for index in range(len(boxes))]

    def redraw(self, probability: Float[np.ndarray, "H W"], image: Image) -> Float[np.ndarray, "H W"]:
        """Redraws each large component with SAM; returns the mean of the given probability and the new mask."""
        mask = probability > 0.5
        if not mask.any():
            return probability
        embedding, redrawn = self.embed(image), np.zeros_like(mask)
        own = OWN_WEIGHT * torch.from_numpy(probability).logit(eps=0.02).numpy()
        count, labels = cv2.connectedComponents(mask.astype(np.uint8))
        for number in range(1, count):
            piece = labels == number
            if piece.sum() >= SMALLEST_PIECE * mask.sum():
                logits = self._closest(embedding, piece)
                piece = logits + own > 0 if iou(logits > 0, piece) >= SAME_PIECE else piece
            redrawn |= piece
        return np.asarray((probability.clip(1e-3, 1 - 1e-3) + redrawn) / 2, np.float32)

    def _closest(self, embedding: list[Tensor], piece: Bool[np.ndarray, "H W"]) -> Float[np.ndarray, "H W"]:
        """Prompts SAM with a component's box, with and without points; returns the logits of the mask most like it."""
        (rows, columns), (x, y, width, height) = piece.shape, cv2.boundingRect(piece.astype(np.uint8))
        box = x / columns, y / rows, (x + width) / columns, (y + height) / rows
        points = inner_points(piece[y : y + height, x : x + width])
        clicks = [((x + right) / columns, (y + down) / rows, True) for right, down in points]
        offers = [
            *self.offers(embedding, piece.shape, box),
            *self.offers(embedding, piece.shape, box, clicks),
        ]
        return np.asarray(max(offers, key=lambda offer: iou(offer > 0, piece)))


def outline_in(box: Boxes, offers: Offers) -> Outline:
    """Cuts the likeliest of a box's masks to the surroundings of that box, and removes its specks."""
    logits, quality = offers[0][offers[1].argmax()], float(offers[1].max())
    near = padded(box, BOX_MARGIN) * len(logits) + [-1, -1, 2, 2]
    left, top, right, bottom = edges = near.astype(int).clip(0, len(logits))
    own = logits[top:bottom, left:right]
    return Outline(np.where(main_parts(own > 0), own, -abs(own)), edges / len(logits), quality)


def _crops_around(boxes: Boxes, size_px: np.ndarray) -> Iterator[tuple[np.ndarray, list[int]]]:
    """Covers boxes with a few crops of an image of this width and height; yields each with the boxes that it holds."""
    near, left = padded(boxes, BOX_MARGIN).clip(0, np.tile(size_px, 2)), np.ones(len(boxes), np.bool_)
    while left.any():
        first = near[left][near[left, :2].sum(1).argmin()]
        side = max(OBJECTS_ACROSS * np.median(size_of(boxes[left])), *(first[2:] - first[:2] + 2), 64)
        sides = np.where(1.3 * side > size_px, size_px, np.ceil(side))
        start = np.maximum(np.floor(near[left, :2].min(0)), np.ceil(first[2:]) - sides).clip(
            0, size_px - sides
        )
        own = left & (near[:, :2] >= start).all(1) & (near[:, 2:] <= start + sides).all(1)
        left &= ~own
        yield np.r_[start, start + sides].astype(int), np.flatnonzero(own).tolist()


def load_sam(device: str = "cpu", side_px: int = SIDE_PX) -> Sam:
    """Returns the SAM model for a device and an input size, loading it once per process."""
    with _loading:
        return _loaded(device, side_px)


_loaded = cache(Sam)
