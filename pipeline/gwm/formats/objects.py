"""The separate objects of an image, and their columns in mask shards. No other module knows these columns.

All other code works with an `ObjectList` of `ObjectRecord`s. It gets one from a prediction (`ObjectList.of`), from a
mask row (`MaskRow.objects`) or from the values of a shard (`objects_in`). Reading them decodes no mask.

A new property of objects needs a field in `ObjectRecord`, and a column. That is declared in `OBJECT_SCHEMA` and
`ObjectFields`, written by `ObjectList.columns`, and read by `ObjectFields.objects`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from pycocotools import mask as coco

from gwm.formats.dataset import OWN_PREFIX, Dataset, own_column
from gwm.formats.rle import encode_boxes, encode_mask, tight_box
from gwm_model.detector.objects import Box, Category

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.postprocess import Prediction

ID_COLUMN = "object_ids"
_RLE_COLUMN = "objects_rle"
_CONFIDENCE_COLUMN = "object_confidences"
_BOX_COLUMN = "object_boxes"
_RENAMED_BOX_COLUMN = OWN_PREFIX + _BOX_COLUMN
_CLASS_COLUMN = "object_classes"
_CLASS_ID_COLUMN = "object_class_ids"
_TRACK_CLASS_COLUMN = "object_track_classes"
_APPEARANCE_COLUMN = "object_appearances"

NO_TRACK = 0
"""The ID of each object of a video frame that belongs to no track. Several objects of a frame may have it."""

BOX_TYPE = pa.list_(pa.int32())
OBJECT_SCHEMA = pa.schema(
    {
        ID_COLUMN: pa.list_(pa.int32()),
        _RLE_COLUMN: pa.list_(pa.binary()),
        _CONFIDENCE_COLUMN: pa.list_(pa.float64()),
        _BOX_COLUMN: pa.list_(BOX_TYPE),
        _CLASS_COLUMN: pa.list_(pa.string()),
        _CLASS_ID_COLUMN: pa.list_(pa.int32()),
        _TRACK_CLASS_COLUMN: pa.list_(pa.string()),
        _APPEARANCE_COLUMN: pa.list_(pa.binary()),
    }
)
"""All columns of objects. In a row, each is a list with one value for each object."""
OBJECT_COLUMNS = (ID_COLUMN, _RLE_COLUMN)
"""The columns that every output with objects has."""
CLASS_COLUMNS = (_CLASS_COLUMN, _CLASS_ID_COLUMN, _TRACK_CLASS_COLUMN)
"""The columns that only the output of a model with classes has."""
LATER_OBJECT_COLUMNS = (_CONFIDENCE_COLUMN, _BOX_COLUMN, *CLASS_COLUMNS, _APPEARANCE_COLUMN)
"""The columns that an output with objects may lack. A user's column may then have such a name."""


class ObjectRecord(NamedTuple):
    """One object of an image or frame: a detector's `Instance`, with its mask encoded."""

    rle: bytes
    """Its mask as COCO RLE. The masks of an image's objects are disjoint."""
    size_px: tuple[int, int]
    """The height and width of the image, and so of the mask."""
    extent: Box | None = None
    """The box that was found or stored for it, if any. Read `box` instead."""
    confidence: float | None = None
    """From 0 to 1; only the objects of an instance head have one."""
    id: int | None = None
    """Its number in a still image, or its track ID in a video, from 1; or `NO_TRACK`. None until it is numbered."""
    category: Category | None = None
    """Its class as this image shows it, if the model tells classes apart."""
    track_class: str | None = None
    """The name of the class that its track has in most frames; None without a track or without classes."""
    appearance: bytes | None = None
    """The descriptor of its colours, by which it is tracked; only in videos, and if the model `describes_objects`."""

    @property
    def box(self) -> Box:
        """Its `extent`, which may reach beyond the mask where the object is hidden, or else the mask's tight box."""
        if self.extent is None:
            return tight_box(self.rle, self.size_px)
        return self.extent

    @property
    def area_px(self) -> int:
        """The number of its pixels."""
        return int(coco.area({"size": self.size_px, "counts": self.rle}))


