"""SAM 2 (Ravi et al., 2024) predicts masks from boxes and clicks. It was trained on labels.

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
from jaxtyping import Float, Int64
from torch import Tensor
from torch.nn import functional as F

from gwm_model.cores import in_lists
from gwm_model.devices.cuda_settings import cuda_settings
from gwm_model.devices.transfer import download, upload, upload_numbers
from gwm_model.errors import first_line
from gwm_model.images import Image
from gwm_model.networks.dinov2 import MEAN, STD
from gwm_model.networks.hub import HUB_FILE, hub_file
from gwm_model.postprocessing.boxes import Boxes, padded
from gwm_model.postprocessing.boxes import size as size_of
from gwm_model.postprocessing.components import main_parts

REPOSITORY = "facebook/sam2.1-hiera-tiny"
REVISION = "de431c4043854a71d8101e17995dfe596bf101a5"
SIDE_PX = 1024
"""The input size at which SAM was trained."""
QUICK_SIDE_PX = 512
"""An input size that takes a fifth of the time, and suffices for crops."""
FEATURE_STRIDES_PX = (4, 8, 16)
"""The strides of the image encoder's feature maps. Prompts are embedded on the last one."""
IMAGES_AT_ONCE = {"cpu": 1, "cuda": 32}
"""The images in one pass of the encoder. A CPU gains nothing by a batch."""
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

Box = tuple[float, float, float, float]
"""Left, top, right and bottom, as fractions of the image's width and height."""
Click = tuple[float, float, bool]
"""A point prompt: x and y as fractions of the image's width and height, and whether it lies on the object."""

Embedding = list[Tensor]
"""The image encoder's feature maps of a batch, from fine to coarse."""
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

    def embed(self, images: Sequence[Image]) -> list[Embedding]:
        """Returns each image's embedding. This takes nearly all of the time; every prompt after it is quick."""
        method = cv2.INTER_LINEAR if self.side_px == SIDE_PX else cv2.INTER_CUBIC
        device = torch.device(self._device)
        embeddings = list[Embedding]()
        for some in in_lists(images, IMAGES_AT_ONCE[device.type]):
            squares = [cv2.resize(image, (self.side_px,) * 2, interpolation=method) for image in some]
            maps = self.embed_squares(upload(squares, device).permute(0, 3, 1, 2) / 255)
            embeddings += ([each[row, None] for each in maps] for row in range(len(some)))
        return embeddings

    @torch.inference_mode()
    def embed_squares(self, squares: Float[Tensor, "B 3 S S"]) -> Embedding:
        """Returns the embedding of a batch in [0, 1], which has SAM's input size and is on its device."""
        mean, std = upload_numbers(np.array([MEAN, STD], np.float32), squares.device)[:, :, None, None]
        with cuda_settings(squares.device):
            return [*self._model.get_image_embeddings((squares - mean) / std)]

    @torch.inference_mode()
    def answer(
        self,
        embedding: Embedding,
        boxes: Float[np.ndarray, "B N 4"] | None = None,
        points: Float[np.ndarray, "B N P 2"] | None = None,
        on_object: Int64[np.ndarray, "B N P"] | None = None,
    ) -> tuple[Float[Tensor, "B N 3 h w"], Float[Tensor, "B N 3"]]:
        """Runs the decoder on N prompts for each image, given as its fractions; returns `Offers` on the device."""
        device = embedding[0].device
        places = {"input_boxes": boxes, "input_points": points}
        prompt = {
            name: upload_numbers(np.float32(self.side_px * fractions), device)
            for name, fractions in places.items()
            if fractions is not None
        }
        if on_object is not None:
            prompt["input_labels"] = upload_numbers(on_object, device)
        with cuda_settings(device):
            output = self._model(image_embeddings=embedding, multimask_output=True, **prompt)
        return output.pred_masks.float(), output.iou_scores.float()

    def offers(
        self, embedding: Embedding, size_px: Sequence[int], box: Box | None, clicks: Sequence[Click] = ()
    ) -> Float[np.ndarray, "3 H W"]:
        """Returns the logits of SAM's three candidate masks for a prompt, the likeliest first."""
        boxes = None if box is None else np.array([[box]])
        table = np.array([[clicks]])
        of_clicks = (table[..., :2], table[..., 2].astype(np.int64)) if clicks else ()
        logits, expected_ious = self.answer(embedding, boxes, *of_clicks)
        likeliest_first = logits[0][:, expected_ious[0, 0].argsort(descending=True)]
        return F.interpolate(likeliest_first, tuple(size_px), mode="bilinear")[0].cpu().numpy()

    def decode(self, embedding: Embedding, prompts: Float[np.ndarray, "N P"]) -> Offers:
        """Returns SAM's three masks for each of a few clicks (x, y) or boxes, given as fractions of the image."""
        prompt = {"boxes": prompts[None]} if prompts.shape[1] == 4 else {"points": prompts[None, :, None]}
        logits, expected_ious = download(self.answer(embedding, **prompt))
        return logits[0].numpy(), expected_ious[0].numpy()

    def each_offer(self, embedding: Embedding, prompts: Float[np.ndarray, "N P"]) -> Iterator[Offers]:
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
            (embedding,) = self.embed([image[top:bottom, left:right]])
            crop_origin = np.tile([left, top], 2)
            crop_scale = np.tile([right - left, bottom - top], 2)
            prompts = (boxes_px[indices] - crop_origin) / crop_scale
            for index, box, offers in zip(indices, prompts, self.each_offer(embedding, prompts), strict=True):
                outline = outline_in(box, offers)
                window_px = crop_origin + outline.window * crop_scale
                outlines[index] = outline._replace(window=window_px / image_scale)
        return [outlines[index] for index in range(len(boxes))]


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
