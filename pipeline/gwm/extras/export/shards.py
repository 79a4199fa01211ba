"""Reads the shards of a dataset for all export formats, and leaves out the rows that are not to be exported.

A shard is a Parquet file with a row for each image or frame, and is identified by the ID of its unit of work. A row's
`source` names its image or video. Functions that return a `Counter` return counts for the export's summary. Files that
may be damaged are decoded in the sandbox, which is a child process with limits on time and memory.
"""

from collections import Counter, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import cached_property
from itertools import groupby, islice
from pathlib import PurePosixPath
from typing import TypeVar

import joblib

from gwm.common.console import Progress, printable, say_once
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits, ExportConfig
from gwm.extras.export.choice import Choice
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import unit_of
from gwm.formats.masks import ROW_FIELDS, MaskRow, frame_path, readable_mask
from gwm.formats.migrate import doubtful_videos, with_untracked_objects
from gwm.formats.names import safe_key
from gwm.formats.objects import ID_COLUMN, LATER_OBJECT_COLUMNS, OBJECT_SCHEMA, columns_to_read, field_name
from gwm.formats.originals import Inputs
from gwm.formats.rle import decode_mask
from gwm.inputs.kinds import VIDEO_SUFFIXES, suffix_of
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.tables import read_columns
from gwm.media.images import Mask
from gwm.media.video import probe
from gwm.resume.input_changes import Change, InputChanges
from gwm.resume.moves import with_inputs_nearby
from gwm_model.detector.objects import Category

T = TypeVar("T")

