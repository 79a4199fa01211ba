"""Takes images of any shapes to `MaskNetwork` as batches on its device, and takes its results back to the CPU."""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from jaxtyping import Bool, Float
from torch import Tensor

from gwm_model.bars import WHOLE, Content, find_content
from gwm_model.config import RefineConfig
from gwm_model.detector.decoding.merging import HeadViews
from gwm_model.detector.decoding.views import HeadView
from gwm_model.detector.interface import FinishedOutput, NetworkOutput
from gwm_model.devices.transfer import download, start_download, upload
from gwm_model.images import Image, InputSize, digest_of, resize_map
from gwm_model.inference.network import Batch, Result, as_images, require_finite
from gwm_model.inference.parts import order_of
from gwm_model.inference.predictor import Features, Watched
from gwm_model.inference.uncrop import uncropped, uncropped_parts
from gwm_model.inference.video_decision import FrameFlow, VideoDecision
from gwm_model.networks.segmenter import Segmenter
from gwm_model.postprocessing.colour_cut import Images, resized
from gwm_model.postprocessing.tracing import mask_runs
from gwm_model.stills import input_size, shrink_quickly

MOST_SHRINKING = 1.2
"""For the guided filter, a still image is stretched to a multiple of its input size, and shrinks at most so much."""


class Prepared(NamedTuple):
    """An image without its letterboxing, ready to join a batch."""

    place: int
    """Its index among the images of a call."""
    content: Content
    picture: Image
    """The image from which crops are cut."""
    input_px: tuple[int, int]
    at_input_size: Image | None = None
    """A still image, if its `picture` has another size. Frames are resized on the device."""
    known_logits: Tensor | None = None

    @property
    def batch_key(self) -> tuple[object, ...]:
        """Images with the same key can share a batch."""
        return self.picture.shape, self.input_px, self.known_logits is None


def prepare(
    place: int,
    picture: Image,
    inputs: InputSize,
    refine: RefineConfig,
    *,
    still: bool,
    known_logits: Mapping[str, Tensor] | None = None,
) -> Prepared:
    """Crops an image's letterboxing, and chooses its input size. `known_logits` are those of `ObjectFinder`."""
    size_for = partial(input_size, inputs) if still else inputs.for_image
    small = shrink_quickly(picture, *size_for(*picture.shape[:2]))
    content = find_content(small) if refine.remove_bars else WHOLE
    if content != WHOLE:
        picture = content.crop(picture)
        small = shrink_quickly(picture, *size_for(*picture.shape[:2]))
    input_px = small.shape[0], small.shape[1]
    if not still:
        return Prepared(place, content, picture, input_px)
    logits = known_logits.get(digest_of(small.transpose(2, 0, 1))) if known_logits else None
    zoom = 1 if refine.uses_decoder(still=True) or not refine.needs_image else _zoom_for(picture, input_px)
    if zoom == 1:
        return Prepared(place, content, small, input_px, None, logits)
    picture = shrink_quickly(picture, zoom * input_px[0], zoom * input_px[1])
    return Prepared(place, content, picture, input_px, small, logits)


def _zoom_for(picture: Image, input_px: tuple[int, int]) -> int:
    """Returns the multiple of the input size that holds a still image's detail: one of few, so that batches fill."""
    scale = math.sqrt(picture.shape[0] * picture.shape[1] / math.prod(input_px))
    return int(2 ** max(0, math.ceil(math.log2(scale / MOST_SHRINKING))))


