"""Reads the shards of a dataset, their rows and their masks for all formats."""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import cached_property
from itertools import compress, groupby, islice
from pathlib import PurePosixPath
from typing import TypeVar

import joblib

from gwm.common.console import Progress, printable, say_once
from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits, ExportConfig
from gwm.extras.export.changes import Change, InputChanges
from gwm.extras.export.choice import Choice
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import checked_url, checked_urls, unit_of
from gwm.formats.masks import ROW_FIELDS, Inputs, MaskRow, decode_mask, frame_path, readable_mask
from gwm.formats.names import safe_key
from gwm.formats.objects import ID_COLUMN, LATER_OBJECT_COLUMNS, OBJECT_SCHEMA, columns_to_read, field_name
from gwm.inputs.kinds import VIDEO_SUFFIXES, suffix_of
from gwm.inputs.sandbox import sandboxed
from gwm.inputs.tables import read_columns
from gwm.media.images import Mask
from gwm.media.video import probe
from gwm.resume.misread_tiffs import unchecked_stacks
from gwm.resume.moves import with_inputs_nearby
from gwm_model.detector.objects import Category

T = TypeVar("T")

WRITERS, MOST_WRITERS = 4, 16
"""A shard for each core is processed at a time, within these limits: one is decoded while another waits for storage."""
LEFT_OUT = ("segments_rle", "alpha_png", *OBJECT_SCHEMA.names)
COLUMNS = tuple(name for name in ROW_FIELDS if name not in LEFT_OUT)
OPTIONAL = ("quality", "object_score", "key", "archive", "position", *LATER_OBJECT_COLUMNS)
"""The fields of mask rows whose columns a shard may lack."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckedExport(ExportConfig):
    """The config of an export whose inputs were compared with those that its masks or flow were made of."""

    changes: InputChanges
    left_out: tuple[Change, ...]
    """Inputs with these changes are not exported."""
    choice: Choice | None = None

    @staticmethod
    def of(
        config: ExportConfig,
        changes: InputChanges,
        left_out: tuple[Change, ...],
        choice: Choice | None = None,
    ) -> "CheckedExport":
        """Adds the changes to a config."""
        options = {each.name: getattr(config, each.name) for each in fields(ExportConfig)}
        return CheckedExport(**options, changes=changes, left_out=left_out, choice=choice)


def why_left_out(config: ExportConfig, unit: str, source: str) -> Change | None:
    """The change for which an image or video of a shard is not exported, if any."""
    if not isinstance(config, CheckedExport):
        return None
    if config.choice and unit not in config.choice.units:
        return "unchosen"
    return change if (change := config.changes.of(unit, source)) in config.left_out else None


def count_left_out(changes: Iterable[Change | None]) -> Counter[str]:
    """The summary's counts of images with these changes. It is no error to leave out the second mask of an image."""
    found = Counter(change for change in changes if change not in (None, "unchosen"))
    return +Counter(outdated=found.total(), errors=found["replaced"] + found["deleted"])


def mask_dataset(config: ExportConfig) -> Dataset:
    """The masks to export; GwmError where there are none."""
    if isinstance(config, CheckedExport):
        return config.changes.output
    return with_inputs_nearby(Dataset.read(str(config.masks), kind="masks"))


def class_name(config: ExportConfig) -> str:
    """The name of the only class: that of the model's examples, or else "object"."""
    return mask_dataset(config).record.class_name or "object"


def export_classes(config: ExportConfig, only_id: int = 1) -> Sequence[Category]:
    """The classes that the model tells apart, or else the only class, with the number that a format gives it."""
    return mask_dataset(config).record.classes or [Category(only_id, class_name(config))]


def inputs_of(config: ExportConfig) -> Inputs:
    """The images and videos of the masks to export."""
    return Inputs(str(config.images), config.decode, mask_dataset(config).root_for(str(config.images)))


def each_shard(dataset: Dataset, write: Callable[[str], Counter[str]]) -> Counter[str]:
    """Calls `write` with the URL of each shard, a few at a time; returns the sums of its counts."""
    totals: Counter[str] = Counter()
    deque(map_shards([*dataset.shards()], lambda shard: (None, write(shard)), totals), maxlen=0)
    return totals


