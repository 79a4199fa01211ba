"""Runs `gwm evaluate NEW_MASKS OLD_MASKS`, which shows where two outputs of `gwm segment` differ.

Their agreement on an image is the IoU of the two masks. It does not tell which of them is right. If both
have separate objects, these have an agreement too.
"""

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, NamedTuple, cast

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pycocotools import mask as coco

from gwm.common.console import counted
from gwm.common.errors import GwmError, UnitError
from gwm.config import EvaluateConfig
from gwm.engine.resolve import resolve
from gwm.engine.run import SharedOptions, open_run
from gwm.engine.workload import Workload
from gwm.extras.evaluate.plan import LAYOUT
from gwm.extras.evaluate.unlabelled.paired_masks import MaskPair, paired_masks
from gwm.formats import ownership
from gwm.formats.dataset import Dataset, kind_of
from gwm.formats.masks import MaskRow, readable_mask
from gwm.formats.objects import ObjectList
from gwm.formats.originals import Inputs
from gwm.formats.rle import check_runs, overlap_areas, run_lengths_of_each
from gwm.io import storage
from gwm.report.draw import draw_samples
from gwm.report.page import NAME, Block, Report, Sample, write_report
from gwm.resume.moves import with_inputs_nearby

SCHEMA = pa.schema(
    {
        "source": pa.string(),
        "frame_index": pa.int32(),
        "agreement": pa.float64(),
        "new_area_fraction": pa.float64(),
        "old_area_fraction": pa.float64(),
        "object_agreement": pa.float64(),
        "new_objects": pa.int32(),
        "old_objects": pa.int32(),
    }
)
ROWS_AT_ONCE = 4096
"""So many images are compared, and then written as a row group."""
LOW_AGREEMENT = 0.5
SAME_OBJECT_IOU = 0.5
"""Two objects above this IoU are the same. An image's objects are disjoint, so each has one such partner at most."""
STRETCH_FRAMES = 100
"""The report shows one frame at most of so many consecutive ones, which would look alike."""
COUNTS = {
    "images": "images and frames with a mask in both",
    "below_half": "of these, with an agreement below 50 %",
    "both_empty": "of these, empty in both",
    "only_new_empty": "of these, empty only in the new output",
    "only_old_empty": "of these, empty only in the old output",
    "other_objects": "of these, with an object that only one output has",
    "other_classes": "of these, with an object of two different classes",
    "only_in_new": "with a mask only in the new output",
    "only_in_old": "with a mask only in the old output",
    "of_another_size": "with masks of two sizes, and so not compared",
    "of_another_input": "made from two different files of one name, and so not compared",
}
"""The counts of the summary, and what the report calls them."""


class _ComparedObjects(NamedTuple):
    """How the separate objects of an image agree."""

    object_agreement: float
    """The IoUs of the objects that both outputs have with one class, as a mean over all distinct objects."""
    new_objects: int
    old_objects: int
    num_unpaired: int
    num_reclassified: int

    def in_words(self) -> str:
        """Returns what a caption says of them; empty if both outputs have the same objects and classes."""
        if not (self.num_unpaired or self.num_reclassified):
            return ""
        return (
            f"{counted(self.old_objects, 'old object')} and {self.new_objects:,} new: {self.num_unpaired:,} in only "
            f"one output, {self.num_reclassified:,} of another class."
        )


class _Compared(NamedTuple):
    """An image's two masks with their agreement and areas."""

    new: MaskRow
    old: MaskRow
    agreement: float
    new_area_fraction: float
    old_area_fraction: float
    differing_fraction: float
    """The share of the image that only one of the masks covers."""
    objects: _ComparedObjects | None
    """None unless both outputs have separate objects."""

    @property
    def lowest_agreement(self) -> float:
        """The agreement of the masks, or that of the objects if it is lower."""
        return min(self.agreement, self.objects.object_agreement if self.objects else 1.0)

    def rank(self) -> tuple[float, float]:
        """Sorts the lowest agreement first, and among equal ones the largest difference."""
        return self.lowest_agreement, -self.differing_fraction