WRITERS = 4
"""The fewest shards that are processed at a time, so that one is decoded while another waits for storage."""
MAX_WRITERS = 16
"""The most shards that are processed at a time. Between these limits, there is one for each core."""
LEFT_OUT = ("segments_rle", "alpha_png", *OBJECT_SCHEMA.names)
"""The large columns, which are read only for formats that ask for them."""
COLUMNS = tuple(name for name in ROW_FIELDS if name not in LEFT_OUT)
"""The columns that are read for every format."""
OPTIONAL_FIELDS = ("quality", "object_score", "key", "archive", "position", *LATER_OBJECT_COLUMNS)
"""The fields of mask rows whose columns a shard may lack."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckedExport(ExportConfig):
    """The config of an export, together with the changes of the inputs since its masks or flow were made."""

    changes: InputChanges
    left_out: tuple[Change, ...]
    """Inputs with these changes are not exported."""
    choice: Choice | None = None
    """The inputs to export, if the user has listed only some."""

    @staticmethod
    def of(
        config: ExportConfig,
        changes: InputChanges,
        left_out: tuple[Change, ...],
        choice: Choice | None = None,
    ) -> "CheckedExport":
        """Returns a copy of a config that also has these fields."""
        options = {option.name: getattr(config, option.name) for option in fields(ExportConfig)}
        return CheckedExport(**options, changes=changes, left_out=left_out, choice=choice)


def why_left_out(config: ExportConfig, unit: str, source: str) -> Change | None:
    """Returns the reason for which an image or video of a shard is not exported, or None if it is exported."""
    if not isinstance(config, CheckedExport):
        return None
    if config.choice and unit not in config.choice.units:
        return "unchosen"
    change = config.changes.of(unit, source)
    return change if change in config.left_out else None


def count_left_out(reasons: Iterable[Change | None]) -> Counter[str]:
    """Counts the `outdated` images and the `errors`, given the result of `why_left_out` for each image.

    Only replaced and deleted inputs are errors. The other outdated images have a second mask, which is exported.
    """
    by_reason = Counter(reason for reason in reasons if reason not in (None, "unchosen"))
    counts = Counter(outdated=by_reason.total(), errors=by_reason["replaced"] + by_reason["deleted"])
    return +counts  # without zeros


def mask_dataset(config: ExportConfig) -> Dataset:
    """Returns the dataset of masks to export. Raises GwmError if `masks=` names none."""
    if isinstance(config, CheckedExport):
        return config.changes.output
    return with_inputs_nearby(Dataset.read(str(config.masks), kind="masks"))


def single_class_name(config: ExportConfig) -> str:
    """Returns the label for the objects of a model without classes: the class name of its examples, or "object"."""
    return mask_dataset(config).record.class_name or "object"


def export_classes(config: ExportConfig, single_class_id: int = 1) -> Sequence[Category]:
    """Returns the classes that the model tells apart, or else its single class.

    That keeps its number if it was chosen among several, and else has the one that the format asks for.
    """
    record = mask_dataset(config).record
    class_id = int(record.text("class_id") or single_class_id)
    return record.classes or [Category(class_id, single_class_name(config))]


def original_inputs(config: ExportConfig) -> Inputs:
    """Returns a reader of the images and videos of which the masks were made."""
    root = mask_dataset(config).root_for(str(config.images))
    return Inputs(str(config.images), config.decode, root)


def each_shard(dataset: Dataset, write: Callable[[str], Counter[str]]) -> Counter[str]:
    """Calls `write` with the URL of each shard, in several threads, and returns the sums of the counts it returns."""
    totals: Counter[str] = Counter()
    for _ in map_shards(list(dataset.shards()), lambda shard: (None, write(shard)), totals):
        pass
    return totals


def map_shards(
    shards: Sequence[str], process: Callable[[str], tuple[T, Counter[str]]], totals: Counter[str]
) -> Generator[T]:
    """Yields the result of `process` for each shard's URL, in order, while threads process the next few shards.

    `process` returns a result and counts. The counts are added to `totals`, and shown with the progress.
    """
    num_threads = min(MAX_WRITERS, max(WRITERS, joblib.cpu_count()))
    with (
        Progress("export", unit="shards", total=len(shards)) as progress,
        ThreadPoolExecutor(num_threads) as threads,
    ):
        unstarted = (threads.submit(process, shard) for shard in shards)
        running = deque(islice(unstarted, num_threads))
        while running:
            result, counts = running.popleft().result()
            running.extend(islice(unstarted, 1))
            totals.update(+counts)  # without zeros
            progress.advance(**totals)
            yield result


def each_shard_with_images(
    config: ExportConfig, inputs: Inputs, write: Callable[[str], Counter[str]]
) -> Counter[str]:
    """Calls `write` as `each_shard` does, for a format that pairs the masks with their original images.

    It skips the videos whose frames an earlier version numbered wrongly, since their masks would be paired with other
    frames. The rows of these videos count as errors.
    """
    misnumbered = misnumbered_shards(config, inputs)

    def write_unless_misnumbered(shard: str) -> Counter[str]:
        return Counter(errors=misnumbered[shard]) if shard in misnumbered else write(shard)

    return each_shard(mask_dataset(config), write_unless_misnumbered)


def misnumbered_shards(config: ExportConfig, inputs: Inputs) -> dict[str, int]:
    """Finds the videos whose frames an earlier version numbered wrongly, and names them to the user.

    Returns the number of rows in each of their shards, by its URL.
    """
    dataset = mask_dataset(config)
    if not dataset.record.is_closed:
        return {}
    entries = dataset.entries()
    doubtful = doubtful_videos(dataset.url, entries)
    is_misnumbered: dict[str, bool] = {}
    num_rows_by_shard = {}
    for entry in entries:
        shard = dataset.shard_url(entry.unit)
        if entry.source not in is_misnumbered:
            is_misnumbered[entry.source] = entry.source in doubtful.stacks or (
                entry.source in doubtful.numbered and _has_new_frame_numbers(shard, config, inputs)
            )
        if entry.is_video and is_misnumbered[entry.source]:
            num_rows_by_shard[shard] = entry.num_rows
    for name in filter(is_misnumbered.get, is_misnumbered):
        verb = "may have read" if name in doubtful.stacks else "read"
        say_once(
            f"gwm: {printable(name)} is left out, because an earlier version {verb} its frames wrongly: segment "
            "it into a new output."
        )
    return num_rows_by_shard


def _has_new_frame_numbers(shard: str, config: ExportConfig, inputs: Inputs) -> bool:
    """Probes a shard's video, and returns whether gwm now numbers its frames differently than earlier versions did."""
    rows, _ = rows_to_export(shard, replace(config, min_quality=0, min_object_score=None))
    with suppress(UnitError):  # an unreadable video is reported when its frames are read
        return bool(rows) and sandboxed(config.decode, probe, inputs.video(rows[0])).is_revised
    return False


def each_image(
    config: ExportConfig, write: Callable[[MaskRow, str, bytes], None], extra_columns: Sequence[str] = ()
) -> Counter[str]:
    """Calls `write` with the mask row, the file name and the JPEG of each image or frame to export; returns the counts.

    It is called from several threads. The rows have the `extra_columns`, besides the usual `COLUMNS`.
    """
    inputs = original_inputs(config)
    names_of = FileNames(config, mask_dataset(config))

    def write_shard(shard: str) -> Counter[str]:
        rows, counts = rows_to_export(shard, config, extra_columns)
        for row, name, jpeg in zip(rows, names_of(rows), read_jpegs(inputs, rows), strict=True):
            write(row, name, jpeg)
        return counts

    return each_shard_with_images(config, inputs, write_shard)