def map_shards(
    shards: Sequence[str], read: Callable[[str], tuple[T, Counter[str]]], totals: Counter[str]
) -> Iterator[T]:
    """Yields what `read` makes of each shard, in order, and adds its counts to `totals`. It reads a few ahead."""
    num_threads = min(MOST_WRITERS, max(WRITERS, joblib.cpu_count()))
    with (
        Progress("export", unit="shards", total=len(shards)) as progress,
        ThreadPoolExecutor(num_threads) as threads,
    ):
        futures = (threads.submit(read, shard) for shard in shards)
        running = deque(islice(futures, num_threads))
        while running:
            made, counts = running.popleft().result()
            running.extend(islice(futures, 1))
            totals.update(+counts)
            progress.advance(**totals)
            yield made


def each_shard_with_images(
    config: ExportConfig, inputs: Inputs, write: Callable[[str], Counter[str]]
) -> Counter[str]:
    """`each_shard` of the masks, without videos whose masks an earlier version made of other frames than these."""
    dataset, outdated, left_out = mask_dataset(config), dict[str, bool](), dict[str, int]()
    checked = checked_urls(dataset.url)
    stacks = unchecked_stacks(dataset)
    for entry in dataset.entries() if dataset.record.has_old_frames or stacks else ():
        is_unchecked = (
            dataset.record.has_old_frames and checked_url(dataset.url, entry.input_name) not in checked
        )
        if entry.is_video and (is_unchecked or entry.source in stacks):
            shard = dataset.shard_url(entry.unit)
            if entry.source not in outdated:
                outdated[entry.source] = _is_outdated(shard, config, inputs)
            left_out |= {shard: entry.num_rows} if outdated[entry.source] else {}
    for name in filter(outdated.get, outdated):
        say_once(
            f"gwm: {printable(name)} is left out, because an earlier version numbered its frames wrongly: rerun the "
            "gwm segment command that made its masks."
        )
    return each_shard(
        dataset, lambda shard: Counter(errors=left_out[shard]) if shard in left_out else write(shard)
    )


def each_image(
    config: ExportConfig, write: Callable[[MaskRow, str, bytes], None], more: Sequence[str] = ()
) -> Counter[str]:
    """Calls `write` with the row, file name and JPEG of each image or frame; `more` is as in `rows_to_export`."""
    inputs, names = inputs_of(config), FileNames(config, mask_dataset(config))

    def write_shard(shard: str) -> Counter[str]:
        rows, counts = rows_to_export(shard, config, more)
        jpegs = (jpeg for run in by_source(rows) for jpeg in inputs.jpegs(run))
        for row, name, jpeg in zip(rows, names(rows), jpegs, strict=True):
            write(row, name, jpeg)
        return counts

    return each_shard_with_images(config, inputs, write_shard)


def _is_outdated(shard: str, config: ExportConfig, inputs: Inputs) -> bool:
    rows, _ = rows_to_export(shard, replace(config, min_quality=0, min_object_score=None))
    with suppress(UnitError):  # whoever reads its frames says so
        return bool(rows) and sandboxed(config.decode, probe, inputs.video(rows[0])).is_revised
    return False


class FileNames:
    """Names images as the input did: the frames of a folder by their files, and those of a video by their numbers."""

    def __init__(self, config: ExportConfig, dataset: Dataset) -> None:
        self._config, self._dataset = config, dataset

    def __call__(self, rows: Sequence[MaskRow]) -> list[str]:
        """Paths below the input. A folder that is gone has numbers too."""
        return [name for run in by_source(rows) for name in self._of_one_source(run)]

    def _of_one_source(self, rows: Sequence[MaskRow]) -> list[str]:
        if rows[0].frame_index is not None and suffix_of(rows[0].source) not in VIDEO_SUFFIXES:
            try:
                return self._inputs.file_names(rows)
            except (GwmError, UnitError):
                if self._config.images is not None:
                    raise
                say_once(
                    "gwm: some folders of frames have moved, so the export numbers their frames instead of naming "
                    "them: give their new path with images=."
                )
        return [*map(frame_path, rows)]

    @cached_property
    def _inputs(self) -> Inputs:
        if self._config.images is not None:
            return Inputs(self._config.images, self._config.decode)
        return Inputs(self._dataset.root or self._dataset.record.inputs, self._config.decode, sources=())


def stem_of(name: str) -> str:
    """The name of a frame without its folder and suffix, made safe for file systems."""
    return safe_key(PurePosixPath(name).stem)