@dataclass(slots=True)
class _Totals:
    """What is kept of all images that have been compared."""

    num_samples: int
    counts: Counter[str] = field(default_factory=Counter)
    agreement_sum: float = 0.0
    object_agreement_sum: float = 0.0
    most_different: list[_Compared] = field(default_factory=list)
    """The `num_samples` images with the lowest agreement. A stretch of video has one of them at most."""

    def compare(self, pairs: Iterable[MaskPair]) -> Iterator[_Compared]:
        """Counts each pair, and yields those that can be compared."""
        for new, old, is_of_other_input in pairs:
            if new is None or old is None:
                self.counts["only_in_old" if new is None else "only_in_new"] += 1
            elif is_of_other_input:
                self.counts["of_another_input"] += 1
            elif new.size_px != old.size_px:
                self.counts["of_another_size"] += 1
            else:
                compared = _compare(new, old)
                self._count(compared)
                yield compared

    def _count(self, compared: _Compared) -> None:
        is_new_empty, is_old_empty = compared.new_area_fraction == 0, compared.old_area_fraction == 0
        self.agreement_sum += compared.agreement
        self.counts["images"] += 1
        self.counts["below_half"] += compared.agreement < LOW_AGREEMENT
        self.counts["both_empty"] += is_new_empty and is_old_empty
        self.counts["only_new_empty"] += is_new_empty and not is_old_empty
        self.counts["only_old_empty"] += is_old_empty and not is_new_empty
        if objects := compared.objects:
            self.object_agreement_sum += objects.object_agreement
            self.counts["with_objects"] += 1
            self.counts["other_objects"] += objects.num_unpaired > 0
            self.counts["other_classes"] += objects.num_reclassified > 0

    def means(self) -> dict[str, float]:
        """Returns the mean agreement of the masks, and that of the objects if any were compared."""
        means = {"agreement": round(self.agreement_sum / self.counts["images"], 4)}
        if self.counts["with_objects"]:
            means["object_agreement"] = round(self.object_agreement_sum / self.counts["with_objects"], 4)
        return means

    def keep_most_different(self, more: Sequence[_Compared]) -> None:
        """Updates `most_different` with some more images."""
        differing = [each for each in (*self.most_different, *more) if each.lowest_agreement < 1]
        lowest_last = sorted(differing, key=_Compared.rank, reverse=True)
        by_stretch = {
            (each.new.source, (each.new.frame_index or 0) // STRETCH_FRAMES): each for each in lowest_last
        }
        self.most_different = heapq.nsmallest(self.num_samples, by_stretch.values(), key=_Compared.rank)


def compare_masks(config: EvaluateConfig) -> dict[str, Any]:
    """Writes the agreement of two outputs on each image, and a report of the differences; returns the summary."""
    if config.masks is None or kind_of(config.masks) != "masks":
        raise GwmError(
            f"{config.data} is an output of gwm segment, which can be compared only with another such output, and "
            f"{config.masks or config.model} is none."
        )
    new, old = (Dataset.read(url, kind="masks") for url in (config.masks, config.data))
    job = resolve("evaluate", config, None, layout=LAYOUT, has_network=False)
    workload, totals = Workload.of_images(0), _Totals(config.report.num_samples)
    num_rows = sum(rows["num_rows"].sum().as_py() for output in (new, old) for rows in output.rows())
    with open_run(job, SharedOptions.of(config), workload) as run:
        with run.start(job, workload, unit="masks", total=num_rows) as running:
            pairs = paired_masks(new, old, config.decode, running.progress.advance)
            _write_table(job.config, totals.compare(pairs), totals)
            run.logger.log_metrics(totals.means())
            counts = {name: totals.counts[name] for name in COUNTS}
            summary = running.write_summary({"done": 1}, **totals.means(), **counts)
        _write_report(job.config, with_inputs_nearby(new), totals.most_different, summary)
        run.logger.log_result(summary)
    return summary


def _compare(new: MaskRow, old: MaskRow) -> _Compared:
    """Measures two masks of one size. Two empty masks agree fully."""
    height_px, width_px = new.size_px
    num_pixels = height_px * width_px
    with readable_mask(new.source):
        rles = cast("bytes", new.mask_rle), cast("bytes", old.mask_rle)
        new_area, old_area, shared = overlap_areas(*rles, height_px, width_px)
        union = new_area + old_area - shared
        return _Compared(
            new=new,
            old=old,
            agreement=shared / union if union else 1.0,
            new_area_fraction=new_area / num_pixels,
            old_area_fraction=old_area / num_pixels,
            differing_fraction=(union - shared) / num_pixels,
            objects=_compare_objects(new.objects, old.objects)
            if new.separates_objects and old.separates_objects
            else None,
        )


def _compare_objects(new: ObjectList, old: ObjectList) -> _ComparedObjects:
    """Pairs objects by their masks, whatever their IDs. Classes are compared by name, if both outputs have them."""
    ious = np.zeros((len(new), len(old)))
    if ious.size:
        for runs in run_lengths_of_each([each.rle for each in (*new, *old)]):
            check_runs(runs, *new.records[0].size_px)  # pycocotools trusts them
        rles = ([{"size": each.size_px, "counts": each.rle} for each in own] for own in (new, old))
        ious = coco.iou(*rles, [False] * len(old))
    pairs = np.argwhere(ious > SAME_OBJECT_IOU).tolist()
    new_classes, old_classes = new.shown_classes(), old.shown_classes()
    alike = [
        ious[one, other]
        for one, other in pairs
        if not (new_classes and old_classes) or new_classes[one] == old_classes[other]
    ]
    num_distinct = len(new) + len(old) - len(pairs)
    return _ComparedObjects(
        object_agreement=float(sum(alike)) / num_distinct if num_distinct else 1.0,
        new_objects=len(new),
        old_objects=len(old),
        num_unpaired=num_distinct - len(pairs),
        num_reclassified=len(pairs) - len(alike),
    )


def _write_table(config: EvaluateConfig, compared: Iterator[_Compared], totals: _Totals) -> None:
    """Writes scores.parquet, with a row for each image. Raises GwmError if there is none."""
    with (
        ownership.open_file(config.output, "scores.parquet") as file,
        pq.ParquetWriter(file, SCHEMA, compression="zstd") as writer,
    ):
        while some := [*islice(compared, ROWS_AT_ONCE)]:
            rows = [
                {"source": each.new.source, "frame_index": each.new.frame_index, **each._asdict()}
                | (each.objects._asdict() if each.objects else {})
                for each in some
            ]
            writer.write_table(pa.Table.from_pylist(rows, SCHEMA))
            totals.keep_most_different(some)
        if not totals.counts["images"]:
            raise GwmError(
                f"{config.masks} and {config.data} have no masks of an image with the same name, content and size: "
                "compare two outputs of the same images."
            )


def _samples(config: EvaluateConfig, masks: Dataset, images: Sequence[_Compared]) -> list[Sample]:
    """Draws each image beside its old and its new mask. One that cannot be read has the reason as its note."""
    spec = masks.record.inputs
    limits = masks.record.decode_options(config.decode)
    limits = replace(limits, value_range=limits.value_range or masks.record.value_range)
    samples = [
        Sample(
            name=each.new.source,
            frame_index=each.new.frame_index,
            score=each.lowest_agreement,
            note=each.objects.in_words() if each.objects else "",
            size=each.new.size_px,
            masks={"old mask": each.old.mask_rle, "new mask": each.new.mask_rle},
        )
        for each in images
    ]
    try:
        inputs = Inputs(spec, limits, masks.root)
        samples = [
            replace(sample, image=inputs.frame_list([each.new]))
            for sample, each in zip(samples, images, strict=True)
        ]
    except (GwmError, UnitError) as error:
        return [replace(sample, note=str(error)) for sample in samples]
    drawn = {sample.title: sample for sample in draw_samples(samples, limits, None)}
    return [drawn[sample.title] for sample in samples]


def _write_report(
    config: EvaluateConfig, new: Dataset, most_different: Sequence[_Compared], summary: Mapping[str, Any]
) -> None:
    """Writes report.html beside the table. With `report.num_samples=0`, it deletes an earlier report instead."""
    if config.report.num_samples == 0:
        ownership.delete_file(config.output, NAME)
        return
    counts = Block(
        title="Counts",
        text="scores.parquet has the agreement of each image and frame.",
        header=("", "number"),
        rows=[(title, f"{summary[name]:,}") for name, title in COUNTS.items() if summary[name]],
    )
    has_objects = "object_agreement" in summary
    order = (
        f"The lowest agreement{', of masks or of objects,' * has_objects} comes first. Of a video, one frame in "
        f"{STRETCH_FRAMES} is shown at most."
    )
    differences = Block(
        title="Images that differ most",
        text=order
        if most_different
        else f"All masks{' and objects' * has_objects} that were compared are the same.",
        samples=_samples(config, new, most_different),
    )
    report = Report(
        title="Differences between two outputs",
        lead="The agreement on an image is the intersection over union of its two masks, and 100 % if both are empty. "
        "It shows where to look, and does not tell which mask is right.",
        headline=(
            f"{100 * summary['agreement']:.1f}",
            f"mean agreement, per cent, of {counted(summary['images'], 'image')}",
        ),
        blocks=[counts, differences],
        facts={"new": str(config.masks), "old": config.data, "gwm": summary["version"]},
        ranked_by="agreement",
        commands=[summary],
    )
    write_report(storage.join(config.output, NAME), report)
