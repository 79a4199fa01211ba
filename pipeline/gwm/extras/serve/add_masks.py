"""Provides `gwm.AddMasks`, which runs gwm as one step of a Ray Data pipeline. The module does not import Ray."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, TypeVar

import numpy as np
import pyarrow as pa

from gwm.common.console import printable, without_secrets
from gwm.common.errors import GwmError
from gwm.extras.serve.finder import BadImageError, downscaled_of, load
from gwm.extras.serve.single_images import Opened, columns_of
from gwm.formats.masks import mask_schema
from gwm.formats.objects import single_image_fields

Batch = TypeVar("Batch")
"""A pyarrow table, a dict of NumPy arrays, or a pandas DataFrame."""

COLUMNS = [
    field
    for field in mask_schema(source="", segments=False, scores=True)
    if field.name not in ("source", "frame_index")
]


class AddMasks:
    """A class for `Dataset.map_batches` that adds masks to rows of images, and keeps all other columns.

    The new columns are those of a mask shard: `height_px`, `width_px`, `mask_rle`, `area_fraction`, `quality`,
    `object_score` and `error`. An image that cannot be read has only `error`, and does not affect the other images.
    Objects are in `object_ids`, `objects_rle`, `object_confidences` and `object_boxes`. A model with classes adds
    `object_classes` and `object_class_ids`.
    """

    def __init__(
        self,
        model: str | Path | None = None,
        column: str = "image",
        device: Literal["auto", "cpu", "cuda"] = "auto",
        prefix: str = "",
        *,
        write_objects: bool | None = None,
        **options: Any,
    ) -> None:
        """Loads the model, as `gwm.load` does.

        Args:
            model: as in `gwm.load`; None is the built-in general model.
            column: the column of images: file bytes, paths or URLs, RGB pixels, or Hugging Face's `bytes` and `path`.
            device: as in `gwm.load`: `auto` takes a GPU where `map_batches` has `num_gpus`.
            prefix: a prefix for the names of the new columns, for rows that already have columns with those names.
            write_objects: whether to add the columns of objects; by default, if the model has an instance head.
            options: as in `gwm.load`.
        """
        self._find, self._column = load(model, device, **options), column
        self._with_objects = self._find.finds_instances if write_objects is None else write_objects
        of_objects = single_image_fields(classes=bool(self._find.classes))
        fields = [*COLUMNS, *of_objects] if self._with_objects else COLUMNS
        self._fields = {field.name: field.with_name(prefix + field.name) for field in fields}

    def __call__(self, batch: Batch) -> Batch:
        """Returns the batch with the mask columns added.

        Raises GwmError if the batch lacks the column of images, or already has one of the new columns.
        """
        given: Any = batch
        is_arrow = isinstance(given, pa.Table)
        self._check(given.column_names if is_arrow else [*given])
        images = _values(given[self._column]) if is_arrow else [*given[self._column]]
        opened = map(self._opened, images)
        rows = [*columns_of(self._find.object_finder, opened, objects=self._with_objects)]
        result = given if is_arrow else given.copy()
        for name, field in self._fields.items():
            values = [row.get(name) for row in rows]
            if is_arrow:
                result = result.append_column(field, pa.array(values, field.type))
            else:
                result[field.name] = np.fromiter(values, object, len(values))  # lists stay lists
        added: Batch = result
        return added

    def _check(self, names: Sequence[str]) -> None:
        if self._column not in names:
            raise GwmError(
                f"There is no column {self._column}: give AddMasks one of {', '.join(names)} as column=."
            )
        if taken := [field.name for field in self._fields.values() if field.name in names]:
            raise GwmError(f"There is a column {taken[0]} already: give AddMasks a prefix=, as 'mask_'.")

    def _opened(self, image: Any) -> Opened:
        if isinstance(image, Mapping):
            image = image.get("bytes") or image.get("path")
        try:
            return downscaled_of(image, self._find.limits, self._find.object_finder.downscaler)
        except (BadImageError, TypeError) as error:
            return printable(without_secrets(str(error)))


def _values(column: pa.ChunkedArray) -> list[Any]:
    """Returns an Arrow column's values as Python objects. Tensors become NumPy arrays instead of flat lists."""
    if isinstance(column.type, pa.FixedShapeTensorType):
        return [each.to_numpy() if each.is_valid else None for each in column]
    return [*column.to_pylist()]
