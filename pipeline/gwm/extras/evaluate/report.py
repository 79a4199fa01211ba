"""Builds the report of `gwm evaluate`: the mean scores, the J of every frame, and the worst and the best frames."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from gwm.config import EvaluateConfig
from gwm.engine.executor import Executor
from gwm.extras.evaluate.layouts import IMAGES
from gwm.extras.evaluate.plan import ScoredFrames
from gwm.extras.evaluate.table import FIGURES
from gwm.formats import ownership
from gwm.io import storage
from gwm.report.curves import j_curve
from gwm.report.draw import draw_samples
from gwm.report.page import NAME, Report, Sample, ScoreTables, SequenceScores, write_report

MAX_SEQUENCES = 100
"""The report shows at most this many sequences, those with the lowest J."""
CHOSEN_BY_TRUTH = (
    " In paper and oracle, the ground truth chooses among the network's regions. These protocols lack most of the "
    "postprocessing and count two empty masks as 0, so label_free can be higher."
)

Frame = tuple[str, int]
"""A sequence's name and the index of a frame in it."""


def write_evaluate_report(
    config: EvaluateConfig,
    scored: Iterable[ScoredFrames],
    table: pa.Table,
    summary: Mapping[str, Any],
    *,
    executor: Executor | None = None,
) -> None:
    """Writes report.html beside the scores. With `report.num_samples=0`, it deletes an earlier report instead."""
    url = storage.join(config.output, NAME)
    if config.report.num_samples == 0:
        ownership.delete_file(config.output, NAME)
        return
    flow = config.flow if config.refine.use_flow else None
    samples = extreme_samples(scored, table, config.report.num_samples)
    drawn = draw_samples(samples, config.decode, flow, executor=executor)
    write_report(url, evaluation_report(config, drawn, table, summary))


def evaluation_report(
    config: EvaluateConfig, samples: Sequence[Sample], table: pa.Table, summary: Mapping[str, Any]
) -> Report:
    """Returns the content of an evaluation's report. `table` holds the rows of scores.parquet."""
    protocol, missing = summary["protocol"], summary["missing_sequences"]
    return Report(
        title=f"Scores on {summary['dataset']}",
        lead="J is the intersection over union of the mask and the ground truth. The samples are the frames with the "
        f"lowest and the highest J under the protocol {protocol}, from as many sequences as possible. The masks "
        "shown were predicted without ground truth." + CHOSEN_BY_TRUTH * ("oracle" in summary["protocols"]),
        facts={
            "scored": f"masks of {config.model}" if config.masks is None else config.masks,
            "ground truth": config.data,
            "frames": f"{summary['frames']:,} in {len(summary['sequences']):,} sequences",
            "masks of another size": f"{summary['resized_masks']:,}",
            **left_out_and_missing(summary),
            **({"sequences that are not there": ", ".join(missing)} if missing else {}),
            "gwm": summary["version"],
        },
        headline=(f"{100 * summary['j_mean']:.1f}", f"mean J, per cent, {protocol}"),
        warning=summary.get("warning", ""),
        samples=samples,
        ranked_by="J",
        scores=score_tables(table, summary),
        commands=[summary],
    )


def left_out_and_missing(summary: Mapping[str, Any]) -> dict[str, str]:
    """Returns a report's facts on the images that were not scored and those without a mask, if there are any."""
    labels = {
        "examples_left_out": "examples left out",
        "skipped_frames": "frames skipped on purpose",
        "missing_masks": "images without a mask",
    }
    return {label: f"{summary[name]:,}" for name, label in labels.items() if summary.get(name)}


def frame_scores(table: pa.Table) -> dict[Frame, float]:
    """Returns the J of every frame under the requested protocol."""
    columns = (table[name].to_pylist() for name in ("sequence", "frame_index", "j"))
    return {(sequence, index): score for sequence, index, score in zip(*columns, strict=True)}


def score_tables(table: pa.Table, summary: Mapping[str, Any]) -> ScoreTables:
    """Returns the report's section on scores, built from an evaluation's scores.parquet and summary.json."""
    figures = {}
    for protocol, found in summary["protocols"].items():
        values = {"j_mean": found["j_mean"], **found["statistics"]}
        figures[protocol] = {label: values[name] for name, label in FIGURES.items() if name in values}
    lowest = sorted(summary["sequences"], key=lambda name: (summary["sequences"][name], name))
    sequences = [
        _sequence_scores(name, table.filter(pc.equal(table["sequence"], name)), summary)
        for name in lowest[:MAX_SEQUENCES]
    ]
    return ScoreTables(figures=figures, sequences=sequences)


def _sequence_scores(name: str, frames: pa.Table, summary: Mapping[str, Any]) -> SequenceScores:
    asked, protocols = summary["protocol"], summary["protocols"]
    j = {protocol: frames["j" if protocol == asked else f"j_{protocol}"].to_numpy() for protocol in protocols}
    worst = int(np.nanargmin(j[asked]))
    if summary["dataset"] == IMAGES:  # single images have no order
        j = {protocol: np.sort(scores)[::-1] for protocol, scores in j.items()}
    means = {
        protocol: found["sequences"][name]
        for protocol, found in protocols.items()
        if name in found["sequences"]
    }
    return SequenceScores(
        name=name,
        num_frames=protocols[asked]["num_frames"][name],
        means=means,
        lowest=f"frame {frames['frame'][worst].as_py()}: {100 * frames['j'][worst].as_py():.1f}",
        curve=j_curve(f"J of {name}", j),
    )


def extreme_samples(scored: Iterable[ScoredFrames], table: pa.Table, num_samples: int) -> list[Sample]:
    """Returns the report samples of the frames with the lowest and the highest J, each with its score."""
    j = frame_scores(table)
    chosen = extreme_frames(j, num_samples)
    samples = []
    for some in scored:
        for index, sample in zip(map(int, some.frames.frame_index), some.samples, strict=True):
            frame = some.frames.sequence, index
            if sample is not None and frame in chosen:
                samples.append(replace(sample, score=j[frame]))
    return samples


def extreme_frames(j: Mapping[Frame, float], num_frames: int) -> set[Frame]:
    """Selects up to `num_frames` frames, half with the lowest J and half with the highest, across the sequences."""
    ranked = sorted((frame for frame in j if not np.isnan(j[frame])), key=lambda frame: (j[frame], frame))
    lowest = _in_turn(ranked)[: num_frames - num_frames // 2]
    highest = [frame for frame in _in_turn(ranked[::-1]) if frame not in lowest]
    return {*lowest, *highest[: num_frames // 2]}


def _in_turn(frames: Sequence[Frame]) -> list[Frame]:
    """Interleaves frames by sequence: the first of each sequence, then the second of each, and so on."""
    sequences: dict[str, list[Frame]] = {}
    for frame in frames:
        sequences.setdefault(frame[0], []).append(frame)
    return [frame for turn in zip_longest(*sequences.values()) for frame in turn if frame is not None]
