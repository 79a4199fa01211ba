"""Writes report.html for `gwm segment`, with example masks, failed inputs and links to overlay videos."""

import shlex
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from heapq import nsmallest
from typing import Any, Protocol

from gwm.common.console import version
from gwm.common.fingerprint import digest
from gwm.config import SegmentConfig
from gwm.engine.executor import Executor
from gwm.engine.job import Job
from gwm.formats import ownership
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import ShardEntry, content_digest
from gwm.formats.masks import MaskRow
from gwm.formats.model import read_labelled
from gwm.formats.names import file_url
from gwm.formats.originals import Inputs
from gwm.formats.plain_names import plain_names
from gwm.formats.validation import what_to_expect
from gwm.inputs.kinds import Source
from gwm.inputs.lists import name_today
from gwm.io import storage
from gwm.masks.merging import BY_MOTION
from gwm.masks.quality import MAX_SHARDS, quality_metrics
from gwm.media.legend import class_colours
from gwm.report.draw import draw_samples
from gwm.report.page import NAME, Report, Sample, update_report
from gwm.report.regions import MAX_COMPUTED, with_regions
from gwm.report.samples import (
    chosen_masks,
    images_without_mask,
    mask_to_draw,
    quarantined_units,
    rows_to_label,
    varied_rows,
)
from gwm_model.models.interface import Capabilities

MAX_LINKS = 200
NUM_TO_LABEL, NUM_TO_CORRECT = 15, 5
TO_CORRECT = "to_correct.txt"
"""The file that lists the images whose objects are worth correcting, for `gwm export`."""
LEAD = (
    "Each mask is predicted from a single image or frame. If there are more masks than samples, half of the "
    "samples are spread evenly over all inputs, and the others are the least confident masks near them; for "
    "large videos, the preceding keyframes are shown. Sharpness (the column quality) measures how confident "
    "a mask is, and is 0 for an empty mask. It does not tell whether the object is the right one. "
)
RANKED_BY = "sharpness"
"""The report's name for the column `quality`."""


class Section(Protocol):
    """A section that a higher-level package adds to the report."""

    def state(self) -> str:
        """Returns a string that changes whenever the section would look different."""
        ...

    def rows_to_show(self, rows: Sequence[MaskRow], inputs: Inputs) -> Sequence[MaskRow]:
        """Returns the mask rows that the report shows as example images. The section may replace some of `rows`."""
        ...

    def added_to(self, report: Report) -> Report:
        """Returns the report with this section added."""
        ...


def write_segment_report(
    job: Job[SegmentConfig],
    summary: Mapping[str, Any],
    entries: Sequence[ShardEntry] | None = None,
    sources: Iterable[Source] | None = None,
    *,
    sections: Sequence[Section] = (),
    executor: Executor | None = None,
) -> None:
    """Writes report.html beside finished masks, unless the existing report is up to date.

    `entries` and `sources` are the output's shards and the job's inputs, if the caller has already listed them.
    """
    config, output = job.config, job.output
    if config.report.num_samples == 0:
        return
    entries = output.entries() if entries is None else entries
    links = overlay_links(output, entries) if config.write_files else []
    shown = {
        "shards": content_digest(entries),
        "failures": str(output.quarantine_urls()),
        "links": str(links),
        "sections": str([section.state() for section in sections]),
    }
    state = digest({**shown, "num_samples": config.report.num_samples, "version": version()})
    content = partial(
        _segment_report, job, summary, links, entries, sources, sections, executor or Executor()
    )
    update_report(storage.join(output.url, NAME), state, content)


def _segment_report(
    job: Job[SegmentConfig],
    summary: Mapping[str, Any],
    links: Sequence[str],
    entries: Sequence[ShardEntry],
    sources: Iterable[Source] | None,
    sections: Sequence[Section],
    executor: Executor,
) -> Report:
    config, dataset = job.config, job.output
    rows = chosen_masks(dataset, config.report.num_samples, entries)
    inputs = inputs_of(config, dataset, rows, sources)
    to_label = _to_label(job, rows, inputs)
    for section in sections:
        rows = [*section.rows_to_show(rows, inputs)]
    legend = class_colours([category.name for category in dataset.record.classes])
    samples = [mask_to_draw(row, inputs, legend) for row in rows]
    merging = summary.get("merging", {})
    # The default head's regions explain little of its masks, and are not worth loading the network for.
    explains_masks = "regions" in merging and merging["method"] != BY_MOTION
    if job.model and explains_masks and not config.write_segments:
        samples = with_regions(samples, job.model, config)
    are_frames = all(row.frame_index is not None for row in rows)  # one process decodes on from the last
    num_images, num_quarantined = summary["dataset"]["num_rows"], summary["units"]["quarantined"]
    capabilities = job.model.capabilities if job.model else None
    report = Report(
        title="Masks",
        lead=LEAD + _about_merging(merging, config) + _about_labels(summary, capabilities),
        facts={
            "images": config.images,
            "model": str(config.model),
            "images and frames": f"{num_images:,}",
            "failed, and so without a mask": f"{summary['errors']:,}",
            **_empty_masks(dataset, entries),
            "in quarantine": f"{num_quarantined:,} of {sum(summary['units'].values()):,} chunks",
            "gwm": summary["version"],
        },
        samples=draw_samples(samples, config.decode, config.flow, executor=executor.local_if(are_frames)),
        warning=summary.get("warning", ""),
        rests_on=summary.get("rests_on", {}),
        ranked_by=RANKED_BY,
        legend=legend,
        can_fit_examples=capabilities is None or capabilities.is_trainable,
        failures=quarantined_units(dataset)
        + (images_without_mask(dataset, entries) if summary["errors"] else []),
        num_failures=num_quarantined + summary["errors"],
        commands=[summary],
        links=links,
        to_label=[Sample(name=row.source, frame_index=row.frame_index).title for row in to_label],
        review=shlex.join(["gwm", "review", dataset.url]),
        export=_export_command(dataset.url, to_label) if config.write_objects else "",
    )
    for section in sections:
        report = section.added_to(report)
    return report


