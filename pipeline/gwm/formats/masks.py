"""The schema of mask shards: one row per image or video frame, with masks as COCO RLE at the source's size."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from gwm.common.console import REFUSED, with_mark
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits
from gwm.formats.dataset import Dataset, own_column
from gwm.formats.objects import (
    BOX_TYPE,
    LATER_OBJECT_COLUMNS,
    OBJECT_SCHEMA,
    ObjectFields,
    ObjectList,
    columns_in,
    field_name,
    object_schema,
    stored_box,
    with_box_column,
)
from gwm.formats.record import MASK_METHOD
from gwm.formats.rle import encode_mask, tight_box
from gwm.inputs.columns import KEY, column_of
from gwm.inputs.file_kinds import is_nameless
from gwm.inputs.files import shown
from gwm.inputs.kinds import TIFF_SUFFIXES, VIDEO_SUFFIXES, Member, Source, is_web, member_at, suffix_of
from gwm.inputs.legacy_names import escaped, input_url
from gwm.inputs.lists import name_today
from gwm.inputs.repeats import file_behind, without_row
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.search import input_root
from gwm.inputs.sources import find_images, frame_urls
from gwm.inputs.tables import LIST_SUFFIXES
from gwm.io import storage
from gwm.media.frames import FrameList, channels_last
from gwm.media.images import read_jpeg
from gwm_model.images import encode_image

if TYPE_CHECKING:  # it imports torch
    from gwm_model.inference.postprocess import Prediction

MASK_SCHEMA_VERSION = 2
NUM_ERRORS = b"num_errors"
"""The schema metadata key for the number of a shard's rows that have no mask."""
LATER_COLUMNS = ("object_score", *LATER_OBJECT_COLUMNS)
"""In outputs without these columns, a user's column may have their names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MaskRow(ObjectFields):
    """The result for one image or frame. If it has an `error`, only `source` and `frame_index` are set besides.

    It inherits its size and its separate `objects`.
    """

    source: str
    """Image or video, relative to the input root; stable across runs."""
    frame_index: int | None = None
    """The frame's 0-based index in presentation order; None for a still image."""
    mask_rle: bytes | None = None
    """The object: COCO compressed run lengths of height_px x width_px pixels."""
    area_fraction: float | None = None
    """Share of the pixels that belong to the object."""
    quality: float | None = None
    """The mask's confidence (sharpness) from 0 to 1; 0 if it is empty, and None in shards of schema version 1."""
    object_score: float | None = None
    """How strongly the image resembles the trained objects, 0 to 1; None if the model or output has no scores."""
    segments_rle: list[bytes] | None = None
    """Optional RLE masks of the K regions, with each pixel assigned to its most probable region."""
    alpha_png: bytes | None = None
    """An optional alpha matte with soft edges, as a greyscale PNG of at most 854 px per side."""
    error: str | None = None
    """Why this image has no mask."""
    key: str | None = None
    """The input's key in its archive or list, or else `source`; None in outputs created without this column."""
    archive: str | None = None
    """The tar, zip or Parquet file that contains the input, named in the same way as `source`."""
    position: int | None = None
    """The input's position in its archive, as in `Member.position`."""


ROW_FIELDS = tuple(MaskRow.__dataclass_fields__)


def mask_schema(
    *,
    source: str,
    segments: bool,
    objects: bool = False,
    alpha: bool = False,
    scores: bool = False,
    confidences: bool = False,
    classes: bool = False,
    appearances: bool = False,
) -> pa.Schema:
    """Returns the Arrow schema of a Parquet file of masks, with the input's name (`source`) in its metadata."""
    fields = [
        pa.field("source", pa.string(), nullable=False),
        pa.field("frame_index", pa.int32()),
        pa.field("height_px", pa.int32()),
        pa.field("width_px", pa.int32()),
        pa.field("mask_rle", pa.binary()),
        pa.field("area_fraction", pa.float64()),
        pa.field("quality", pa.float64()),
    ]
    if scores:
        fields.append(pa.field("object_score", pa.float64()))
    if segments:
        fields.append(pa.field("segments_rle", pa.list_(pa.binary())))
    fields += object_schema(
        objects=objects, confidences=confidences, classes=classes, appearances=appearances
    )
    if alpha:
        fields.append(pa.field("alpha_png", pa.binary()))
    fields.append(pa.field("error", pa.string()))
    versions = {b"schema_version": MASK_SCHEMA_VERSION, b"method": MASK_METHOD}
    metadata = {b"source": source.encode()} | {key: str(each).encode() for key, each in versions.items()}
    return pa.schema(fields, metadata=metadata)


