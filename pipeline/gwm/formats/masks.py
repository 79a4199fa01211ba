"""The schema of mask shards: one row per image or video frame, with masks as COCO RLE at the source's size."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

import cv2
import numpy as np
import numpy.typing as npt
import pyarrow as pa
from pycocotools import mask as coco

from gwm.common.console import REFUSED, with_mark
from gwm.common.errors import GwmError, UnitError, as_gwm_error
from gwm.config import DecodeLimits
from gwm.formats.dataset import Dataset
from gwm.formats.record import MASK_METHOD
from gwm.inputs.columns import KEY, column_of
from gwm.inputs.files import is_nameless, shown
from gwm.inputs.kinds import TIFF_SUFFIXES, VIDEO_SUFFIXES, Member, Source, is_web, member_at, suffix_of
from gwm.inputs.lists import name_today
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
BOX = pa.list_(pa.int32())
LONGEST_RUN_CHARACTERS = 7
LATER_COLUMNS = ("object_score", "object_confidences")
"""In outputs without these columns, a user's column may have their names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MaskRow:
    """The result for one image or frame. If it has an `error`, only `source` and `frame_index` are set besides."""

    source: str
    """Image or video, relative to the input root; stable across runs."""
    frame_index: int | None = None
    """The frame's 0-based index in presentation order; None for a still image."""
    height_px: int | None = None
    """Displayed height, after the rotation that an image's EXIF data or a video asks for."""
    width_px: int | None = None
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
    object_ids: list[int] | None = None
    """Optional IDs of the separate objects, from 1. An object keeps its ID in all frames of a video."""
    objects_rle: list[bytes] | None = None
    """The disjoint RLE masks of `object_ids`. Small specks of the mask belong to no object."""
    object_confidences: list[float] | None = None
    """The confidence of each object, 0 to 1; only from an instance head."""
    object_boxes: Sequence[list[int] | None] | None = None
    """Each object's inclusive left, top, right and bottom, which may reach beyond its mask. Read it by `boxes_of`."""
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


