"""Runs `gwm evaluate MODEL FLOW`, which scores a model by the overlap of its masks with pseudo-labels.

It is the comparison of `training/held_out.py`, for any model. A video's frames and pseudo-labels do not depend on the
model, so two models that are scored on the same videos can be compared.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple, cast

import numpy as np
import pyarrow as pa

from gwm.common.console import counted
from gwm.common.errors import GwmError
from gwm.common.fingerprint import digest
from gwm.config import EvaluateConfig
from gwm.engine.resolve import for_workers
from gwm.engine.run import SharedOptions, open_run
from gwm.engine.workload import Workload
from gwm.extras.evaluate.plan import evaluation_job
from gwm.extras.evaluate.scoring_stage import score_units
from gwm.extras.evaluate.table import write_scores
from gwm.extras.evaluate.unlabelled.score_video import ScoredVideo, VideoToScore, model_stage
from gwm.formats import ownership
from gwm.formats.flow_reader import FlowDataset, open_training_flow
from gwm.formats.gain import Gain, gain_interval
from gwm.formats.manifest import name_hash
from gwm.formats.model import Model
from gwm.formats.seen_videos import are_seen, seen_by
from gwm.io import storage
from gwm.report.page import NAME, Block, Report, Sample, write_report
from gwm.report.training import VIDEOS_LISTED, figures_and_gain
from gwm.tracking.mlflow_logger import link_scored
from gwm.training.held_out import MAX_FRAMES
from gwm.training.split import with_recordings
from gwm_model.images import anchor_positions
from gwm_model.provenance import UNRECORDED

MIN_FRAMES_OF_A_VIDEO = 4
"""The videos share MAX_FRAMES frames, but each has at least these."""
MAX_VIDEOS = 1024
"""No more videos are scored: the interval is then about a point wide on each side."""
TITLES = ("pseudo-label", "built-in mask", "model's mask")


class _Overlaps(NamedTuple):
    """Mean IoUs with the pseudo-labels."""

    builtin: float
    model: float


def evaluate_on_flow(config: EvaluateConfig) -> dict[str, Any]:
    """Scores a model on the videos of a flow dataset that it has not seen, and returns the summary."""
    _check_inputs(config)
    if config.refine.method == "auto":  # as in training, since pseudo-labels have no fine outlines
        config = replace(config, refine=replace(config.refine, method="none"))
    flow = with_recordings(open_training_flow(config.data))
    job = evaluation_job(config, (), [flow.content_digest()])
    model = cast("Model", job.model)
    seen = seen_by(model.url)
    new_flow = flow.of_videos(~are_seen(flow, seen))
    if not new_flow.num_frames:
        raise GwmError(
            f"{config.model}, or a model that it started from, has trained on all videos of {config.data}, so their "
            "scores would say nothing of new ones: run gwm prepare on other videos."
        )
    num_frames = max(MIN_FRAMES_OF_A_VIDEO, math.ceil(MAX_FRAMES / flow.num_recordings()))
    units = [*_units(new_flow, num_frames)]
    num_left_out = flow.num_recordings() - new_flow.num_recordings()

    stage = model_stage(for_workers(job), model)
    workload = Workload.of_frames(len(units) * num_frames)
    with open_run(job, SharedOptions.of(config), workload) as run:
        with run.start(job, workload, unit="videos", total=len(units)) as running:
            link_scored(run.logger, job)
            for part in flow.parts():
                run.logger.log_dataset(part.dataset.url, part.shards, context="evaluation")
            scored = score_units(running.executor, stage, units, lambda _unit: running.progress.advance())
            moving = sorted(video for video in scored if video.frames)
            if not moving:
                raise GwmError(
                    f"Nothing was seen to move in the videos of {config.data}, so there is nothing to score."
                )
            scores = _scores(moving)
            rows = [
                {"recording": video.source, **each._asdict()}
                for video in moving
                for each in sorted(video.frames)
            ]
            write_scores(running, pa.Table.from_pylist(rows), _metrics(scores))
            warning = _warning(num_left_out, len(moving), is_recorded=UNRECORDED not in seen)
            summary = running.write_summary(
                {"done": len(scored)},
                pseudo_labels=scores,
                videos_left_out=num_left_out,
                motionless_videos=len(scored) - len(moving),
                **({"warning": warning} if warning else {}),
            )
        _write_report(config, moving, summary)
        run.logger.log_result(summary)
    return summary


def _check_inputs(config: EvaluateConfig) -> None:
    if config.model is None:
        raise GwmError(
            f"{config.data} is optical flow, on which only a model can be scored, and {config.masks} is none."
        )
    if config.images or config.flow:
        raise GwmError(
            f"{config.data} is optical flow, which has its own frames: leave images= and flow= out."
        )


def _units(flow: FlowDataset, num_frames: int) -> list[VideoToScore]:
    """Returns a unit of work for each recording, or for the MAX_VIDEOS of them that their names choose."""
    recording_by_shard = flow.recording_ids()[flow.index.videos]
    videos = {
        recording: flow.index.video_names[recording] for recording in np.unique(recording_by_shard).tolist()
    }
    chosen = sorted(videos, key=lambda recording: name_hash(videos[recording]))[:MAX_VIDEOS]
    return [
        VideoToScore(
            source=videos[recording],
            flow=flow.of_shards(np.flatnonzero(recording_by_shard == recording)),
            num_frames=num_frames,
        )
        for recording in chosen
    ]


def _overlaps(video: ScoredVideo) -> _Overlaps:
    return _Overlaps(
        builtin=fmean(frame.overlap_builtin for frame in video.frames),
        model=fmean(frame.overlap for frame in video.frames),
    )


def _scores(videos: Sequence[ScoredVideo]) -> dict[str, Any]:
    """Returns the summary's `pseudo_labels`: both models' means over the videos, and the interval of the gain."""
    overlaps = [*map(_overlaps, videos)]
    gains = [each.model - each.builtin for each in overlaps]
    frames = (f"{frame.video} {frame.frame_index}" for video in videos for frame in video.frames)
    return {
        "trained": round(fmean(each.model for each in overlaps), 4),
        "builtin": round(fmean(each.builtin for each in overlaps), 4),
        "gain_interval": gain_interval(fmean(gains), gains, fmean),
        "videos": len(videos),
        "num_frames": sum(len(video.frames) for video in videos),
        "frames_digest": digest(dict.fromkeys(frames))[:8],
    }


def _metrics(scores: Mapping[str, Any]) -> dict[str, float]:
    return {
        "overlap": scores["trained"],
        "overlap_builtin": scores["builtin"],
        **Gain.of(scores).metrics("overlap"),
    }


def _warning(num_left_out: int, num_scored: int, *, is_recorded: bool) -> str:
    sentences = []
    if num_left_out:
        sentences.append(
            f"The score leaves out {counted(num_left_out, 'video')} on which the model or an ancestor has trained, "
            f"and is about the other {num_scored:,}. Compare it only with a score on the same frames, which has the "
            "same frames_digest."
        )
    if not is_recorded:
        sentences.append(
            "Not all videos on which the model has trained are on record. If some are among these, the score is "
            "too high."
        )
    return " ".join(sentences)


def _write_report(config: EvaluateConfig, videos: Sequence[ScoredVideo], summary: Mapping[str, Any]) -> None:
    """Writes report.html beside the scores. With `report.num_samples=0`, it deletes an earlier report instead."""
    if config.report.num_samples == 0:
        ownership.delete_file(config.output, NAME)
        return
    scores = summary["pseudo_labels"]
    worst_first = sorted(videos, key=lambda video: _overlaps(video).model)
    shown = [worst_first[position] for position in anchor_positions(len(videos), config.report.num_samples)]
    table = Block(
        title="Videos that fit worst",
        text=f"Over all videos, the gain over the built-in model is {Gain.of(scores).in_words()}. scores.parquet has "
        "every frame.",
        header=("video", "built-in model", "model", "gain"),
        rows=[(video.source, *figures_and_gain(*_overlaps(video))) for video in worst_first[:VIDEOS_LISTED]],
    )
    frames = Block(
        title="Frames",
        text="The videos are sorted from the worst to the best, and each is shown by its worst frame. If the "
        "pseudo-labels mark the wrong thing, so does the score.",
        samples=[
            Sample(
                name=video.frames[0].video,
                frame_index=video.frames[0].frame_index,
                pictures=dict(zip(TITLES, video.pictures, strict=True)),
            )
            for video in shown
        ],
    )
    report = Report(
        title="Overlap with pseudo-labels",
        lead="Pseudo-labels mark what moves. Their overlap with the masks compares models on the same videos, but it "
        "is not an estimate of J (IoU with true masks).",
        headline=(
            f"{100 * scores['trained']:.1f}",
            f"per cent; the built-in model has {100 * scores['builtin']:.1f}",
        ),
        warning=summary.get("warning", ""),
        blocks=[table, frames],
        facts={
            "model": str(config.model),
            "flow": config.data,
            "frames": f"{scores['num_frames']:,} in {counted(scores['videos'], 'video')}",
            "frames_digest": scores["frames_digest"],
            "videos left out, as the model has seen them": f"{summary['videos_left_out']:,}",
            "videos in which nothing moves": f"{summary['motionless_videos']:,}",
        },
        commands=[summary],
    )
    write_report(storage.join(config.output, NAME), report)