@dataclass(frozen=True, slots=True)
class ObjectList:
    """The objects of one image or frame."""

    records: Sequence[ObjectRecord] = ()
    has_confidences: bool = False
    """Whether they come from an instance head. This is known even if it has found nothing."""
    has_classes: bool = False
    """Whether they come from a model that tells classes apart."""

    def __iter__(self) -> Iterator[ObjectRecord]:
        return iter(self.records)

    def __len__(self) -> int:
        return len(self.records)

    @staticmethod
    def of(prediction: "Prediction", appearances: Sequence[bytes] = ()) -> "ObjectList":
        """Encodes the instance head's objects, or else the mask's components, and numbers them from 1."""
        height_px, width_px = prediction.mask.shape
        size_px = height_px, width_px
        has_confidences = prediction.instances is not None
        instances = prediction.instances_or_components
        rles = encode_boxes([(each.mask, each.left, each.top) for each in instances], size_px)
        records = [
            ObjectRecord(
                rle=rle,
                size_px=size_px,
                extent=Box._make(map(round, instance.box)),
                confidence=instance.confidence if has_confidences else None,
                id=number,
                category=instance.category,
                appearance=appearances[number - 1] if appearances else None,
            )
            for number, (instance, rle) in enumerate(zip(instances, rles, strict=True), 1)
        ]
        return ObjectList(records, has_confidences, has_classes=bool(prediction.classes))

    @staticmethod
    def of_masks(masks: Iterable[npt.NDArray[np.bool_]]) -> "ObjectList":
        """Encodes masks [H, W] as objects without confidences, and numbers them from 1."""
        records = [
            ObjectRecord(rle=encode_mask(mask), size_px=(mask.shape[0], mask.shape[1]), id=number)
            for number, mask in enumerate(masks, 1)
        ]
        return ObjectList(records)

    def shown_classes(self) -> list[str]:
        """Returns the class by which each object is drawn: that of its track, or else its own. Empty without any."""
        return [record.track_class or record.category.name for record in self.records if record.category]

    def columns(self) -> dict[str, Any]:
        """Returns their values by column, which are also keyword arguments of `MaskRow`."""
        confidences = [record.confidence for record in self.records]
        columns: dict[str, Any] = {
            ID_COLUMN: [record.id for record in self.records],
            _RLE_COLUMN: [record.rle for record in self.records],
            _CONFIDENCE_COLUMN: confidences if self.has_confidences else None,
            _BOX_COLUMN: [stored_box(record.box) for record in self.records],
        }
        if self.has_classes:
            categories = [record.category for record in self.records if record.category]
            columns[_CLASS_COLUMN] = [category.name for category in categories]
            columns[_CLASS_ID_COLUMN] = [category.id for category in categories]
            columns[_TRACK_CLASS_COLUMN] = [record.track_class for record in self.records]
        if any(record.appearance for record in self.records):
            columns[_APPEARANCE_COLUMN] = [record.appearance for record in self.records]
        return columns


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectFields:
    """The part of a `MaskRow` that its objects are read from. The fields are named as the columns are."""

    height_px: int | None = None
    """Displayed height, after the rotation that an image's EXIF data or a video asks for."""
    width_px: int | None = None
    object_ids: list[int] | None = None
    """The `id` of each object; None without separate objects, and until a video is tracked."""
    objects_rle: list[bytes] | None = None
    """The `rle` of each object. Small specks of the mask belong to no object."""
    object_confidences: list[float] | None = None
    """The `confidence` of each object; only from an instance head."""
    object_boxes: Sequence[list[int] | None] | None = None
    """The `box` of each object, as `stored_box` gives it."""
    object_classes: list[str] | None = None
    """The name of each object's `category`; only from a model with classes."""
    object_class_ids: list[int] | None = None
    """The number of each object's `category`."""
    object_track_classes: list[str | None] | None = None
    """The `track_class` of each object."""
    object_appearances: list[bytes] | None = None
    """The `appearance` of each object."""

    @property
    def size_px(self) -> tuple[int, int]:
        """The height and width; zeros for an image that could not be read."""
        return self.height_px or 0, self.width_px or 0

    @property
    def num_objects(self) -> int:
        """The number of separate objects."""
        return len(self.objects_rle or ())

    @property
    def has_object_ids(self) -> bool:
        """Whether the row has separate objects that are numbered. Those of a video are not until it is tracked."""
        return self.object_ids is not None

    @property
    def has_confidences(self) -> bool:
        """Whether each object has a confidence. A user's column of that name, with other values, does not count."""
        values: object = self.object_confidences
        if self.objects_rle is None or not isinstance(values, list):
            return False
        return len(values) == self.num_objects and all(isinstance(value, float) for value in values)

    @property
    def objects(self) -> ObjectList:
        """The separate objects; empty if none were told apart. Raises ValueError if the columns differ in length."""
        has_confidences = self.has_confidences
        has_classes = self.object_classes is not None
        if not self.objects_rle:
            return ObjectList((), has_confidences, has_classes)
        size_px = self.size_px
        missing = [None] * self.num_objects
        ids = self.object_ids or missing
        boxes = self.object_boxes or missing
        confidences = self.object_confidences if self.object_confidences and has_confidences else missing
        categories = [*map(Category, self.object_class_ids or (), self.object_classes or ())] or missing
        track_classes = self.object_track_classes or missing
        appearances = self.object_appearances or missing
        values = zip(
            self.objects_rle, boxes, confidences, ids, categories, track_classes, appearances, strict=True
        )
        records = [
            ObjectRecord(
                rle=rle,
                size_px=size_px,
                extent=Box.from_inclusive(*box) if box else None,
                confidence=confidence,
                id=object_id,
                category=category,
                track_class=track_class,
                appearance=appearance,
            )
            for rle, box, confidence, object_id, category, track_class, appearance in values
        ]
        return ObjectList(records, has_confidences, has_classes)

    @property
    def separates_objects(self) -> bool:
        """Whether objects were told apart in this image, even if there are none."""
        return self.objects_rle is not None

    def with_confident_objects(self, min_confidence: float) -> Self:
        """Returns a row that `has_confidences` without its objects of a lower confidence."""
        is_kept = [confidence >= min_confidence for confidence in self.object_confidences or ()]
        columns: dict[str, Any] = {}
        for name in OBJECT_SCHEMA.names:
            if (values := getattr(self, name)) is not None:
                columns[name] = list(compress(values, is_kept))
        return replace(self, **columns)