def upload_batch(
    some: Sequence[Prepared],
    device: torch.device,
    decision: VideoDecision | None,
    flow: FrameFlow | None,
    within: Watched,
) -> Batch:
    """Uploads images with one `batch_key`, and their share of a call's flow and regions of interest."""
    places = [image.place for image in some]
    pictures = _uploaded([image.picture for image in some], device)
    stills = [image.at_input_size for image in some if image.at_input_size is not None]
    logits = [image.known_logits.float().numpy() for image in some if image.known_logits is not None]
    has_regions = bool(within) and any(within[place] is not None for place in places)
    return Batch(
        images=_uploaded(stills, device) if stills else resized(pictures, some[0].input_px),
        pictures=pictures,
        decision=decision,
        flow=None if flow is None else (flow[0][places], flow[1][places]),
        within=upload([_watched(image, within[image.place]) for image in some], device)
        if has_regions
        else None,
        known_logits=upload(logits, device) if logits else None,
    )


def _uploaded(images: Sequence[Image], device: torch.device) -> Images:
    return as_images(upload(images, device).permute(0, 3, 1, 2))


def _watched(image: Prepared, region: Bool[np.ndarray, "H W"] | None) -> Float[np.ndarray, "h w"]:
    """Returns the share of each pixel of the network's input that lies in an image's region of interest."""
    if region is None:
        return np.ones(image.input_px, np.float32)
    return resize_map(image.content.crop_maps(region), image.input_px)


class Computed:
    """The results of a batch on their device. One of the methods brings them to the CPU, in a single wait."""

    def __init__(
        self,
        images: Sequence[Prepared],
        result: Result,
        segmenter: Segmenter,
        features: Features,
        *,
        runs_instance_head: bool,
    ) -> None:
        """Also runs the segmenter's object probe, if it has one, and on request its instance head."""
        self._images = images
        self._result = result
        self._settings = segmenter.head_settings
        maps = result.regions.maps
        kept = maps[-1].float() if features == "deepest" else result.regions.features
        self._features: Sequence[Tensor | None] = (
            [None] * len(images) if features == "none" else kept.unbind()
        )
        self._kept_maps = maps if features == "all" else []
        probe = segmenter.object_probe
        self._scores = None if probe is None else start_download(probe.object_score(maps[-1])[:, 0])
        self._cells = start_download(segmenter.instance_cells(maps)) if runs_instance_head else None
        self._is_finite = start_download(result.is_finite)

    def with_maps(self) -> list[NetworkOutput]:
        """Returns each image's regions and probability. Its feature maps stay on the device."""
        parts = self._result.parts
        regions, *by_part = download([self._result.regions.masks, *(part.maps for part in parts)])
        require_finite(self._is_finite)
        probabilities = [probability for maps in by_part for probability in maps]
        outputs = []
        for row, (place, raw_objects) in enumerate(
            zip(order_of(parts).argsort(), self._raw_objects(), strict=True)
        ):
            output = NetworkOutput(
                regions=regions[row],
                features=self._features[row],
                probability=probabilities[place],
                maps=tuple(each[row] for each in self._kept_maps),
                is_refined=self._result.is_refined,
                object_score=None if self._scores is None else self._scores[row],
                raw_objects=raw_objects,
            )
            outputs.append(uncropped(output, self._images[row].content))
        return outputs

    def with_runs(self, sizes_px: Sequence[tuple[int, int]]) -> list[FinishedOutput]:
        """Returns each image's finished mask. `sizes_px` has the original sizes of all images of the call."""
        parts = uncropped_parts(self._result.parts, [image.content for image in self._images])
        rows = order_of(parts)
        masks = mask_runs([part.maps for part in parts], [sizes_px[self._images[row].place] for row in rows])
        require_finite(self._is_finite)
        scores = [None] * len(masks) if self._scores is None else self._scores.tolist()
        in_order = [masks[place] for place in rows.argsort()]
        return [*map(FinishedOutput, in_order, self._features, scores, self._raw_objects())]

    def _raw_objects(self) -> Sequence[HeadViews | None]:
        """Returns the instance head's output for each image, once that has reached the CPU."""
        if self._cells is None:
            return [None] * len(self._images)
        return [
            HeadViews(settings=self._settings, whole=HeadView.of(cells, image.content.window))
            for cells, image in zip(self._cells.numpy(), self._images, strict=True)
        ]
