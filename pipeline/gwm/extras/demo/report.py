"""Builds the report and the summary of `gwm demo` from the outputs of its three jobs."""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Any

from gwm.config import DecodeLimits
from gwm.extras.demo.folder import Summaries, total_units, write_summary
from gwm.extras.demo.inputs import truth_of, video_name
from gwm.extras.demo.sample import spread_frames
from gwm.extras.evaluate.metrics import jaccard
from gwm.formats.dataset import Dataset
from gwm.formats.masks import MaskRow, mask_rows
from gwm.formats.names import sequence_name
from gwm.formats.originals import Inputs
from gwm.formats.rle import decode_mask
from gwm.io import storage
from gwm.labels.mask_files import read_truth
from gwm.report.curves import read_losses
from gwm.report.draw import draw_samples
from gwm.report.page import NAME, Block, Report, Sample, write_report
from gwm.report.samples import mask_to_draw, quarantined_units
from gwm_model.images import anchor_positions

FLOW, MODEL, MASKS = "1-flow", "2-model", "3-masks"
"""The output folders of `gwm prepare`, `gwm train` and `gwm segment`."""
NUM_FRAMES_SHOWN, NUM_IMAGES_SHOWN = 4, 3
LEAD = (
    "A network was trained on videos without any labels. It divides a single image into regions, and the loss asks "
    "that one quadratic motion explains the optical flow of each region. DINO features merge them into object and "
    "background. The flow is used only for training: the network sees one image at a time."
)


def write_results(
    output: str,
    images: str,
    summaries: Summaries,
    *,
    are_rendered: bool,
    typed: Sequence[str],
    open_mlflow: str,
    facts: Mapping[str, str],
    warning: str,
    began: float,
) -> dict[str, Any]:
    """Writes report.html and summary.json; returns the summary. `images` were segmented, and have a J if rendered."""
    below = partial(storage.join, output)
    flow, masks = Dataset.read(below(FLOW), kind="flow"), Dataset.read(below(MASKS), kind="masks")
    scores = _scores(masks, output) if are_rendered else {}
    inputs = Inputs(images, DecodeLimits())
    pictures = _picture_blocks(flow, masks, inputs, output if are_rendered else None, scores)
    runs = Block(
        title="The three jobs",
        text=f"To see their runs in MLflow, type: {open_mlflow}",
        header=("command", "ran on"),
        rows=[(line, _ran_on(summary)) for line, summary in zip(typed, summaries.values(), strict=True)],
    )
    report = Report(
        title="Guess What Moves: objects learned from motion",
        lead=LEAD,
        warning=f"{warning} {_left_out_warning(summaries)}".strip(),
        headline=(f"{100 * scores['j_mean']:.1f}", "mean J of the videos, per cent") if scores else None,
        blocks=[*pictures, runs],
        facts={**facts, "merging": ", ".join(_merging(summaries["segment"]["merging"]))},
        rests_on=summaries["segment"]["rests_on"],
        losses=read_losses(below(MODEL)),
        failures=quarantined_units(flow) + quarantined_units(masks),
        num_failures=total_units(summaries)["quarantined"],
        commands=[*summaries.values()],
        links=[f"{MODEL}/{NAME}", f"{MASKS}/{NAME}"],
    )
    write_report(below(NAME), report)
    results = {
        **scores,
        "optical_flow": flow.record.text("estimate_flow.estimator"),
        "engines": {name: each.get("engine") for name, each in summaries.items()},
        "num_workers": summaries["train"].get("num_workers"),
        "merging": summaries["segment"]["merging"],
        "mlflow": open_mlflow,
    }
    return write_summary(output, summaries, time.monotonic() - began, results)


def _ran_on(summary: Mapping[str, Any]) -> str:
    """Returns a job's engine and number of training workers as text for the report.

    The summary lacks both if the training was killed just before writing it.
    """
    engine, num_workers = summary.get("engine", ""), summary.get("num_workers", 1)
    return f"{engine}, {num_workers} training workers" if num_workers > 1 else str(engine)


def _merging(merging: Mapping[str, Any]) -> Iterator[str]:
    yield f"{merging['regions']} regions by {merging['method']}"
    if "features" in merging:
        yield f"comparing {merging['features']}"


def _scores(masks: Dataset, output: str) -> dict[str, Any]:
    """Returns the label-free J of each rendered video, their mean, and the mean J of the new images."""
    frames, images = defaultdict[str, list[float]](list), list[float]()
    for row in _rows(masks):
        if row.mask_rle is None or (path := truth_of(row, output)) is None:
            continue
        truth, _ = read_truth(path, DecodeLimits())
        j = jaccard(decode_mask(row.mask_rle, *row.size_px), truth)
        (images if row.frame_index is None else frames[sequence_name(video_name(row))]).append(j)
    if not frames or not images:  # all of them have failed
        return {}
    sequences = {name: fmean(values) for name, values in sorted(frames.items())}
    return {
        "protocol": "label_free",
        "j_mean": fmean(sequences.values()),
        "sequences": sequences,
        "frames": sum(map(len, frames.values())),
        "j_new_images": fmean(images),
    }


def _rows(masks: Dataset) -> Iterator[MaskRow]:
    for entry in masks.entries():
        yield from mask_rows(masks.read_shard(entry.unit))


def _picture_blocks(
    flow: Dataset, masks: Dataset, inputs: Inputs, truth_folder: str | None, scores: Mapping[str, Any]
) -> Iterator[Block]:
    """Yields the report's picture blocks: a few frames with their flow, regions and mask, then a few still images.

    `truth_folder` is the demo's output if the inputs are rendered, and else None.
    """
    sampled = spread_frames(flow)
    origins = {frame.file_name: (frame.video, frame.frame_index) for frame in sampled}
    shown = [sampled[position] for position in anchor_positions(len(sampled), NUM_FRAMES_SHOWN)]
    wanted = {origins[frame.file_name] for frame in shown}
    frames, images = list[Sample](), list[Sample]()
    for row in _rows(masks):
        own_name = video_name(row) if truth_folder else row.source
        name, frame_index = origins.get(row.source, (own_name, row.frame_index))
        is_shown_image = frame_index is None and len(images) < NUM_IMAGES_SHOWN
        if row.error or not (is_shown_image or (name, frame_index) in wanted):
            continue
        sample = replace(
            mask_to_draw(row, inputs),
            name=name,
            frame_index=frame_index,
            masks={"merged mask": row.mask_rle},
            truth_url=truth_of(row, truth_folder) if truth_folder else None,
        )
        (images if is_shown_image else frames).append(sample)
    yield Block(
        title="Frames of the videos",
        text="The flow's colour is the direction of the motion. Each region has a colour of its own.",
        samples=draw_samples(frames, DecodeLimits(), flow.url),
    )
    if images and truth_folder:
        yield Block(
            title="Images that training did not see",
            text=f"Their mean J is {100 * scores['j_new_images']:.1f} per cent." if scores else "",
            samples=draw_samples(images, DecodeLimits(), None),
        )


def _left_out_warning(summaries: Summaries) -> str:
    """Returns a warning if videos were added after the training began, or else an empty string."""
    num_frames = summaries["prepare"]["dataset"]["num_rows"]
    num_left_out = num_frames - summaries["train"]["frames"]
    if num_left_out <= 0:
        return ""
    return (
        f"{num_left_out:,} of the {num_frames:,} frames with flow were added after the training began. "
        "To train on them too, give another --output."
    )