def read_jpegs(inputs: Inputs, rows: Sequence[MaskRow]) -> Iterator[bytes]:
    """Yields the original image or frame of each mask row, as an upright JPEG."""
    for source_rows in by_source(rows):
        yield from inputs.jpegs(source_rows)


class FileNames:
    """Names images as the input did: the frames of a folder by their files, and those of a video by their numbers."""

    def __init__(self, config: ExportConfig, dataset: Dataset) -> None:
        self._config = config
        self._dataset = dataset

    def __call__(self, rows: Sequence[MaskRow]) -> list[str]:
        """Returns the path of each row's image or frame, relative to the input folder."""
        return [name for source_rows in by_source(rows) for name in self._names_in_one_source(source_rows)]

    def _names_in_one_source(self, rows: Sequence[MaskRow]) -> list[str]:
        """Returns the paths for the rows of one image or video.

        If a folder of frames is gone, its frames are numbered too. That is an error only if `images=` names its place.
        """
        is_folder_of_frames = (
            rows[0].frame_index is not None and suffix_of(rows[0].source) not in VIDEO_SUFFIXES
        )
        if is_folder_of_frames:
            try:
                return self._inputs.file_names(rows)
            except (GwmError, UnitError):
                if self._config.images is not None:
                    raise
                say_once(
                    "gwm: some folders of frames have moved, so the export numbers their frames instead of naming "
                    "them: give their new path with images=."
                )
        return [frame_path(row) for row in rows]

    @cached_property
    def _inputs(self) -> Inputs:
        """Opens the inputs at `images=`, or else where the dataset read them."""
        if self._config.images is not None:
            return Inputs(self._config.images, self._config.decode)
        return Inputs(self._dataset.root or self._dataset.record.inputs, self._config.decode, sources=())


def safe_stem(name: str) -> str:
    """Returns a file's name without its folder and suffix, made safe for file systems."""
    return safe_key(PurePosixPath(name).stem)


def rows_to_export(
    shard: str, config: ExportConfig, more: Sequence[str] = ()
) -> tuple[list[MaskRow], Counter[str]]:
    """Reads the rows of a shard that are chosen, are up to date, have a mask and pass the config's thresholds.

    Objects below `min_confidence` are removed from their rows. If `more` asks for objects, a video that is not tracked
    yet raises NoTracksError.

    Args:
        shard: the shard's URL.
        config: the export's options.
        more: the columns to read besides `COLUMNS`, such as those of separate objects.

    Returns:
        The rows, and counts: the `images` that are kept, and for each reason those that are left out.
    """
    if not is_chosen(shard, config):
        return [], Counter()
    with_objects = ID_COLUMN in more
    if with_objects:
        more = [*more, *columns_to_read(mask_dataset(config))]
    rows = _read_rows(shard, [*COLUMNS, *more], config.decode)
    return filter_rows(rows, shard, config, needs_tracks=with_objects)


def is_chosen(shard: str, config: ExportConfig) -> bool:
    """Returns whether a shard has any of the inputs that the user has listed. Without a list, all shards do."""
    return why_left_out(config, unit_of(shard), "") != "unchosen"


def filter_rows(
    rows: Sequence[MaskRow], shard: str, config: ExportConfig, *, needs_tracks: bool = False
) -> tuple[list[MaskRow], Counter[str]]:
    """Returns what `rows_to_export` does, from the rows of a chosen shard."""
    if isinstance(config, CheckedExport) and config.choice:
        names = FileNames(config, mask_dataset(config))(rows)
        rows = [row for row, name in zip(rows, names, strict=True) if config.choice.includes(name)]
    unit = unit_of(shard)
    reasons = [why_left_out(config, unit, row.source) for row in rows]
    current = [row for row, reason in zip(rows, reasons, strict=True) if not reason]
    with_masks = [row for row in current if row.mask_rle is not None]
    if needs_tracks and (untracked := [row for row in with_masks if not row.has_object_ids]):
        raise no_tracks_error(untracked[0].source, config)
    kept, below_thresholds = _apply_thresholds(with_masks, config)
    counts = Counter(images=len(kept), errors=len(current) - len(with_masks), **below_thresholds)
    counts.update(count_left_out(reasons))
    return kept, counts


def _read_rows(shard: str, column_names: Sequence[str], limits: DecodeLimits) -> list[MaskRow]:
    """Reads these columns of a shard in the sandbox, and returns them as rows."""
    optional = [name for name in column_names if field_name(name) in OPTIONAL_FIELDS]
    distinct_names = list(dict.fromkeys(column_names))
    columns = read_columns(shard, distinct_names, limits, optional=optional, convert=with_untracked_objects)
    field_names = [field_name(name) for name in columns]
    values_by_row = zip(*columns.values(), strict=True)
    return [MaskRow(**dict(zip(field_names, values, strict=True))) for values in values_by_row]


