"""What photographs teach from: their features and a first guess at their objects. `gwm adapt` collects both."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch.nn import functional as F

from gwm.common.errors import UnitError
from gwm.common.torch_setup import set_up_torch
from gwm.config import AdaptConfig
from gwm.datasets.model import Model
from gwm.job import Job
from gwm.media.images import read_guide
from gwm.media.sandbox import each_sandboxed
from gwm.stage import Stage
from gwm_model.heads import joined
from gwm_model.images import Image, decode_image, digest_of, resize_image
from gwm_model.object_finder import ObjectFinder, usual_batch_size
from gwm_model.photographs import PICTURE_PATCH_PX, own_objects
from gwm_model.precision import autocast


@dataclass(frozen=True, slots=True, kw_only=True)
class Photographs:
    """Photographs that a worker sees together."""

    first: int
    """Number of the first among all."""
    urls: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenPhotograph:
    """What a network sees in one of them, in its own shape."""

    features: npt.NDArray[np.float16]
    """[C, h, w]: all maps of the backbone."""
    guesses: Sequence[npt.NDArray[np.bool_]]
    """[h, w]: the model's mask; or before it has learned, what each of the maps says."""
    picture: Image
    """With a few pixels for each patch."""
    digest: str
    """At the input size."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenPhotographs:
    """The same for all that can be read."""

    photographs: Photographs
    readable: Sequence[SeenPhotograph]


class SeePhotographs(Stage[Photographs, SeenPhotographs]):
    """Passes photographs through a model's backbone, and through the model itself if it has learned something."""

    has_network = is_shared = True

    def __init__(self, job: Job[AdaptConfig], model: Model, *, has_learned: bool) -> None:
        self._limits, self._model, self._has_learned = job.config.decode, model, has_learned

    def load(self, device: str, num_threads: int) -> None:
        """The model."""
        set_up_torch(num_threads)
        self._finder = ObjectFinder(
            segmenter=self._model.segmenter(device), batch_size=usual_batch_size(device)
        )

    @torch.inference_mode()
    def _see(self, images: torch.Tensor) -> tuple[torch.Tensor, list[torch.Tensor]]:
        """Features and guesses, for images of one size."""
        segmenter = self._finder.segmenter
        with autocast(self._finder.device, self._finder.precision):
            logits, maps = segmenter.see(images.to(self._finder.device), alone=True)
        grid = maps[0].shape[2:]
        if self._has_learned:
            compared = maps[segmenter.compared_map].float()
            found = self._finder.object_probability(logits.softmax(1), compared)
            return joined(maps).half(), [F.adaptive_avg_pool2d(found, (grid[0], grid[1])) > 0.5]
        own = (own_objects(features).float()[:, None] for features in maps)
        return joined(maps).half(), [F.interpolate(found, grid)[:, 0] > 0.5 for found in own]

    def work(self, unit: Photographs) -> Iterator[SeenPhotographs]:
        """What is seen in those that can be read; `gwm segment` says what is wrong with the others."""
        found = each_sandboxed(self._limits, read_guide, unit.urls, num_threads=torch.get_num_threads())
        guides = [decode_image(each[0]) for each in found if not isinstance(each, UnitError)]
        seen = dict[int, SeenPhotograph]()
        for numbers, images in self._finder.alike(guides):
            features, guesses = self._see(images)
            size_px = [PICTURE_PATCH_PX * side for side in features.shape[2:]]
            for place, number in enumerate(numbers):
                seen[number] = SeenPhotograph(
                    features=features[place].cpu().numpy(),
                    guesses=[guess[place].cpu().numpy() for guess in guesses],
                    picture=resize_image(guides[number], *size_px),
                    digest=digest_of(images[place].numpy()),
                )
        yield SeenPhotographs(photographs=unit, readable=[seen[number] for number in range(len(guides))])
