"""Builds the config and the per-image results that `gwm.load`, `gwm serve` and the MLflow model share."""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any

from gwm.common.console import say_once
from gwm.common.errors import GwmError
from gwm.common.load_config import load_config, python_options
from gwm.config import SegmentConfig
from gwm.formats.masks import instance_columns, mask_columns
from gwm.formats.model import Model
from gwm.formats.objects import ObjectList
from gwm.media.images import Size
from gwm_model.config import MAX_TILES, MIN_CONFIDENCE
from gwm_model.images import Downscaled

if TYPE_CHECKING:
    from gwm_model.inference.predictor import Predictor

AT_ONCE = 8
"""The number of images that are read ahead, unless the batch size is larger."""
Opened = tuple[Downscaled, Size] | str
"""A downscaled image with its original size, or the error message if the image could not be read."""


def single_image_config(options: Mapping[str, Any]) -> SegmentConfig:
    """Returns the config of `gwm segment` with these options, but without paths. Raises GwmError for a wrong one."""
    if options.get("tiles") == "auto":
        raise GwmError(
            f"tiles=auto needs a sample of many images: give a number from 1 to {MAX_TILES}, such as the one that gwm "
            "segment chooses for these images with tiles=auto."
        )
    return load_config(
        SegmentConfig, None, ["images=-", "output=-", "write_objects=true"], python_options(options)
    )


def check_min_confidence(config: SegmentConfig, model: Model) -> None:
    """Tells the user if `min_confidence` cannot apply to the model."""
    if config.min_confidence != MIN_CONFIDENCE and not model.finds_instances:
        say_once("gwm: min_confidence has no effect, because this model has no instance head.")


def columns_of(finder: "Predictor", images: Iterator[Opened], *, objects: bool) -> Iterator[dict[str, Any]]:
    """Segments images, and yields each one's values for the columns of a mask shard. It opens only a few at a time."""
    while some := [*islice(images, max(AT_ONCE, finder.batch_size))]:
        readable = [each for each in some if not isinstance(each, str)]
        predictions = finder.segment([each[0] for each in readable], [each[1] for each in readable])
        found = (mask_columns(each) | (instance_columns(each) if objects else {}) for each in predictions)
        for each in some:
            yield {"error": each} if isinstance(each, str) else next(found)


def described_objects(objects: ObjectList) -> list[dict[str, Any]]:
    """Returns each object's `box` (left, top, width, height), `confidence` (None if it has none) and `mask_rle`.

    The objects of a model with classes also have `class` and `class_id`.
    """
    described = []
    for record in objects:
        values = {
            "box": record.box.as_xywh(),
            "confidence": record.confidence,
            "mask_rle": record.rle.decode(),
        }
        if record.category:
            values |= {"class": record.category.name, "class_id": record.category.id}
        described.append(values)
    return described