def mask_table(rows: Sequence[MaskRow], *, source: str, segments: bool, **columns: bool) -> pa.Table:
    """Converts per-image mask results to an Arrow table, in the order given; `columns` is as in `mask_schema`."""
    schema = mask_schema(source=source, segments=segments, **columns)
    num_errors = sum(row.error is not None for row in rows)
    schema = schema.with_metadata({**schema.metadata, NUM_ERRORS: str(num_errors).encode()})
    values = {name: [getattr(row, name) for row in rows] for name in schema.names}
    return pa.table(values, schema=schema)


def with_input_columns(
    table: pa.Table, inputs: Sequence[Source], archive: str | None, output: Dataset
) -> pa.Table:
    """Adds each row's input key, archive position and `keep_columns` to a mask table, for joins with user data."""
    members = (member_at(source.url) if archive else None for source in inputs)
    columns = {
        KEY: pa.array([source.name if source.key is None else source.key for source in inputs], pa.string()),
        "archive": pa.array([archive] * len(inputs), pa.string()),
        "position": pa.array([member and member.position for member in members], pa.int64()),
    }
    rows = [dict(source.columns) for source in inputs]
    for name, type_name in output.record.kept_types:
        if name != KEY:
            is_taken = name in ROW_FIELDS and (name not in LATER_COLUMNS or name in table.schema.names)
            own_name = f"input_{name}" if is_taken else name
            columns[own_name] = column_of((row.get(name) for row in rows), type_name)
    for name, column in columns.items():
        table = table.append_column(name, column)
    return table


def with_times_and_boxes(
    table: pa.Table, pts_s: Sequence[float], output: Dataset, masks: Sequence[MaskRow] = ()
) -> pa.Table:
    """Adds columns with the frames' timestamps, if any, and the boxes of masks and of the objects in `masks`."""
    times = pa.array(pts_s, pa.float64()) if pts_s else pa.nulls(len(table), pa.float64())
    rows = masks or mask_rows(table)
    boxes = [stored_box(tight_box(row.mask_rle, row.size_px)) if row.mask_rle else None for row in rows]
    table = table.append_column(own_column(output, "pts_s"), times)
    table = table.append_column(own_column(output, "box"), pa.array(boxes, BOX_TYPE))
    return with_box_column(table, rows, output)


def mask_rows(table: pa.Table) -> list[MaskRow]:
    """Converts the Arrow table of a mask shard to one `MaskRow` per image or frame."""
    columns = [name for name in table.schema.names if name in ROW_FIELDS and name not in OBJECT_SCHEMA.names]
    columns += columns_in(table)
    renamed = table.select(columns).rename_columns([field_name(column) for column in columns])
    return [MaskRow(**row) for row in renamed.to_pylist()]


def mask_columns(prediction: "Prediction") -> dict[str, Any]:
    """Returns a predicted mask's column values: height, width, RLE, area fraction, `quality` and `object_score`."""
    mask = prediction.mask
    return {
        "height_px": mask.shape[0],
        "width_px": mask.shape[1],
        "mask_rle": encode_mask(mask),
        "area_fraction": np.count_nonzero(mask) / mask.size,
        "quality": prediction.quality,
        "object_score": prediction.object_score,
    }


def instance_columns(prediction: "Prediction", appearances: Sequence[bytes] = ()) -> dict[str, Any]:
    """Returns the object columns of an image: the instance head's objects, or else the mask's components."""
    return ObjectList.of(prediction, appearances).columns()


def readable_mask(owner: str) -> AbstractContextManager[None]:
    """Returns a context that turns errors from reading a damaged mask into a GwmError that names `owner`."""
    kinds = UnitError, ArithmeticError, TypeError, ValueError
    return as_gwm_error(kinds, f"{owner} has a mask that cannot be read")


FRAMES_AT_ONCE = 16
"""The number of decoded video frames that are held in memory at a time."""


