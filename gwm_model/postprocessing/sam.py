"""SAM 2 (Ravi et al., 2024) predicts masks from boxes and clicks, and redraws gwm's own. It was trained on labels.

It comes from the package transformers, the extra `sam`.
"""

from collections.abc import Sequence
from functools import cache
from threading import Lock
from typing import Any

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from gwm_model.errors import first_line
from gwm_model.images import Image
from gwm_model.networks.dinov2 import MEAN, STD
from gwm_model.postprocessing.components import inner_points, iou

REPOSITORY = "facebook/sam2.1-hiera-tiny"
SIDE_PX = 1024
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

_loading = Lock()


class Sam:
    """The smallest SAM 2.1 model. Raises ValueError if its weights are not cached and cannot be downloaded."""

    def __init__(self, device: str) -> None:
        from transformers import Sam2Model
        from transformers.utils import logging

        logging.set_verbosity_error()  # the repository also has the weights for videos
        logging.disable_progress_bar()
        try:
            self._model: Any = Sam2Model.from_pretrained(REPOSITORY, use_kernels=False).to(device).eval()
        except OSError as error:
            raise ValueError(
                f"{REPOSITORY} is not in the Hugging Face cache, and cannot be downloaded: {first_line(error)}."
            ) from error
        self._device = device

    @torch.inference_mode()
    def embed(self, image: Image) -> list[Tensor]:
        """Returns an image's embedding. This takes nearly all of the time; every prompt after it is quick."""
        square = cv2.resize(image, (SIDE_PX, SIDE_PX), interpolation=cv2.INTER_LINEAR)
        pixels = (torch.from_numpy(square).float() / 255 - torch.tensor(MEAN)) / torch.tensor(STD)
        return [*self._model.get_image_embeddings(pixels.permute(2, 0, 1)[None].to(self._device))]

    @torch.inference_mode()
    def offers(
        self, embedding: list[Tensor], size_px: Sequence[int], box: Box | None, clicks: Sequence[Click] = ()
    ) -> Float[np.ndarray, "3 H W"]:
        """Returns the logits of SAM's three candidate masks for a prompt, the likeliest first."""
        prompt = {} if box is None else {"input_boxes": SIDE_PX * torch.tensor([[box]])}
        if clicks:
            prompt["input_points"] = SIDE_PX * torch.tensor([[[click[:2] for click in clicks]]])
            prompt["input_labels"] = torch.tensor([[[int(click[2]) for click in clicks]]])
        prompt = {name: value.to(self._device) for name, value in prompt.items()}
        found = self._model(image_embeddings=embedding, multimask_output=True, **prompt)
        logits = found.pred_masks[0, 0][found.iou_scores[0, 0].argsort(descending=True)]
        return F.interpolate(logits[None].float(), tuple(size_px), mode="bilinear")[0].cpu().numpy()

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


def load_sam(device: str = "cpu") -> Sam:
    """Returns the SAM model for a device, loading it once per process."""
    with _loading:
        return _loaded(device)


@cache
def _loaded(device: str) -> Sam:
    return Sam(device)
