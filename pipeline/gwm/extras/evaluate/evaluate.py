"""Runs `gwm evaluate`, which scores masks, objects, tracks or a segmenter against ground truth with Ray Data.

Where the second argument is flow or masks instead, `unlabelled/` does the work.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from gwm.common.console import printable, say
from gwm.common.errors import GwmError
from gwm.config import EvaluateConfig, ExportConfig
from gwm.engine.marking import marks_output
from gwm.engine.resolve import for_workers, resolve
from gwm.engine.run import SharedOptions, open_run
from gwm.engine.workload import Workload
from gwm.extras.evaluate.asked_frames import AskedFrames, count_skipped
from gwm.extras.evaluate.layouts import MOT, has_tracks, missing_sentence, read_layout
from gwm.extras.evaluate.objects.evaluate import evaluate_objects
from gwm.extras.evaluate.objects.truth import find_object_truth
from gwm.extras.evaluate.own_examples import example_images, new_frames
from gwm.extras.evaluate.plan import (
    LAYOUT,
    FramesToScore,
    ScoredFrames,
    check_inputs,
    count_official,
    evaluation_job,
    image_files,
    plan_scores,
)
from gwm.extras.evaluate.predictions import changes_of, find_predictions
from gwm.extras.evaluate.report import write_evaluate_report
from gwm.extras.evaluate.score_sequence import ScoreMasks
from gwm.extras.evaluate.scoring_stage import ScoreSequence, score_units
from gwm.extras.evaluate.table import (
    doubts,
    protocol_means,
    quality_correlation,
    score_metrics,
    score_summary,
    score_table,
    write_scores,
)
from gwm.extras.evaluate.unlabelled.agreement import compare_masks
from gwm.extras.evaluate.unlabelled.kinds import unlabelled_kind
from gwm.formats import ownership
from gwm.formats.dataset import kind_of
from gwm.formats.names import video_folder
from gwm.io import storage
from gwm.report.page import NAME
from gwm.tracking.mlflow_logger import link_scored


@marks_output
def evaluate(config: EvaluateConfig) -> dict[str, Any]:
    """Scores masks, objects, tracks or a model by what `data` holds, writes scores.parquet, and returns the summary."""
    check_inputs(config)
    kind = unlabelled_kind(config)
    if kind == "masks":
        return compare_masks(config)
    if kind == "flow":
        from gwm.extras.evaluate.unlabelled.on_flow import evaluate_on_flow  # needs torch

        return evaluate_on_flow(config)
    if has_tracks(config.dataset, config.data):
        if config.classes:
            raise GwmError(
                f"classes= chooses among boxes or instances, and {config.data} has tracks: leave it out."
            )
        return evaluate_tracks(config)
    if objects := find_object_truth(config.dataset, config.data, config.classes):
        return evaluate_objects(config, objects)
    return evaluate_masks(config)


def evaluate_masks(config: EvaluateConfig) -> dict[str, Any]:
    """Scores masks or a model against true masks, writes a row for each frame, and returns the summary."""
    truth = read_layout(config.dataset, config.data)
    predictions = None if config.masks is None else find_predictions(config.masks, config.decode)
    annotated = plan_scores(config, truth, predictions)
    num_asked = sum(sum(frames.in_official) for frames in annotated)
    num_skipped = count_skipped(count_official(truth) - num_asked, num_asked, config.masks)
    job = evaluation_job(config, image_files(annotated), (frames.sequence for frames in annotated))
    planned = new_frames(annotated, example_images(job.config), config.data, predictions)
    titles = [title for frames in planned for title in frames.titles]
    counts = {"examples_left_out": sum(len(frames.names) for frames in annotated) - len(titles)}
    if predictions is not None:
        places = [place for frames in planned for place in frames.masks]
        counts["missing_masks"] = predictions.count_missing(places, titles)
        counts["skipped_frames"] = num_skipped
    if truth.missing:
        say(f"gwm: {missing_sentence(truth, config.data)}")

    stage: ScoreSequence[FramesToScore, ScoredFrames]
    if predictions is None:
        from gwm.extras.evaluate.score_model import model_stage  # needs torch, which takes seconds

        stage = model_stage(for_workers(job))
    else:
        stage = ScoreMasks(job, predictions)
    num_frames = len(titles)
    are_videos = all(frames.is_video for frames in planned)
    workload = Workload.of_frames(num_frames) if are_videos else Workload.of_images(num_frames)
    with open_run(job, SharedOptions.of(config), workload) as run:
        with run.start(job, workload, unit="frames", total=num_frames) as running:
            link_scored(run.logger, job)
            scored = score_units(
                running.executor,
                stage,
                planned,
                on_done=lambda frames: running.progress.advance(len(frames.names), sequence=frames.sequence),
            )
            table = score_table(scored, config.protocol)
            means = protocol_means(table, truth, config.protocol)
            write_scores(running, table, score_metrics(means))
            num_resized = sum(some.num_resized for some in scored)
            scores = score_summary(means, truth) | quality_correlation(table) | counts
            if warning := " ".join(doubts(table)):
                scores["warning"] = warning
            summary = running.write_summary({"done": len(scored)}, **scores, resized_masks=num_resized)
        write_evaluate_report(job.config, scored, table, summary, executor=running.executor)
        run.logger.log_result(summary)
    return summary


def evaluate_tracks(config: EvaluateConfig) -> dict[str, Any]:
    """Scores tracks against MOTChallenge ground truth, writes a row for each sequence, and returns the summary.

    The tracks come from an output of `gwm segment` or from MOTChallenge files. A sequence without any scores 0.
    """
    # These need scipy, which is slow to import.
    from gwm.extras.evaluate.mot_files import counted, find_mot_files, paired, parse_mot, read_mot
    from gwm.extras.evaluate.track_metrics import SCORES, track_scores

    if config.masks is None:
        raise GwmError(
            f"{config.data} contains tracks, which a model cannot be scored against: score an output of gwm "
            "segment with write_objects=true."
        )
    truth, files, tracks = find_mot_files(config.data), {}, {}
    if kind_of(config.masks) is None:
        files = find_mot_files(config.masks)
    else:
        tracks = _current_tracks(config)
    names = [*files, *tracks]
    is_one_pair = len(names) == 1 and not storage.is_folder(config.data)
    if not (pairs := dict.fromkeys(truth, names[0]) if is_one_pair else paired(truth, names)):
        raise GwmError(
            f"No sequence of {config.data}, such as {printable(min(truth))}, has the same name as one of "
            f"{config.masks}, such as {printable(names[0])}."
        )
    missing = sorted(truth.keys() - pairs)
    _say_without_tracks(missing, len(truth), config.masks)
    job = resolve("evaluate", config, None, layout=LAYOUT, has_network=False)
    workload, rows = Workload.of_images(0), list[dict[str, Any]]()
    num_skipped = 0
    with (
        open_run(job, SharedOptions.of(config), workload) as run,
        run.start(job, workload, unit="videos", total=len(truth)) as running,
    ):
        link_scored(run.logger, job)
        for name, url in truth.items():
            true, other = read_mot(url), pairs.get(name, "")
            if other in tracks:
                found = tracks[other].rows(other)
                asked, skipped = tracks[other].without_skipped(true)
            else:
                found = read_mot(files[other]) if other in files else parse_mot("", name)
                asked, skipped = true, 0
            num_skipped += skipped
            if len(asked) or not skipped:
                rows.append({"sequence": name, **track_scores(*counted(asked, found))})
            running.progress.advance()
        count_skipped(num_skipped, len(rows), config.masks)
        ownership.delete_file(job.output.url, NAME)  # an earlier evaluation's report
        means: dict[str, Any] = {name: fmean(row[name] for row in rows) for name in SCORES}
        write_scores(running, pa.Table.from_pylist(rows), means)
        sequences = {row["sequence"]: row["hota"] for row in rows}
        left_out: dict[str, Any] = {"missing_sequences": missing, "skipped_frames": num_skipped}
        return running.write_summary(
            {"done": len(rows)}, dataset=MOT, **means, sequences=sequences, **left_out
        )


def _say_without_tracks(missing: list[str], num_sequences: int, masks: str) -> None:
    if missing:
        say(
            f"gwm: {len(missing):,} of {num_sequences:,} sequences, such as {printable(missing[0])}, have no tracks in "
            f"{masks}, so their objects count as missed."
        )


class _Tracks(NamedTuple):
    """The tracks of one video in an output of `gwm segment`."""

    clips: list[Iterator[bytes]]
    """The lines in MOTChallenge's format of each of its clips, or of the whole video."""
    skips: Callable[[int], bool]
    """Whether the job skipped a frame on purpose. Unlike in MOTChallenge, frames count from 0."""

    def rows(self, name: str) -> np.ndarray:
        """Returns the boxes of all clips as the rows of one MOTChallenge file of this name."""
        from gwm.extras.evaluate.mot_files import joined_clips, parse_mot  # it needs scipy

        return joined_clips(parse_mot(b"".join(lines).decode(), name) for lines in self.clips)

    def without_skipped(self, true: np.ndarray) -> tuple[np.ndarray, int]:
        """Returns the true rows of the frames that the job was asked for, and the number of the other frames."""
        from gwm.extras.evaluate.mot_files import FRAME

        skipped = [frame for frame in np.unique(true[:, FRAME]) if self.skips(int(frame) - 1)]
        return true[~np.isin(true[:, FRAME], skipped)], len(skipped)


def _current_tracks(config: EvaluateConfig) -> dict[str, _Tracks]:
    """Returns the tracks in an output of `gwm segment`, by sequence.

    Raises GwmError if a video has been replaced since it was segmented.
    """
    from gwm.extras.export.shards import CheckedExport
    from gwm.extras.recordings.export.mot import FRAMES_FOLDER, mot_lines, mot_sequences

    changes = changes_of(str(config.masks), config.decode)
    if sentence := changes.sentence("replaced", "so the tracks are out of date"):
        raise GwmError(sentence)
    export = ExportConfig(format=MOT, masks=config.masks, output=config.output, decode=config.decode)
    export = CheckedExport.of(export, changes, ("moved", "repeated"))
    asked = AskedFrames(changes, config.decode)
    tracks: dict[str, _Tracks] = {}
    for name, masks in mot_sequences(export, Counter()):
        video = asked.video_of(masks.name)
        sequence = name if video == masks.name else video_folder(video).removesuffix(f"/{FRAMES_FOLDER}")
        tracks.setdefault(sequence, _Tracks([], partial(asked.skips, asked.inputs_in(video))))
        tracks[sequence].clips.append(mot_lines(masks, export, Counter()))
    return tracks