def rows_to_export(
    shard: str, config: ExportConfig, more: Sequence[str] = ()
) -> tuple[list[MaskRow], Counter[str]]:
    """The rows of a shard that are current and pass the thresholds, and the numbers kept and left out.

    Columns with regions and separate objects are read only if `more` names them. Objects below `min_confidence` are
    removed from their rows.
    """
    choice = config.choice if isinstance(config, CheckedExport) else None
    if choice and unit_of(shard) not in choice.units:
        return [], Counter()
    with_objects = ID_COLUMN in more
    if with_objects:
        more = [*more, *columns_to_read(mask_dataset(config))]
    rows = _read_rows(shard, [*COLUMNS, *more], config.decode)
    if choice:
        names = FileNames(config, mask_dataset(config))
        rows = [*compress(rows, map(choice.has, names(rows)))]
    changes = [why_left_out(config, unit_of(shard), row.source) for row in rows]
    rows = [row for row, change in zip(rows, changes, strict=True) if not change]
    found = [row for row in rows if row.mask_rle is not None]
    if with_objects and (untracked := [row for row in found if not row.has_object_ids]):
        raise without_tracks(untracked[0].source, config)
    sharp = [row for row in found if is_sharp_enough(row.quality, config)]
    kept = [row for row in sharp if shows_object(row.object_score, config)]
    counts = {"errors": len(rows) - len(found), "low_quality": len(found) - len(sharp)}
    counts |= {"low_object_score": len(sharp) - len(kept)} if config.min_object_score else {}
    if config.min_confidence is not None:
        num_objects = sum(row.num_objects for row in kept)
        kept = [_with_confident_objects(row, config.min_confidence, config) for row in kept]
        counts["low_confidence"] = num_objects - sum(row.num_objects for row in kept)
    counted = Counter(images=len(kept), **counts)
    counted.update(count_left_out(changes))
    return kept, counted


def _read_rows(shard: str, names: Sequence[str], limits: DecodeLimits) -> list[MaskRow]:
    """Reads these columns of a shard in the sandbox."""
    optional = [name for name in names if field_name(name) in OPTIONAL]
    columns = read_columns(shard, list(dict.fromkeys(names)), limits, optional=optional)
    row_fields = [field_name(name) for name in columns]
    rows = zip(*columns.values(), strict=True)
    return [MaskRow(**dict(zip(row_fields, values, strict=True))) for values in rows]


def _with_confident_objects(row: MaskRow, lowest: float, config: ExportConfig) -> MaskRow:
    """The row without its objects of a lower confidence; GwmError for a still image that has no confidences."""
    if row.has_confidences:
        return row.with_confident_objects(lowest)
    if row.frame_index is None:
        raise GwmError(
            f"min_confidence needs objects with confidences, and {config.masks} has none: run gwm segment into a new "
            "output with write_objects=true and a default model that gwm train has trained, or leave the option out."
        )
    return row


def is_sharp_enough(quality: float | None, config: ExportConfig) -> bool:
    """Whether a mask has `min_quality`; GwmError if it is too old to say."""
    if config.min_quality and quality is None:
        raise GwmError(
            f"min_quality={config.min_quality:g} needs the column quality, which the earlier version of gwm that made "
            f"{config.masks} did not write: segment into a new output, or leave the option out."
        )
    return (quality or 0.0) >= config.min_quality


def shows_object(object_score: object, config: ExportConfig) -> bool:
    """Whether an image has `min_object_score`; GwmError if its mask has no score."""
    if not config.min_object_score:
        return True
    if not isinstance(object_score, float):
        raise GwmError(
            f"min_object_score needs masks with an object_score, and some in {config.masks} have none: run gwm segment "
            "into a new output with a default model that gwm train has trained, and for videos with fast_path=false."
        )
    return object_score >= config.min_object_score


class NoTracksError(GwmError):
    """A video has its masks, but is not tracked yet."""


def without_tracks(video: str, config: ExportConfig) -> GwmError:
    """The error for a video whose masks are there, and whose objects have no numbers yet."""
    return NoTracksError(
        f"{video} has no tracks yet: rerun the gwm segment command that made {config.masks}."
    )


def by_source(rows: Sequence[MaskRow]) -> list[list[MaskRow]]:
    """Splits the rows wherever their source changes."""
    return [list(run) for _, run in groupby(rows, key=lambda row: row.source)]


def mask_of(row: MaskRow, limits: DecodeLimits) -> Mask:
    """The row's mask [H, W]; GwmError if its bytes are no mask of its size."""
    with readable_mask(row.source):
        return sandboxed(limits, decode_mask, row.mask_rle, row.height_px, row.width_px)  # type: ignore[arg-type]


def folder_of(source: str, name: str, sources: dict[str, str]) -> str:
    """The name of a source's folder, made safe for file systems; GwmError where one of `sources` has it already."""
    folder = safe_key(name, is_folder=True)
    if sources.setdefault(folder, source) != source:
        raise GwmError(f"{sources[folder]} and {source} would both be exported to the folder {folder}.")
    return folder
