"""Builds the table of a data set's scores, with a row for each frame, and its means by sequence and protocol."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import chain
from operator import itemgetter
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from gwm.engine.job_run import JobRun
from gwm.extras.evaluate.layouts import GroundTruth, dataset_mean
from gwm.extras.evaluate.metrics import decay, recall
from gwm.extras.evaluate.plan import MODEL_PROTOCOLS, ScoredFrames
from gwm.formats import manifest, ownership

CURVE = "f_beta_curve"
FIGURES = {
    "j_mean": "J mean",
    "j_recall": "J recall",
    "j_decay": "J decay",
    "f_mean": "F mean",
    "f_recall": "F recall",
    "f_decay": "F decay",
    "accuracy": "accuracy",
    "f_beta": "F_beta",
    "max_f_beta": "max F_beta",
}
"""The report's label for each of a protocol's means and statistics."""
SCORE_SCHEMA = pa.schema(
    [
        pa.field("sequence", pa.string(), nullable=False),
        pa.field("frame_index", pa.int32(), nullable=False),
        pa.field("frame", pa.string(), nullable=False),
        pa.field("j", pa.float64(), nullable=False),
        pa.field("f", pa.float64(), nullable=False),
    ]
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ProtocolScores:
    """The mean scores under one protocol, in [0, 1], over sequences or frames as the data set prescribes."""

    j_mean: float
    sequences: Mapping[str, float]
    """The mean J of each sequence."""
    num_frames: Mapping[str, int]
    """The number of scored frames in each sequence."""
    statistics: Mapping[str, float]
    """The means `j_recall` and `j_decay`, and if contours were scored also `f_mean`, `f_recall` and `f_decay`.

    Recall and decay are averaged over sequences. Single images have `accuracy`, `f_beta` and `max_f_beta`, and no
    decay.
    """


def score_table(scored: Iterable[ScoredFrames], protocol: str) -> pa.Table:
    """Returns the table for scores.parquet, with a row for each frame, sorted by sequence and frame index.

    Its columns are `sequence`, `frame_index`, `frame`, `j`, `f`, and a model's scores under the other protocols. `j`
    and `f` are the scores under `protocol`, and NaN for a frame that the protocol leaves out; `paper` and `oracle`
    choose by J and have no `f`. Single images also have `accuracy`, `f_beta` and `f_beta_curve`, which is F_beta at the
    thresholds k/255, k = 1 to 254. Masks of `gwm segment` have their `quality`.
    """
    frames = sorted(
        chain.from_iterable(_rows(frames, protocol) for frames in scored),
        key=itemgetter("sequence", "frame_index"),
    )
    extra = sorted({name for frame in frames for name in frame} - set(SCORE_SCHEMA.names))
    types = {name: pa.list_(pa.float64()) if name.startswith(CURVE) else pa.float64() for name in extra}
    return pa.Table.from_pylist(frames, pa.schema([*SCORE_SCHEMA, *types.items()]))


def doubts(scores: pa.Table) -> Iterator[str]:
    """Yields warnings about ground truth that may be misread: empty, all object, or inverted relative to the masks."""
    area, frames = np.asarray(scores["truth_area"]), scores["frame"].to_pylist()
    for what, is_so in (("has no object in", area == 0), ("is nothing but object in", area == 1)):
        if is_so.any():
            first = frames[int(is_so.argmax())]
            yield f"The ground truth {what} {is_so.sum():,} of {len(frames):,} images, such as {first}."
    j, inverted = (float(np.nanmean(scores[name])) for name in ("j", "j_inverted"))
    if inverted > 0.5 > j:
        yield (
            f"J is {100 * j:.1f}, and would be {100 * inverted:.1f} if the masks were inverted: is the object black in "
            "them, or in the ground truth?"
        )


def protocol_means(scores: pa.Table, truth: GroundTruth, protocol: str) -> dict[str, ProtocolScores]:
    """Returns the mean scores under every protocol that was scored, with `protocol` first."""
    scored = [name for name in MODEL_PROTOCOLS if f"j_{name}" in scores.column_names and name != protocol]
    columns = {protocol: ""} | {name: f"_{name}" for name in scored}
    return {name: _means(scores, truth, suffix) for name, suffix in columns.items()}


def score_summary(means: Mapping[str, ProtocolScores], truth: GroundTruth) -> dict[str, Any]:
    """Returns the scores for summary.json. The top-level means are those of the first protocol."""
    protocol, asked = next(iter(means.items()))
    return {
        "dataset": truth.dataset,
        "protocol": protocol,
        "j_mean": asked.j_mean,
        **asked.statistics,
        "sequences": dict(asked.sequences),
        "frames": sum(asked.num_frames.values()),
        "missing_sequences": list(truth.missing),
        "protocols": {name: asdict(scores) for name, scores in means.items()},
    }


def score_metrics(means: Mapping[str, ProtocolScores]) -> dict[str, float]:
    """Returns the means as MLflow metrics, named j_PROTOCOL, STATISTIC_PROTOCOL and j_PROTOCOL/SEQUENCE."""
    metrics = {f"j_{protocol}": scores.j_mean for protocol, scores in means.items()}
    for protocol, scores in means.items():
        metrics |= {f"{name}_{protocol}": value for name, value in scores.statistics.items()}
        metrics |= {f"j_{protocol}/{name}": j for name, j in scores.sequences.items()}
    return metrics


def quality_correlation(scores: pa.Table) -> dict[str, float]:
    """Returns Spearman's rank correlation of mask quality with J for the summary, or an empty dict if undefined."""
    if "quality" not in scores.column_names:
        return {}
    with_masks = scores.select(["quality", "j"]).drop_null()
    columns = np.asarray(with_masks.columns)
    if not (np.ptp(columns, axis=1) > 0).all():  # all equal, or NaN
        return {}
    return {"quality_correlation": float(np.corrcoef([_ranks(column) for column in columns])[0, 1])}


