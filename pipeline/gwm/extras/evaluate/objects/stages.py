"""The stages that collect each image's true objects and found objects, from existing masks or from a model."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, cast

from gwm.common.errors import UnitError, as_gwm_error
from gwm.config import DecodeLimits, EvaluateConfig
from gwm.engine.job import Job
from gwm.extras.evaluate.objects.scores import ComparedImage, all_missed, compare
from gwm.extras.evaluate.predictions import Place, Predictions, read_predictions, shard_rows
from gwm.extras.evaluate.scoring_stage import PredictAndScore, ScoreSequence
from gwm.extras.export.objects import min_component_area
from gwm.formats.masks import MaskRow, instance_columns, mask_columns
from gwm.formats.model import Model, open_predictor
from gwm.formats.objects import columns_to_read, field_name
from gwm.formats.rle import encode_mask
from gwm.labels.truth.objects import ImageObjects, ObjectTruth
from gwm.masks.load_chunk import load_stills
from gwm.media.frames import FrameList

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.predictor import Predictor

AT_ONCE = 8
"""The number of images whose masks are in memory at once, unless the batch size is larger."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImagesToCompare:
    """A unit of scoring work: consecutive images of the ground truth, with their true objects."""

    images: Sequence[ImageObjects]
    with_masks: bool
    """Whether the true masks are needed too."""
    masks: Sequence[Place | None] = ()
    """The locations of the masks to score, with None for a missing one. It is empty if a model predicts them."""


def units_of(
    truth: ObjectTruth, size: int, *, with_masks: bool, places: Sequence[Place | None] = ()
) -> list[ImagesToCompare]:
    """Divides the ground truth into units of so many images. `places` has the location of each image's given mask."""
    parts = (slice(first, first + size) for first in range(0, len(truth.images), size))
    return [
        ImagesToCompare(images=truth.images[part], masks=places[part], with_masks=with_masks)
        for part in parts
    ]


class CompareGivenObjects(ScoreSequence[ImagesToCompare, list[ComparedImage]]):
    """The stage that reads the objects to score from mask shards, or the masks from PNGs."""

    def __init__(self, job: Job[EvaluateConfig], predictions: Predictions) -> None:
        output = predictions.changes.output if predictions.changes else None
        self._limits = job.config.decode
        self._min_area = min_component_area(output)
        self._url, self._kind = predictions.url, predictions.kind
        self._columns = ["quality", *columns_to_read(output)]

    def score(self, unit: ImagesToCompare) -> list[ComparedImage]:
        """Returns the true and the found objects of each image."""
        rows = self._rows(filter(None, unit.masks))
        with_row = partial(compare, limits=self._limits, with_masks=unit.with_masks, min_area=self._min_area)
        return [
            all_missed(image) if place is None else with_row(image, next(rows))
            for image, place in zip(unit.images, unit.masks, strict=True)
        ]

    def _rows(self, places: Iterable[Place]) -> Iterator[MaskRow]:
        if self._kind == "shards":
            for row in shard_rows(places, self._limits, self._columns):
                yield MaskRow(**{field_name(column): value for column, value in row.items()})
            return
        for mask in read_predictions(self._url, self._kind, places, self._limits):
            height_px, width_px = mask.shape
            yield MaskRow(source="", height_px=height_px, width_px=width_px, mask_rle=encode_mask(mask > 0))


def model_stage(job: Job[EvaluateConfig]) -> PredictAndScore[ImagesToCompare, list[ComparedImage]]:
    """Returns the stage of `gwm evaluate` that scores the job's model against true objects."""
    load = partial(open_predictor, job.config, cast("Model", job.model))
    return PredictAndScore(load, partial(_evaluated, job.config.decode))


def _evaluated(limits: DecodeLimits, finder: "Predictor", unit: ImagesToCompare) -> list[ComparedImage]:
    with as_gwm_error((UnitError, FloatingPointError), "An image of the ground truth cannot be scored"):
        return compare_model(limits, finder, unit)


def compare_model(limits: DecodeLimits, finder: "Predictor", unit: ImagesToCompare) -> list[ComparedImage]:
    """Returns each image's true objects, and a model's of any confidence. UnitError if an image cannot be read."""
    rows = segmented(replace(finder, min_confidence=0.0), [image.path for image in unit.images], limits)
    pairs = zip(unit.images, rows, strict=True)
    return [compare(image, row, limits, with_masks=unit.with_masks) for image, row in pairs]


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
