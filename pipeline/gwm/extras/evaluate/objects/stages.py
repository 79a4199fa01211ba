"""The stages that collect each image's true objects and found objects, from existing masks or from a model."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from gwm.common.errors import UnitError, as_gwm_error
from gwm.config import DecodeLimits, EvaluateConfig
from gwm.engine.job import Job
from gwm.engine.stage import Stage
from gwm.extras.evaluate.objects.scores import ComparedImage, all_missed, compare
from gwm.extras.evaluate.predictions import Place, Predictions, read_predictions, shard_rows
from gwm.extras.evaluate.score_sequence import ScoreSequence
from gwm.extras.export.objects import min_component_area
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, instance_columns, mask_columns
from gwm.formats.model import open_predictor
from gwm.formats.objects import columns_to_read, field_name
from gwm.formats.rle import encode_mask
from gwm.labels.truth.objects import ImageObjects
from gwm.masks.load_chunk import load_stills
from gwm.media.frames import FrameList

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.predictor import Predictor

AT_ONCE = 8
"""The number of images whose masks are in memory at once, unless the batch size is larger."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImagesToCompare:
    """A unit of scoring work: consecutive images of the ground truth, with their true objects."""

    first: int
    """The position of the unit's first image among all images of the ground truth."""
    images: Sequence[ImageObjects]
    with_masks: bool
    """Whether the true masks are needed too."""
    masks: Sequence[Place | None] = ()
    """The locations of the masks to score, with None for a missing one. It is empty if a model predicts them."""


class CompareObjects(Stage[ImagesToCompare, tuple[int, list[ComparedImage]]]):
    """The base class of the stages of `gwm evaluate` that collect each image's true and found objects."""

    def __init__(self, job: Job[EvaluateConfig], output: Dataset | None = None) -> None:
        """`output` is the dataset of masks that is scored, if there is one."""
        self._config, self._model = job.config, job.model
        self._min_area = min_component_area(output)

    @classmethod
    def name(cls) -> str:
        """Returns the name of the stage that scores masks, so that this stage has the same placement."""
        return ScoreSequence.name()

    def work(self, unit: ImagesToCompare) -> Iterator[tuple[int, list[ComparedImage]]]:
        """Yields the position of the unit's first image, and the true and the found objects of each image."""
        rows = self._rows(unit)
        compared = []
        for number, image in enumerate(unit.images):
            if unit.masks and unit.masks[number] is None:
                compared.append(all_missed(image))
            else:
                compared.append(
                    compare(
                        image,
                        next(rows),
                        self._config.decode,
                        with_masks=unit.with_masks,
                        min_area=self._min_area,
                    )
                )
        yield unit.first, compared

    def _rows(self, unit: ImagesToCompare) -> Iterator[MaskRow]:
        """Yields the prediction of each image that has one."""
        raise NotImplementedError


class CompareGivenObjects(CompareObjects):
    """The stage that reads the objects to score from mask shards, or the masks from PNGs."""

    def __init__(self, job: Job[EvaluateConfig], predictions: Predictions) -> None:
        output = predictions.changes.output if predictions.changes else None
        super().__init__(job, output)
        self._url, self._kind = predictions.url, predictions.kind
        self._columns = ["quality", *columns_to_read(output)]

    def _rows(self, unit: ImagesToCompare) -> Iterator[MaskRow]:
        places = filter(None, unit.masks)
        if self._kind == "shards":
            for row in shard_rows(places, self._config.decode, self._columns):
                yield MaskRow(**{field_name(column): value for column, value in row.items()})
            return
        for mask in read_predictions(self._url, self._kind, places, self._config.decode):
            height_px, width_px = mask.shape
            yield MaskRow(source="", height_px=height_px, width_px=width_px, mask_rle=encode_mask(mask > 0))


class CompareModelObjects(CompareObjects):
    """The stage that finds the objects to score with a model, at any confidence."""

    has_network = True

    def load(self, device: str, num_threads: int) -> None:
        """Loads the model."""
        from gwm.common.torch_setup import set_up_torch

        if self._model is None:
            raise ValueError("there is no model to score")
        set_up_torch(num_threads, device)
        self._finder = open_predictor(self._config, self._model, device)

    def _rows(self, unit: ImagesToCompare) -> Iterator[MaskRow]:
        with as_gwm_error((UnitError, FloatingPointError), "An image of the ground truth cannot be scored"):
            yield from segmented(self._finder, [each.path for each in unit.images], self._config.decode)


def segmented(finder: "Predictor", urls: Sequence[str], limits: DecodeLimits) -> Iterator[MaskRow]:
    """Segments images, and yields for each the row that `gwm segment write_objects=true` would write.

    Raises UnitError if an image cannot be read.
    """
    size = max(AT_ONCE, finder.batch_size)
    for some in (tuple(urls[first : first + size]) for first in range(0, len(urls), size)):
        loaded = load_stills(FrameList(kind="files", urls=some), limits, finder.downscaler)
        if error := next(filter(None, loaded.errors), None):
            raise UnitError(error)
        for url, found in zip(some, finder.segment(loaded.pictures, loaded.sizes_px), strict=True):
            yield MaskRow(source=url, **mask_columns(found), **instance_columns(found))
