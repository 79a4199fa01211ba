"""Runs `gwm evaluate` against true boxes or instances, and writes its scores, summary and report."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import compress
from typing import Any

import pyarrow as pa

from gwm.common.console import say
from gwm.common.errors import GwmError
from gwm.config import EvaluateConfig
from gwm.engine.executor import Executor
from gwm.engine.job import Job
from gwm.engine.resolve import for_workers
from gwm.engine.run import SharedOptions, open_run
from gwm.engine.workload import Workload
from gwm.extras.evaluate.asked_frames import count_skipped
from gwm.extras.evaluate.objects.classes import PairedClasses, class_scores, confusion
from gwm.extras.evaluate.objects.scores import COUNTS, ComparedImage, object_scores
from gwm.extras.evaluate.objects.stages import CompareGivenObjects, model_stage, units_of
from gwm.extras.evaluate.objects.truth import with_images
from gwm.extras.evaluate.own_examples import example_images, new_objects
from gwm.extras.evaluate.plan import IMAGES_AT_ONCE, evaluation_job
from gwm.extras.evaluate.predictions import Paired, Predictions, find_predictions
from gwm.extras.evaluate.report import extreme_frames, left_out_and_missing
from gwm.extras.evaluate.scoring_stage import score_units
from gwm.extras.evaluate.table import write_scores
from gwm.formats import ownership
from gwm.formats.confidences import written_min_confidence
from gwm.formats.record import read_record
from gwm.io import storage
from gwm.labels.truth.objects import ObjectTruth
from gwm.labels.truth.pictures import image_at
from gwm.media.legend import class_colours
from gwm.report.draw import draw_samples
from gwm.report.page import NAME, Block, Report, write_report
from gwm.report.training import OBJECT_FIGURES
from gwm.tracking.mlflow_logger import link_scored
from gwm_model.config import MIN_CONFIDENCE
from gwm_model.detector.objects import Category

HARMLESS_CONFIDENCE = 0.05
"""Leaving out the objects below this confidence hardly lowers AP."""


def evaluate_objects(config: EvaluateConfig, truth: ObjectTruth) -> dict[str, Any]:
    """Scores objects against true ones, writes scores.parquet (a row per image) and the report; returns the summary."""
    if config.protocol in ("paper", "oracle") or config.flow:
        option = "flow=" if config.flow else f"protocol={config.protocol}"
        raise GwmError(f"{option} is for true masks, and {config.data} has separate objects: leave it out.")
    predictions = None if config.masks is None else find_predictions(config.masks, config.decode)
    num_labelled = len(truth.images)
    if predictions is None:
        truth = with_images(truth, config)
        paired = Paired([], [], "")
    else:
        truth, paired = _paired(truth, predictions)
    num_skipped = count_skipped(num_labelled - len(truth.images), truth.counts.total(), config.masks)
    job = evaluation_job(config, (image_at(each.url) for each in truth.images), with_objects=True)
    truth, are_new = new_objects(truth, example_images(job.config), config.data, paired.pictures)
    places = [*compress(paired.places, are_new)]
    num_images = len(truth.images)
    counts = {"examples_left_out": are_new.count(False)}
    if predictions is not None:
        counts["missing_masks"] = predictions.count_missing(places, [each.path for each in truth.images])
        counts["skipped_frames"] = num_skipped
    units = units_of(truth, IMAGES_AT_ONCE, with_masks=truth.has_masks, places=places)
    classes = PairedClasses.of(_classes_of_model(job, predictions), truth, config.classes)
    say(f"gwm: scoring {truth.in_words(with_classes=classes.model_has_classes)}")
    if classes.warning:
        say(f"gwm: {classes.warning}")
    stage = CompareGivenObjects(job, predictions) if predictions else model_stage(for_workers(job))
    workload = Workload.of_images(num_images)
    with open_run(job, SharedOptions.of(config), workload) as run:
        with run.start(job, workload, unit="images", total=num_images) as running:
            link_scored(run.logger, job)
            scored = score_units(
                running.executor, stage, units, lambda unit: running.progress.advance(len(unit.images))
            )
            compared = [image for images in scored for image in images]
            if classes.names:
                compared = [*map(classes.applied_to, compared)]
                scores = class_scores(compared, classes.names, with_masks=truth.has_masks)
            else:
                scores = object_scores(compared, with_masks=truth.has_masks)
            rows = [
                {"image": name, **row} for name, row in zip(truth.short_names(), scores.images, strict=True)
            ]
            write_scores(running, pa.Table.from_pylist(rows), scores.means)
            values = {"dataset": truth.dataset, **scores.means, **truth.summary(), "classes": scores.classes}
            values |= {name: sum(row[name] for row in rows) for name in COUNTS}
            values |= classes.summary(scores) | counts
            values["f1_confidence"], warning = _about_confidences(config, compared)
            if warnings := [*filter(None, [paired.doubt, classes.warning, warning])]:
                values["warning"] = " ".join(warnings)
            summary = running.write_summary({"done": len(units)}, **values)
        if config.report.num_samples:
            _write_report(job, compared, rows, summary, classes.names, running.executor)
        else:
            ownership.delete_file(job.output.url, NAME)  # an earlier evaluation's report
        run.logger.log_result(summary)
    return summary


def _classes_of_model(job: Job[EvaluateConfig], predictions: Predictions | None) -> Sequence[Category]:
    """Returns the classes of the model that is scored, or of the one that made the scored output."""
    if predictions is not None:
        return predictions.changes.output.record.classes if predictions.changes else ()
    return job.model.classes if job.model else ()


def _paired(truth: ObjectTruth, predictions: Predictions) -> tuple[ObjectTruth, Paired]:
    """Pairs each labelled image with its mask, and returns the updated ground truth and the pairs.

    Labels that come without an image file get the still image that their mask was made from. Frames that the job
    skipped on purpose are left out.
    """
    paired = predictions.find_images([(each.path, each.url) for each in truth.images], truth.root)
    images = []
    for image, place, picture in zip(truth.images, paired.places, paired.pictures, strict=True):
        if not image.url and place and place.source and picture and picture.frame_index is None:
            images.append(image._replace(url=picture.source.url))
        else:
            images.append(image)
    are_asked = [not predictions.skips(picture) for picture in paired.pictures]
    places, pictures = [*compress(paired.places, are_asked)], [*compress(paired.pictures, are_asked)]
    return replace(truth, images=[*compress(images, are_asked)]), Paired(places, pictures, paired.doubt)


def _about_confidences(config: EvaluateConfig, compared: Sequence[ComparedImage]) -> tuple[float | None, str]:
    """Returns the confidence threshold of F1, and a warning if the way the masks were written lowers their AP.

    The threshold is None if the objects have no confidences. The warning is empty if there is no reason for one.
    """
    record = (
        None if config.masks is None or config.masks.lower().endswith(".zip") else read_record(config.masks)
    )
    if not any(image.has_confidences for image in compared):
        if record is None or record.number("write_objects"):
            return None, ""
        return None, (
            f"{config.masks} was written by gwm segment without write_objects=true, so the connected "
            "components of its masks were scored, and not the objects of an instance head."
        )
    written = 0.0 if record is None else written_min_confidence(record)
    warning = (
        f"{config.masks} has no objects below min_confidence={written:g}, which cuts AP short: for the full AP, score "
        "the model instead, or run gwm segment with min_confidence=0."
    )
    return max(written, MIN_CONFIDENCE), warning if written > HARMLESS_CONFIDENCE else ""


def _write_report(
    job: Job[EvaluateConfig],
    compared: Sequence[ComparedImage],
    rows: Sequence[Mapping[str, Any]],
    summary: Mapping[str, Any],
    class_names: Sequence[str],
    executor: Executor,
) -> None:
    config, lowest = job.config, summary["f1_confidence"]
    f1s = {("", place): row["f1"] for place, row in enumerate(rows) if compared[place].has_prediction}
    chosen = extreme_frames(f1s, config.report.num_samples)
    legend = class_colours(class_names)
    samples = [compared[place].sample(rows[place]["image"], rows[place]["f1"], legend) for _, place in chosen]
    figures = [
        (label, f"{100 * summary[name]:.1f}") for name, label in OBJECT_FIGURES.items() if name in summary
    ]
    if class_names:
        figures.append(("box AP50 without regard to classes", _per_cent(summary["ap50_without_classes"])))
        about_classes = "Both are means over the classes of the ground truth."
        class_blocks = [_class_block(summary["classes"]), _confusion_block(compared, class_names)]
    else:
        about_classes = "All categories count as one."
        class_blocks = [_recall_block(summary["classes"])]
    report = Report(
        title="Scores of objects",
        lead="AP is COCO's average precision, the mean over IoUs from 0.5 to 0.95, and AP50 is that at 0.5. "
        f"{about_classes} The samples are the images with the lowest and the highest F1.",
        warning=summary.get("warning", ""),
        headline=(f"{100 * summary['ap50']:.1f}", "box AP50, per cent"),
        blocks=[
            Block(
                title="Scores",
                text="The objects have no confidences: they are the connected components of each mask."
                if lowest is None
                else f"F1, precision, recall and the samples count objects with a confidence of {lowest:g} or more.",
                header=("score", "per cent"),
                rows=[*figures, ("mean error of an image's count", f"{100 * summary['count_error']:.1f}")],
            ),
            *class_blocks,
        ],
        facts={
            "scored": f"objects of {config.model}" if config.masks is None else config.masks,
            "ground truth": config.data,
            "split": summary["split"],
            **{name.replace("_", " "): f"{summary[name]:,}" for name in ("images", "empty_images", *COUNTS)},
            **left_out_and_missing(summary),
            **{f"ignored {name}": f"{count:,}" for name, count in summary["ignored"].items()},
            "gwm": summary["version"],
        },
        samples=draw_samples(samples, config.decode, None, executor=executor),
        ranked_by="F1",
        legend=legend,
        commands=[summary],
    )
    write_report(storage.join(job.output.url, NAME), report)


def _recall_block(classes: Mapping[str, Mapping[str, Any]]) -> Block:
    rows = [
        (name, f"{scores['true_objects']:,}", _per_cent(scores["recall"])) for name, scores in classes.items()
    ]
    return Block(title="Classes", header=("class", "true objects", "recall, per cent"), rows=rows)


def _class_block(classes: Mapping[str, Mapping[str, Any]]) -> Block:
    rows = []
    for name, scores in classes.items():
        counts = [f"{scores[key]:,}" for key in ("true_objects", "found_objects")]
        shares = [_per_cent(scores[key]) for key in ("ap50", "ap", "recall")]
        rows.append((name, *counts, *shares))
    return Block(
        title="Classes",
        text="The scores are in per cent. A class without true objects has none.",
        header=("class", "true objects", "found objects", "box AP50", "box AP", "recall"),
        rows=rows,
    )


def _confusion_block(compared: Sequence[ComparedImage], names: Sequence[str]) -> Block:
    counts = confusion(compared)
    rows = [(true, *(f"{counts[true, found]:,}" for found in (*names, None))) for true in names]
    rows.append(("(no object)", *(f"{counts[None, found]:,}" for found in names), ""))
    return Block(
        title="Confusion matrix",
        text="Each row is a true class, and the columns count the classes that were found for its objects, at an IoU "
        "of 0.5. The last row counts the found objects that match no true one.",
        header=("true class", *names, "(missed)"),
        rows=rows,
    )


def _per_cent(share: float | None) -> str:
    return "" if share is None else f"{100 * share:.1f}"