def _apply_thresholds(rows: Sequence[MaskRow], config: ExportConfig) -> tuple[list[MaskRow], dict[str, int]]:
    """Drops the rows below `min_quality` or `min_object_score`, and the objects below `min_confidence`.

    Returns the remaining rows, and how many rows or objects each threshold has dropped.
    """
    of_good_quality = [row for row in rows if has_min_quality(row.quality, config)]
    kept = [row for row in of_good_quality if has_min_object_score(row.object_score, config)]
    dropped = {"low_quality": len(rows) - len(of_good_quality)}
    if config.min_object_score:
        dropped["low_object_score"] = len(of_good_quality) - len(kept)
    if config.min_confidence is not None:
        num_objects = sum(row.num_objects for row in kept)
        kept = [_with_confident_objects(row, config.min_confidence, config) for row in kept]
        dropped["low_confidence"] = num_objects - sum(row.num_objects for row in kept)
    return kept, dropped


def _with_confident_objects(row: MaskRow, min_confidence: float, config: ExportConfig) -> MaskRow:
    """Returns a row without its objects of a lower confidence.

    A video frame without confidences stays as it is. A still image without them raises GwmError.
    """
    if row.has_confidences:
        return row.with_confident_objects(min_confidence)
    if row.frame_index is None:
        raise GwmError(
            f"min_confidence needs objects with confidences, and {config.masks} has none: run gwm segment into a new "
            "output with write_objects=true and a default model that gwm train has trained, or leave the option out."
        )
    return row


def has_min_quality(quality: float | None, config: ExportConfig) -> bool:
    """Returns whether a mask reaches `min_quality`. Raises GwmError if that is set, and the mask has no quality."""
    if config.min_quality and quality is None:
        raise GwmError(
            f"min_quality={config.min_quality:g} needs the column quality, which the earlier version of gwm that made "
            f"{config.masks} did not write: segment into a new output, or leave the option out."
        )
    return (quality or 0.0) >= config.min_quality


def has_min_object_score(object_score: object, config: ExportConfig) -> bool:
    """Returns whether an image reaches `min_object_score`. Raises GwmError if that is set, and it has no score."""
    if not config.min_object_score:
        return True
    if not isinstance(object_score, float):
        raise GwmError(
            f"min_object_score needs masks with an object_score, and some in {config.masks} have none: run gwm segment "
            "into a new output with a default model that gwm train has trained, and for videos with fast_path=false."
        )
    return object_score >= config.min_object_score


def first_failure(config: ExportConfig) -> dict[str, str] | None:
    """Returns the `source` and the `reason` of the first image to export that has no mask, if there is one."""
    dataset = mask_dataset(config)
    for entry in dataset.table():
        if entry.num_errors:
            columns = read_columns(dataset.shard_url(entry.unit), ["source", "error"], config.decode)
            for source, error in zip(columns["source"], columns["error"], strict=True):
                if error and not why_left_out(config, entry.unit, source):
                    return {"source": source, "reason": error}
    return None


class NoTracksError(GwmError):
    """A video has its masks, but is not tracked yet."""


def no_tracks_error(video: str, config: ExportConfig) -> GwmError:
    """Returns the error for a video that has its masks, but whose objects have no track IDs yet."""
    return NoTracksError(
        f"{video} has no tracks yet: rerun the gwm segment command that made {config.masks}."
    )


def by_source(rows: Sequence[MaskRow]) -> list[list[MaskRow]]:
    """Splits rows into groups of consecutive ones that belong to the same image or video."""
    return [list(group) for _, group in groupby(rows, key=lambda row: row.source)]


def mask_of(row: MaskRow, limits: DecodeLimits) -> Mask:
    """Decodes a row's mask [H, W] in the sandbox. Raises GwmError if its bytes are no mask of the row's size."""
    with readable_mask(row.source):
        return sandboxed(limits, decode_mask, row.mask_rle, row.height_px, row.width_px)  # type: ignore[arg-type]


def folder_of(source: str, name: str, sources: dict[str, str]) -> str:
    """Reserves a folder of the export for a video, and returns its name, made safe for file systems.

    Args:
        source: the video.
        name: the name that its folder should have.
        sources: the video of each folder that is reserved so far. This one is added.

    Raises:
        GwmError: if another video has that folder.
    """
    folder = safe_key(name, is_folder=True)
    owner = sources.setdefault(folder, source)
    if owner != source:
        raise GwmError(f"{owner} and {source} would both be exported to the folder {folder}.")
    return folder