def stored_box(box: Box) -> list[int] | None:
    """Returns a box as shards hold it: inclusive left, top, right and bottom, or None for that of an empty mask."""
    return box.as_inclusive() if any(box) else None


def object_schema(
    *, objects: bool, confidences: bool, classes: bool = False, appearances: bool = False
) -> list[pa.Field]:
    """Returns the fields of objects in a new mask table. `with_box_column` adds the boxes later."""
    names = [*OBJECT_COLUMNS] if objects else []
    if confidences:
        names.append(_CONFIDENCE_COLUMN)
    if classes:
        names += CLASS_COLUMNS
    if appearances:
        names.append(_APPEARANCE_COLUMN)
    return [OBJECT_SCHEMA.field(name) for name in names]


def single_image_fields(*, classes: bool) -> list[pa.Field]:
    """Returns the fields of objects for images that are segmented outside a job, and so have no tracks."""
    names = [*OBJECT_COLUMNS, _CONFIDENCE_COLUMN, _BOX_COLUMN]
    if classes:
        names += [_CLASS_COLUMN, _CLASS_ID_COLUMN]
    return [OBJECT_SCHEMA.field(name) for name in names]


def columns_to_read(output: Dataset | None) -> list[str]:
    """Returns the names that the objects' columns have in an output's shards, which may lack some of them."""
    names = [*OBJECT_COLUMNS, _CONFIDENCE_COLUMN]
    if output is not None:
        names.append(own_column(output, _BOX_COLUMN))
    if output is not None and output.record.classes:
        names += CLASS_COLUMNS
    return names