def _empty_masks(dataset: Dataset, entries: Sequence[ShardEntry]) -> dict[str, str]:
    """Returns the report's count of empty masks, which in a large output is that of a sample."""
    metrics = quality_metrics(dataset, entries)
    if not metrics:
        return {}
    count = f"{round(metrics['empty_share'] * metrics['measured_masks']):,}"
    if len(entries) > MAX_SHARDS:
        count += f" in a sample of {metrics['measured_masks']:,}"
    return {"with an empty mask": count}


def _about_merging(merging: Mapping[str, Any], config: SegmentConfig) -> str:
    if "regions" not in merging:
        return ""
    text = f"The network's {merging['regions']} regions were merged by {merging['method']}"
    if "features" in merging:
        text += f", with the {merging['features']}"
    if not config.write_segments:
        text += f". Up to {MAX_COMPUTED} samples show their regions, and with write_segments=true all do"
    return f"{text}. "


def _about_labels(summary: Mapping[str, Any], capabilities: Capabilities | None) -> str:
    if "examples" in summary:
        return what_to_expect(summary["examples"])
    if capabilities and not capabilities.predicts_foreground:
        return f"This model is {capabilities.name}, so the sharpness is the confidence of an image's best object."
    return "No ground truth was used."


def _to_label(job: Job[SegmentConfig], rows: Sequence[MaskRow], inputs: Inputs) -> list[MaskRow]:
    """Returns the unlabelled rows that would make good examples. For objects, it also lists them in TO_CORRECT."""
    labelled = {*read_labelled(model := str(job.config.model))}
    if not job.config.write_objects:
        rows = rows_to_label(job.output, model, NUM_TO_LABEL + len(labelled), rows)
    rows = [row for row in rows if not row.error and (row.source, row.frame_index) not in labelled]
    if not job.config.write_objects:
        return rows[:NUM_TO_LABEL]
    rows = varied_rows(rows, NUM_TO_CORRECT)
    lines = "".join(f"{inputs.file_names([row])[0]}\n" for row in rows)
    ownership.write_by_product(job.output.url, TO_CORRECT, lines.encode(errors="replace"))
    return rows


def _export_command(url: str, rows: Sequence[MaskRow]) -> str:
    """Returns the command that exports these rows for a labelling tool, with their pictures if they are no files."""
    are_files = all(row.frame_index is None and row.archive is None for row in rows)
    target = ("tasks.json", "format=label_studio") if are_files else ("to-correct", "format=yolo_boxes")
    return shlex.join(["gwm", "export", url, *target, f"images={storage.join(url, TO_CORRECT)}"])


def inputs_of(
    config: SegmentConfig, dataset: Dataset, rows: Sequence[MaskRow], sources: Iterable[Source] | None
) -> Inputs:
    """Returns a reader for the input images of these rows. `sources` are the job's inputs, if already listed."""
    names = {name for row in rows for name in (row.archive or row.source, name_today(row.source))}
    if sources is not None:  # the first input shows whether they come from list files
        sources = (source for number, source in enumerate(sources) if not number or source.name in names)
    return Inputs(config.images, config.decode, dataset.root, sources)


def overlay_links(masks: Dataset, entries: Sequence[ShardEntry] | None = None) -> list[str]:
    """Returns the relative paths of the existing overlays of a mask dataset's first MAX_LINKS videos."""
    sources = nsmallest(MAX_LINKS, {entry.source for entry in entries or masks.entries() if entry.is_video})
    paths = map(plain_names(masks).path_of, sources)
    names = (name for path in paths for name in (path, f"{path}.video"))
    overlays = dict.fromkeys(file_url(name, masks.url, ".mp4", masks.naming) for name in names)
    there = storage.existing(overlays)
    return [storage.relative(url, masks.url) for url in overlays if url in there]