def _ranks(values: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
    """Returns the rank of each value. Equal values share the mean of their ranks."""
    _, places, counts = np.unique(values, return_inverse=True, return_counts=True)
    return (np.cumsum(counts) - counts / 2)[places]


def write_scores(running: JobRun, table: pa.Table, metrics: Mapping[str, float]) -> None:
    """Writes scores.parquet into the job's output, and logs the means in MLflow."""
    ownership.write_file(running.job.output.url, "scores.parquet", parquet_bytes(table))
    running.logger.log_metrics(metrics, are_scores=True)


def parquet_bytes(table: pa.Table) -> bytes:
    """Encodes a table as a Parquet file with zstd compression."""
    return manifest.parquet_bytes(table, compression="zstd")


def _means(scores: pa.Table, truth: GroundTruth, suffix: str) -> ProtocolScores:
    regions, contours = _by_sequence(scores, f"j{suffix}"), _by_sequence(scores, f"f{suffix}")
    single_images = f"{CURVE}{suffix}" in scores.column_names
    figures = {"recall": recall} | ({} if single_images else {"decay": decay})
    statistics = {f"j_{name}": _mean_of(figure, regions) for name, figure in figures.items()}
    if contours:
        statistics["f_mean"] = dataset_mean(truth.layout, contours)
        statistics |= {f"f_{name}": _mean_of(figure, contours) for name, figure in figures.items()}
    if single_images:
        statistics |= _image_statistics(scores, suffix)
    return ProtocolScores(
        j_mean=dataset_mean(truth.layout, regions),
        sequences={name: sum(found) / len(found) for name, found in regions.items()},
        num_frames={name: len(found) for name, found in regions.items()},
        statistics=statistics,
    )


def _image_statistics(scores: pa.Table, suffix: str) -> dict[str, float]:
    """Returns the mean accuracy and F_beta of all images, and the maximum of their mean F_beta over the thresholds."""
    means = {name: float(np.mean(scores[f"{name}{suffix}"])) for name in ("accuracy", "f_beta")}
    curves = np.asarray(scores[f"{CURVE}{suffix}"].combine_chunks().flatten())
    return means | {"max_f_beta": float(curves.reshape(scores.num_rows, -1).mean(0).max())}


def _by_sequence(scores: pa.Table, column: str) -> dict[str, list[float]]:
    """Returns a column's scores by sequence, in frame order and without NaNs, or an empty dict if it is missing."""
    frames: dict[str, list[float]] = {}
    if column not in scores.column_names:
        return frames
    for name, score in zip(scores["sequence"].to_pylist(), scores[column].to_pylist(), strict=True):
        if not math.isnan(score):
            frames.setdefault(name, []).append(score)
    return frames


def _mean_of(statistic: Callable[[Sequence[float]], float], frames: Mapping[str, list[float]]) -> float:
    return sum(map(statistic, frames.values())) / max(len(frames), 1)


def _rows(scored: ScoredFrames, protocol: str) -> Iterator[dict[str, Any]]:
    """Yields a row for each frame, in which the requested protocol's scores also appear without a suffix."""
    frames = scored.frames
    for number, scores in enumerate(scored.scores):
        suffix = "" if "j" in scores else f"_{protocol}"
        asked = {name.removesuffix(suffix): score for name, score in scores.items() if name.endswith(suffix)}
        place = frames.masks[number] if frames.masks else None
        quality = place.quality if place else None
        yield {
            "sequence": frames.sequence,
            "frame_index": int(frames.frame_index[number]),
            "frame": frames.names[number],
            "f": math.nan,
            **asked,
            **scores,
            **({} if quality is None else {"quality": quality}),
        }
