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

from gwm_model.devices.cuda_settings import cuda_settings
from gwm_model.errors import first_line
from gwm_model.images import Image
from gwm_model.networks.dinov2 import MEAN, STD
from gwm_model.networks.hub import HUB_FILE, hub_file
from gwm_model.postprocessing.boxes import Boxes, padded
from gwm_model.postprocessing.boxes import size as size_of
from gwm_model.postprocessing.colour_cut import PROBABILITY_MARGIN
from gwm_model.postprocessing.components import inner_points, iou, main_parts

REPOSITORY = "facebook/sam2.1-hiera-tiny"
REVISION = "de431c4043854a71d8101e17995dfe596bf101a5"
SIDE_PX = 1024
"""The input size at which SAM was trained."""
QUICK_SIDE_PX = 512
"""An input size that takes a fifth of the time, and suffices for crops."""
FEATURE_STRIDES_PX = (4, 8, 16)
"""The strides of the image encoder's feature maps. Prompts are embedded on the last one."""
PROMPTS_AT_ONCE = {"cpu": 4, "cuda": 64}
"""The decoder copies the image's embedding for each prompt."""
OBJECTS_ACROSS = 20
"""A crop is as wide as this many objects of the median size, so that SAM sees small objects enlarged."""
MIN_CROP_PX = 64
"""The least side of a crop, however small its objects are."""
MAX_CROP_GROWTH = 1.3
"""A crop grows by up to this factor if it then spans the image's width or height, which saves a second crop."""
BOX_MARGIN = 0.4
"""A mask may leave its box by this share of the box's size."""
MIN_REDRAWN_SHARE = 0.02
"""A component that is a smaller fraction of the mask than this is not redrawn."""
MIN_REDRAWN_IOU = 0.7
"""Minimum IoU of a redrawn component with the original; below it, SAM has segmented another object."""
PRIOR_WEIGHT = 0.3
"""Weight of gwm's logits when they are added to SAM's; they decide where SAM is unsure."""
PRIOR_MARGIN = 0.02
"""These logits are taken of probabilities at least this far from 0 and 1, so that they cannot overrule a sure SAM."""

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
        self._device = device
        self.side_px = side_px
        feature_sizes = [[side_px // stride, side_px // stride] for stride in FEATURE_STRIDES_PX]
        self._model.backbone_feature_sizes = feature_sizes
        self._model.prompt_encoder.image_embedding_size = tuple(feature_sizes[-1])
        self._model.prompt_encoder.input_image_size = side_px

    def to(self, device: str) -> "Sam":
        """Moves the model to a device, and returns it."""
        self._model = self._model.to(device)
        self._device = device
        return self

    @torch.inference_mode()
    def embed(self, image: Image) -> list[Tensor]:
        """Returns an image's embedding. This takes nearly all of the time; every prompt after it is quick."""
        method = cv2.INTER_LINEAR if self.side_px == SIDE_PX else cv2.INTER_CUBIC
        square = cv2.resize(image, (self.side_px, self.side_px), interpolation=method)
        pixels = (torch.from_numpy(square).float() / 255 - torch.tensor(MEAN)) / torch.tensor(STD)
        with cuda_settings(torch.device(self._device)):
            return [*self._model.get_image_embeddings(pixels.permute(2, 0, 1)[None].to(self._device))]

    @torch.inference_mode()
    def offers(
        self, embedding: list[Tensor], size_px: Sequence[int], box: Box | None, clicks: Sequence[Click] = ()
    ) -> Float[np.ndarray, "3 H W"]:
        """Returns the logits of SAM's three candidate masks for a prompt, the likeliest first."""
        prompt = {} if box is None else {"input_boxes": self.side_px * torch.tensor([[box]])}
        if clicks:
            points = [(x, y) for x, y, _ in clicks]
            labels = [int(is_on_object) for _, _, is_on_object in clicks]
            prompt["input_points"] = self.side_px * torch.tensor([[points]])
            prompt["input_labels"] = torch.tensor([[labels]])
        output = self._answer(embedding, prompt)
        likeliest_first = output.iou_scores[0, 0].argsort(descending=True)
        logits = output.pred_masks[0, 0][likeliest_first]
        return F.interpolate(logits[None].float(), tuple(size_px), mode="bilinear")[0].cpu().numpy()

    @torch.inference_mode()
    def decode(self, embedding: list[Tensor], prompts: Float[np.ndarray, "N P"]) -> Offers:
        """Returns SAM's three masks for each of a few clicks (x, y) or boxes, given as fractions of the image."""
        prompts_px = torch.from_numpy(self.side_px * prompts.astype(np.float32))[None]
        are_boxes = prompts.shape[1] == 4
        prompt = {"input_boxes": prompts_px} if are_boxes else {"input_points": prompts_px[:, :, None]}
        output = self._answer(embedding, prompt)
        return output.pred_masks[0].float().cpu().numpy(), output.iou_scores[0].float().cpu().numpy()

    def _answer(self, embedding: list[Tensor], prompt: dict[str, Tensor]) -> Any:
        """Runs SAM's decoder."""
        on_device = {name: value.to(self._device) for name, value in prompt.items()}
        with cuda_settings(torch.device(self._device)):
            return self._model(image_embeddings=embedding, multimask_output=True, **on_device)

    def each_offer(self, embedding: list[Tensor], prompts: Float[np.ndarray, "N P"]) -> Iterator[Offers]:
        """Yields the masks of any number of clicks or boxes, prompt by prompt."""
        step = PROMPTS_AT_ONCE[torch.device(self._device).type]
        for first in range(0, len(prompts), step):
            yield from zip(*self.decode(embedding, prompts[first : first + step]), strict=True)

    def outlines(self, image: Image, boxes: Boxes) -> list[Outline]:
        """Outlines the object in each box, given as fractions of the image. Small ones are seen in crops."""
        height, width = image.shape[:2]
        image_scale = np.array([width, height, width, height])
        boxes_px = boxes * image_scale
        outlines: dict[int, Outline] = {}
        for crop, indices in _crops_around(boxes_px, np.array([width, height])):
            left, top, right, bottom = crop
            embedding = self.embed(image[top:bottom, left:right])
            crop_origin = np.tile([left, top], 2)
            crop_scale = np.tile([right - left, bottom - top], 2)
            prompts = (boxes_px[indices] - crop_origin) / crop_scale
            for index, box, offers in zip(indices, prompts, self.each_offer(embedding, prompts), strict=True):
                outline = outline_in(box, offers)
                window_px = crop_origin + outline.window * crop_scale
                outlines[index] = outline._replace(window=window_px / image_scale)
        return [outlines[index] for index in range(len(boxes))]

    def redraw(self, probability: Float[np.ndarray, "H W"], image: Image) -> Float[np.ndarray, "H W"]:
        """Redraws each large component with SAM; returns the mean of the given probability and the new mask."""
        mask = probability > 0.5
        if not mask.any():
            return probability
        embedding = self.embed(image)
        prior = PRIOR_WEIGHT * torch.from_numpy(probability).logit(eps=PRIOR_MARGIN).numpy()
        redrawn = np.zeros_like(mask)
        count, labels = cv2.connectedComponents(mask.astype(np.uint8))
        for number in range(1, count):
            component = labels == number
            if component.sum() >= MIN_REDRAWN_SHARE * mask.sum():
                logits = self._most_similar_mask(embedding, component)
                if iou(logits > 0, component) >= MIN_REDRAWN_IOU:
                    component = logits + prior > 0
            redrawn |= component
        bounded = probability.clip(PROBABILITY_MARGIN, 1 - PROBABILITY_MARGIN)
        return np.asarray((bounded + redrawn) / 2, np.float32)

    def _most_similar_mask(
        self, embedding: list[Tensor], component: Bool[np.ndarray, "H W"]
    ) -> Float[np.ndarray, "H W"]:
        """Prompts SAM with a component's box, with and without points; returns the logits of the mask most like it."""
        rows, columns = component.shape
        x, y, width, height = cv2.boundingRect(component.astype(np.uint8))
        box = x / columns, y / rows, (x + width) / columns, (y + height) / rows
        points = inner_points(component[y : y + height, x : x + width])
        clicks = [((x + right) / columns, (y + down) / rows, True) for right, down in points]
        offers = [
            *self.offers(embedding, component.shape, box),
            *self.offers(embedding, component.shape, box, clicks),
        ]
        return np.asarray(max(offers, key=lambda offer: iou(offer > 0, component)))


def outline_in(box: Boxes, offers: Offers) -> Outline:
    """Cuts the likeliest of a box's masks to the surroundings of that box, and removes its specks."""
    candidates, expected_ious = offers
    logits = candidates[expected_ious.argmax()]
    num_cells = len(logits)
    # One more cell on each side, and another where the edge is to be rounded up.
    surroundings = padded(box, BOX_MARGIN) * num_cells + [-1, -1, 2, 2]
    window = surroundings.astype(int).clip(0, num_cells)
    left, top, right, bottom = window
    logits = logits[top:bottom, left:right]
    without_specks = np.where(main_parts(logits > 0), logits, -abs(logits))
    return Outline(without_specks, window / num_cells, float(expected_ious.max()))


def _crops_around(boxes: Boxes, size_px: np.ndarray) -> Iterator[tuple[np.ndarray, list[int]]]:
    """Covers boxes with a few crops of an image of this width and height; yields each with the boxes that it holds."""
    surroundings = padded(boxes, BOX_MARGIN).clip(0, np.tile(size_px, 2))
    starts = surroundings[:, :2]
    ends = surroundings[:, 2:]
    is_uncovered = np.ones(len(boxes), np.bool_)
    while is_uncovered.any():
        # The next crop must hold the uncovered box that is nearest to the top left corner.
        uncovered = np.flatnonzero(is_uncovered)
        first = uncovered[starts[uncovered].sum(1).argmin()]
        needed_side = (ends[first] - starts[first] + 2).max()  # with a pixel for rounding at each end
        usual_side = OBJECTS_ACROSS * np.median(size_of(boxes[uncovered]))
        side = max(usual_side, needed_side, MIN_CROP_PX)
        crop_size = np.where(MAX_CROP_GROWTH * side > size_px, size_px, np.ceil(side))
        # It starts where the uncovered boxes do, unless it would then end before that box.
        crop_start = np.maximum(np.floor(starts[uncovered].min(0)), np.ceil(ends[first]) - crop_size)
        crop_start = crop_start.clip(0, size_px - crop_size)
        crop_end = crop_start + crop_size
        is_in_crop = is_uncovered & (starts >= crop_start).all(1) & (ends <= crop_end).all(1)
        is_uncovered &= ~is_in_crop
        yield np.concatenate([crop_start, crop_end]).astype(int), np.flatnonzero(is_in_crop).tolist()


def load_sam(device: str = "cpu", side_px: int = SIDE_PX) -> Sam:
    """Returns the SAM model for a device and an input size, loading it once per process."""
    with _loading:
        return _loaded(device, side_px)


_loaded = cache(Sam)