class Inputs:
    """Locates and reads the original images and videos of mask rows."""

    def __init__(
        self,
        spec: str,
        limits: DecodeLimits,
        root: str | None = None,
        sources: Iterable[Source] | None = None,
    ) -> None:
        """`spec` is the `images=` path. `sources` are its input files, or the needed ones, if already listed."""
        self._spec, self._limits = spec, limits
        self._root = input_root(spec) if root is None else root
        self._prefix, self._listed = _listed(spec, root, sources, limits)

    def file_names(self, rows: Sequence[MaskRow]) -> list[str]:
        """Returns relative image paths for one image's or video's mask rows. Video file frames are named by index."""
        source = rows[0].source
        if rows[0].frame_index is None:
            return [source]
        if self._is_video_file(rows[0]):
            return [frame_path(row) for row in rows]
        names = [escaped(url.rsplit("/", 1)[-1]) for url in self._frame_urls(rows)]
        return [f"{source}/{name}" for name in names]

    def jpegs(self, rows: Sequence[MaskRow]) -> Iterator[bytes]:
        """Yields upright JPEGs for mask rows of one input. Raises GwmError if an image is missing or resized."""
        read = self._video_frames if self._is_video_file(rows[0]) else self._images
        with as_gwm_error(UnitError, f"images={self._spec}"):
            yield from read(rows)

    def video(self, row: MaskRow) -> Source:
        """Returns the input video that a frame's mask row comes from: a file, or a folder of frames."""
        is_file = self._is_video_file(row)
        return Source(url=self._url(row), name=row.source, kind="video" if is_file else "frames")

    def frame_list(self, rows: Sequence[MaskRow]) -> FrameList:
        """Returns a `FrameList` that reads the original images for mask rows of one image or video."""
        if self._is_video_file(rows[0]):
            numbers = tuple(row.frame_index or 0 for row in rows)
            return FrameList(kind="video", urls=(self._url(rows[0]),), numbers=numbers)
        is_image = rows[0].frame_index is None
        urls = [self._url(rows[0])] if is_image else self._frame_urls(rows)
        return FrameList(kind="files", urls=tuple(urls))

    def _images(self, rows: Sequence[MaskRow]) -> Iterator[bytes]:
        for url, row in zip(self.frame_list(rows).urls, rows, strict=True):
            jpeg, size = sandboxed(self._limits, read_jpeg, url)
            if size != (row.height_px, row.width_px):
                raise UnitError(f"{shown(url)} is not the size of its mask")
            yield jpeg

    def _video_frames(self, rows: Sequence[MaskRow]) -> Iterator[bytes]:
        remaining = iter(rows)
        while some := list(islice(remaining, FRAMES_AT_ONCE)):
            size = some[0].height_px or 0, some[0].width_px or 0
            for frame in self.frame_list(some).read(*size, self._limits):
                yield encode_image(channels_last(frame))

    def _frame_urls(self, rows: Sequence[MaskRow]) -> list[str]:
        source = rows[0].source
        urls = frame_urls(Source(url=self._url(rows[0]), name=source, kind="frames"))
        positions = [row.frame_index or 0 for row in rows]
        if max(positions) >= len(urls):
            raise GwmError(f"images={self._spec}: {source} has {len(urls)} frames and more masks.")
        return [urls[position] for position in positions]

    def _is_video_file(self, row: MaskRow) -> bool:
        """Whether a mask row comes from a video file, rather than from a folder of frames or an image."""
        if row.frame_index is None:
            return False
        suffix = PurePosixPath(row.source).suffix.lower()
        if suffix in VIDEO_SUFFIXES or is_web(self._url(row)):
            return True
        url = self._url(row)
        may_be_file = suffix in TIFF_SUFFIXES or is_nameless(row.source)
        return may_be_file and (member_at(url) is not None or not storage.is_folder(url))

    def _url(self, row: MaskRow) -> str:
        if row.archive is None:
            return self._place(row.source)
        return Member(self._place(row.archive), row.position or 0, row.source[len(row.archive) + 1 :]).url

    def _place(self, name: str) -> str:
        """Returns the URL of a named input. A folder of frames that is itself the input root has the root's name."""
        if self._prefix is not None:
            listed = (
                self._listed.get(name)
                or self._listed.get(name_today(name))
                or self._listed.get(without_row(name))
            )
            # A name that has left its list is no path of this machine.
            return listed or (file_behind(self._prefix + name) if self._prefix else with_mark(REFUSED, name))
        url = input_url(self._root, name)
        if escaped(self._root.rsplit("/", 1)[-1]) == name and not storage.exists(url):
            return self._root
        return url


def _listed(
    spec: str, root: str | None, sources: Iterable[Source] | None, limits: DecodeLimits
) -> tuple[str | None, dict[str, str]]:
    """Returns the URL prefix of the inputs in list files (None without lists), and by name the URLs that lack it."""
    is_named = suffix_of(spec) in LIST_SUFFIXES
    if sources is None:
        may_be = is_named or storage.is_folder(spec)
        sources = find_images(spec, root, frames=False, archives=True, limits=limits) if may_be else ()
    prefix, others = None, {}
    with nullcontext() if is_named else suppress(GwmError):  # a folder may be empty by now
        for source in sources:
            if prefix is None and source.size_bytes is not None:
                break
            if prefix is None:
                prefix = source.url.removesuffix(source.name) if source.url.endswith(source.name) else ""
            if source.url != f"{prefix}{source.name}":
                others[source.name] = source.url
            if source.span_s is not None:  # an earlier version has read the whole video
                others[source.name.rpartition("/")[0]] = source.url
    return prefix, others


def frame_path(row: MaskRow) -> str:
    """Returns an image's own path, or `VIDEO/00042.jpg` for a video frame."""
    return row.source if row.frame_index is None else f"{row.source}/{row.frame_index:05d}.jpg"