def mask_schema(
    *,
    source: str,
    segments: bool,
    objects: bool = False,
    alpha: bool = False,
    scores: bool = False,
    confidences: bool = False,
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
    if objects:
        fields.append(pa.field("object_ids", pa.list_(pa.int32())))
        fields.append(pa.field("objects_rle", pa.list_(pa.binary())))
    if confidences:
        fields.append(pa.field("object_confidences", pa.list_(pa.float64())))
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
    if not output.record.has_keys:
        return table
    members = (member_at(source.url) if archive else None for source in inputs)
    columns = {
        KEY: pa.array([source.name if source.key is None else source.key for source in inputs], pa.string()),
        "archive": pa.array([archive] * len(inputs), pa.string()),
        "position": pa.array([member and member.position for member in members], pa.int64()),
    }
    rows = [dict(source.columns) for source in inputs]
    for name, type_name in output.record.kept_types:
        if name != KEY:
            is_taken = name in MaskRow.__slots__ and (name not in LATER_COLUMNS or name in table.schema.names)
            own_name = f"input_{name}" if is_taken and name != "object_boxes" else name
            columns[own_name] = column_of((row.get(name) for row in rows), type_name)
    for name, column in columns.items():
        table = table.append_column(name, column)
    return table


def own_column(output: Dataset, name: str) -> str:
    """Returns an output column's name, such as `box`, prefixed with `gwm_` if a user's column already has that name."""
    return f"gwm_{name}" if name in dict(output.record.kept_types) else name


def with_times_and_boxes(
    table: pa.Table, pts_s: Sequence[float], output: Dataset, masks: Sequence[MaskRow] = ()
) -> pa.Table:
    """Adds columns with the frames' timestamps, if any, and the boxes of masks and of the objects in `masks`."""
    if not output.record.has_times:
        return table
    rows = table.select(["mask_rle", "height_px", "width_px"]).to_pylist()
    columns = {
        "pts_s": pa.array(pts_s, pa.float64()) if pts_s else pa.nulls(len(rows), pa.float64()),
        "box": pa.array([row["mask_rle"] and box_of(*row.values()) for row in rows], BOX),
    }
    if "objects_rle" in table.schema.names:
        columns["object_boxes"] = pa.array(map(boxes_of, masks or mask_rows(table)), pa.list_(BOX))
    for name, column in columns.items():
        table = table.append_column(own_column(output, name), column)
    return table


def with_objects(table: pa.Table, objects: Sequence[Mapping[int, bytes] | None], output: Dataset) -> pa.Table:
    """Replaces the objects in a shard's table. `objects` has, for each row, the RLE masks by object ID."""
    sizes_px = zip(table["height_px"].to_pylist(), table["width_px"].to_pylist(), strict=True)
    rles = [None if own is None else [*own.values()] for own in objects]
    columns: dict[str, list[Any]] = {
        "object_ids": [None if own is None else [*own] for own in objects],
        "objects_rle": rles,
    }
    if output.record.has_times:
        boxes = [
            None if own is None else [box_of(rle, *size) for rle in own]
            for own, size in zip(rles, sizes_px, strict=True)
        ]
        columns[own_column(output, "object_boxes")] = boxes
    return with_columns(table, columns)


def with_columns(table: pa.Table, columns: Mapping[str, Sequence[Any]]) -> pa.Table:
    """Replaces the values of some of a table's columns."""
    for name, values in columns.items():
        table = table.set_column(table.schema.get_field_index(name), name, pa.array(values, table[name].type))
    return table


def box_of(rle: bytes, height_px: int, width_px: int) -> list[int] | None:
    """Returns a mask's bounding box as inclusive left, top, right and bottom, or None if the mask is empty."""
    left, top, width, height = map(int, coco.toBbox({"size": [height_px, width_px], "counts": rle}))
    return [left, top, left + width - 1, top + height - 1] if width else None


def boxes_of(row: MaskRow) -> Sequence[list[int] | None] | None:
    """Returns the boxes of a row's objects: the stored ones, or those of their masks where an output has none."""
    if row.objects_rle is None or row.object_boxes is not None:
        return row.object_boxes
    return [box_of(rle, row.height_px or 0, row.width_px or 0) for rle in row.objects_rle]


def mask_rows(table: pa.Table) -> list[MaskRow]:
    """Converts the Arrow table of a mask shard to one `MaskRow` per image or frame."""
    names = {
        name: name for name in table.schema.names if name in MaskRow.__slots__ and name != "object_boxes"
    }
    for name in ("object_boxes", "gwm_object_boxes"):  # the first may be a user's column
        if name in table.schema.names and table[name].type == pa.list_(BOX):
            names["object_boxes"] = name
    return [MaskRow(**row) for row in table.select([*names.values()]).rename_columns([*names]).to_pylist()]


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


def instance_columns(prediction: "Prediction") -> dict[str, Any]:
    """Returns the object columns of an image: the instance head's objects, or else the mask's components."""
    size_px, instances = prediction.mask.shape, prediction.instances
    if instances is None:
        parts = [*_components(prediction.mask, prediction.min_area)]
        boxes = [(left, top, left + mask.shape[1], top + len(mask)) for mask, left, top in parts]
    else:
        parts = [(each.mask, each.left, each.top) for each in instances]
        boxes = [each.box for each in instances]
    return {
        "object_ids": [*range(1, len(parts) + 1)],
        "objects_rle": [encode_box(*part, size_px) for part in parts],
        "object_confidences": None if instances is None else [each.confidence for each in instances],
        "object_boxes": (np.rint(boxes).astype(int).reshape(-1, 4) - [0, 0, 1, 1]).tolist(),
    }


def _components(
    mask: npt.NDArray[np.bool_], min_area: float
) -> Iterator[tuple[npt.NDArray[np.bool_], int, int]]:
    """Yields the components of `separate_objects`, each cropped to its box, with that box's left and top."""
    _, labels, stats, _ = cv2.connectedComponentsWithStats(np.ascontiguousarray(mask).view(np.uint8))
    for label, (left, top, width, height, area) in sorted(
        enumerate(stats.tolist()), key=lambda each: -each[1][4]
    ):
        if label and area >= min_area * mask.size:
            yield labels[top : top + height, left : left + width] == label, left, top


def encode_box(mask: npt.NDArray[np.bool_], left: int, top: int, size_px: Sequence[int]) -> bytes:
    """Like `encode_mask`, for an image of this size that is empty outside the box that `mask` fills."""
    (height, width), start = mask.shape, left * size_px[0] + top
    stride = min(height + 1, size_px[0])  # an empty pixel ends each column, unless runs go on in the next one
    pixels = np.zeros(width * stride + 2, np.bool_)
    pixels[1:-1].reshape(width, stride)[:, :height] = mask.T
    (edges,) = (pixels[1:] != pixels[:-1]).nonzero()
    return encode_edges(start + edges + edges // stride * (size_px[0] - stride), *size_px)


def encode_mask(mask: npt.NDArray[np.bool_]) -> bytes:
    """COCO compressed run lengths of a mask [H, W]."""
    columns = cv2.transpose(np.asarray(mask, np.uint8))  # in a tenth of NumPy's time
    return bytes(coco.encode(columns.T)["counts"])


def decode_mask(rle: bytes, height_px: int, width_px: int) -> npt.NDArray[np.bool_]:
    """Decodes COCO RLE into a mask [H, W]. Raises ValueError if the runs cover more than H x W pixels.

    pycocotools is not used, because it warns on every call with NumPy 2 and takes three times as long in HD.
    """
    runs, num_pixels = run_lengths(rle), height_px * width_px
    if (rest := num_pixels - runs.sum()) < 0 or ((runs < 0) | (runs > num_pixels)).any():
        raise ValueError(f"its RLE does not fit {width_px} x {height_px} pixels")
    values = np.append(np.arange(len(runs)) % 2, 0).astype(np.uint8)
    columns = values.repeat(np.append(runs, rest)).reshape(width_px, height_px)
    return (
        cv2.transpose(columns).view(np.bool_) if columns.size else np.zeros((height_px, width_px), np.bool_)
    )


def run_lengths(rle: bytes | str) -> npt.NDArray[np.int64]:
    """Decodes a COCO RLE string to run lengths. A character has five bits, lowest first, and a continuation bit."""
    codes = np.frombuffer(rle.encode() if isinstance(rle, str) else rle, np.uint8).astype(np.int64) - ord("0")
    ends = np.flatnonzero(codes & 32 == 0)
    lengths = np.diff(ends, prepend=-1)
    if lengths.sum() < len(codes) or lengths.max(initial=0) > LONGEST_RUN_CHARACTERS:
        raise ValueError("its RLE has a number that does not end")
    runs = (codes[ends] & 15) - (codes[ends] & 16)
    for back in range(1, lengths.max(initial=0)):
        runs = np.where(lengths > back, runs * 32 + (codes[ends - back] & 31), runs)
    for first in (1, 2):  # from the fourth on, each is the difference to the last but one
        runs[first::2] = runs[first::2].cumsum()
    return np.asarray(runs)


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
        names = [url.rsplit("/", 1)[-1] for url in self._frame_urls(rows)]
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
            listed = self._listed.get(name) or self._listed.get(name_today(name))
            # A name that has left its list is no path of this machine.
            return listed or (self._prefix + name if self._prefix else with_mark(REFUSED, name))
        url = storage.follow(self._root, name)
        if self._root.rsplit("/", 1)[-1] == name and not storage.exists(url):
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


def encode_edges(edges: npt.NDArray[np.int64], height_px: int, width_px: int) -> bytes:
    """As `encode_mask`, from the pixels at which runs of foreground start and stop, counted down the columns."""
    bounds = np.concatenate([[0], edges, [height_px * width_px]])
    counts = (bounds[1:] - bounds[:-1]).tolist()
    runs = {"size": [height_px, width_px], "counts": counts if counts[-1] else counts[:-1]}
    return bytes(coco.frPyObjects(runs, height_px, width_px)["counts"])
