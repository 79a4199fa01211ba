"""Extracts the features and pseudo-labels of photographs, to which `gwm adapt` fits a linear probe."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import numpy.typing as npt
import torch
from torch.nn import functional as F

from gwm.adaptation.still_image_probe import PICTURE_PATCH_PX, initial_pseudo_labels
from gwm.common.torch_setup import set_up_torch
from gwm.config import AdaptConfig
from gwm.engine.job import Job
from gwm.engine.stage import Stage
from gwm.formats.model import Model
from gwm.masks.load_chunk import load_stills
from gwm.media.frames import FrameList
from gwm_model.bars import find_content
from gwm_model.config import MergeConfig, RefineConfig
from gwm_model.detector.interface import NetworkOutput
from gwm_model.devices.plan import plan_for
from gwm_model.images import Image, as_pixels, digest_of, resize_image
from gwm_model.inference.object_finder import ObjectFinder
from gwm_model.inference.predictor import Resized
from gwm_model.networks.heads import joined
from gwm_model.stills import Downscaler


@dataclass(frozen=True, slots=True, kw_only=True)
class Photographs:
    """Photographs that a worker processes together."""

    first: int
    """The index of this batch's first photograph among all photographs."""
    urls: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenPhotograph:
    """The features and pseudo-labels of one photograph, on a patch grid with its aspect ratio."""

    features: npt.NDArray[np.float16]
    """All feature maps of the backbone, concatenated to [C, h, w]."""
    pseudo_labels: Sequence[npt.NDArray[np.bool_]]
    """Masks [h, w]: the model's own mask if it is trained, or else one normalised cut for each feature map."""
    picture: Image
    """A thumbnail of the photograph, with a few pixels for each patch."""
    digest: str
    """The hash of the photograph's pixels at the network's input size."""
    url: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenPhotographs:
    """Features and pseudo-labels of the readable photographs of one unit."""

    photographs: Photographs
    readable: Sequence[SeenPhotograph]


class SeePhotographs(Stage[Photographs, SeenPhotographs]):
    """The stage that passes photographs through a model's backbone, and takes its masks too if the model is trained."""

    has_network = is_shared = True

    def __init__(self, job: Job[AdaptConfig], model: Model, *, has_learned: bool) -> None:
        self._config, self._model, self._has_learned = job.config, model, has_learned

    def load(self, device: str, num_threads: int) -> None:
        """Loads the model without mask refinement, so that pseudo-labels come from its first pass."""
        set_up_torch(num_threads, device)
        self._finder = ObjectFinder(
            segmenter=self._model.segmenter(device),
            merge=MergeConfig(drop_full_masks=False),
            refine=RefineConfig(method="none", remove_bars=False),
            batch_size=plan_for(device).batch_images,
            precision=self._config.precision,
        )

    def work(self, unit: Photographs) -> Iterator[SeenPhotographs]:
        """Yields the features and pseudo-labels of a batch's readable photographs. `gwm segment` reports the others."""
        files = FrameList(kind="files", urls=tuple(unit.urls))
        # Images are prepared as `gwm segment` does by default, so that it recognises their cached logits.
        downscaler = Downscaler.of(self._finder.inputs, RefineConfig())
        resize = partial(self._finder.resize, still=True)
        loaded = load_stills(files, self._config.decode, downscaler, torch.get_num_threads())
        images = [
            find_content(resize(each).transpose(1, 2, 0)).crop(as_pixels(each)) for each in loaded.pictures
        ]
        resized = [*map(resize, images)]
        outputs = self._finder.predict(images, features="all")
        described = map(self._described, outputs, images, resized, loaded.readable(unit.urls))
        yield SeenPhotographs(photographs=unit, readable=[*described])

    @torch.inference_mode()
    def _described(self, output: NetworkOutput, image: Image, resized: Resized, url: str) -> SeenPhotograph:
        maps = [each[None] for each in output.maps]
        grid = maps[0].shape[2], maps[0].shape[3]
        if self._has_learned:
            labels = [F.adaptive_avg_pool2d(output.probability[None], grid)]
        else:
            labels = [F.interpolate(initial_pseudo_labels(each).float()[None], grid)[0] for each in maps]
        return SeenPhotograph(
            features=joined(maps)[0].half().cpu().numpy(),
            pseudo_labels=[each[0].cpu().numpy() > 0.5 for each in labels],
            picture=resize_image(image, *(PICTURE_PATCH_PX * side for side in grid)),
            digest=digest_of(resized),
            url=url,
        )