def field_name(column: str) -> str:
    """Returns the field of a mask row that holds a column, such as one of `columns_to_read`."""
    return _BOX_COLUMN if column == _RENAMED_BOX_COLUMN else column


def objects_in(values: Mapping[str, Any]) -> ObjectList:
    """Returns the objects in a shard's row that has `height_px`, `width_px` and some of `columns_to_read`."""
    by_field = {field_name(column): value for column, value in values.items()}
    return ObjectFields(**{name: by_field.get(name) for name in ObjectFields.__slots__}).objects


def columns_in(table: pa.Table) -> list[str]:
    """Returns the names of the objects' columns in a shard's table, without a user's columns of the same names."""
    present = table.schema.names
    names = [name for name in columns_to_read(None) if name in present]
    names += [name for name in CLASS_COLUMNS if name in present and pa.types.is_list(table[name].type)]
    names += _appearance_columns(table)
    for name in (_RENAMED_BOX_COLUMN, _BOX_COLUMN):
        if name in present and table[name].type == OBJECT_SCHEMA.field(_BOX_COLUMN).type:
            return [*names, name]
    return names


def _appearance_columns(table: pa.Table) -> list[str]:
    """Returns the name of the column of appearances, unless a shard lacks it or has a user's column of that name."""
    field = OBJECT_SCHEMA.field(_APPEARANCE_COLUMN)
    return [field.name] if field.name in table.schema.names and table[field.name].type == field.type else []


def with_box_column(table: pa.Table, rows: Iterable[ObjectFields], output: Dataset) -> pa.Table:
    """Appends the boxes of the rows' objects to their table, if that has objects."""
    if _RLE_COLUMN not in table.schema.names:
        return table
    boxes = []
    for row in rows:
        if row.separates_objects and row.object_boxes is None:
            boxes.append(row.objects.columns()[_BOX_COLUMN])
        else:
            boxes.append(row.object_boxes)
    column = pa.array(boxes, OBJECT_SCHEMA.field(_BOX_COLUMN).type)
    return table.append_column(own_column(output, _BOX_COLUMN), column)


def with_objects(table: pa.Table, objects: Sequence[ObjectList | None], output: Dataset) -> pa.Table:
    """Replaces the objects in each row of a shard's table; None is for a row without a mask."""
    rows = [{} if found is None else found.columns() for found in objects]
    has_confidences = any(found is not None and found.has_confidences for found in objects)
    for column in [*columns_to_read(output), *_appearance_columns(table)]:
        if column != _CONFIDENCE_COLUMN or has_confidences:
            table = _with_values(table, column, [row.get(field_name(column)) for row in rows])
    return table


def without_ids(values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a frame's column values as they are written before its video is tracked."""
    return {**values, ID_COLUMN: None}


def with_ids_withdrawn(table: pa.Table) -> pa.Table:
    """Returns a shard's table as that of a video that is not tracked."""
    return _with_values(table, ID_COLUMN, [None] * len(table))


def has_all_ids(table: pa.Table) -> bool:
    """Whether the objects of all masks are numbered, in a table with `ID_COLUMN` and `mask_rle`."""
    return bool(table[ID_COLUMN].null_count == table["mask_rle"].null_count)


def _with_values(table: pa.Table, column: str, values: Sequence[Any]) -> pa.Table:
    position = table.schema.get_field_index(column)
    return table.set_column(position, column, pa.array(values, table[column].type))
