"""The report of gwm train: whether training helped, whether more videos would, and where the model fits worst."""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from gwm.common.console import counted, version
from gwm.common.fingerprint import digest
from gwm.config import DecodeLimits, TrainConfig
from gwm.formats.comparison import KEPT_SHARE, MASKS, MAX_SUGGESTED, HeldOutComparison, read_held_out_frames
from gwm.formats.gain import Gain
from gwm.formats.instance_record import PICTURES, InstanceRecord, picture_urls, read_instance_record
from gwm.io import storage
from gwm.report.curves import History, history_curve
from gwm.report.draw import draw_samples
from gwm.report.page import NAME, Block, Report, Sample, update_report
from gwm_model.images import anchor_positions

LEAST_GAIN = 0.01
"""A gain in overlap below this counts as no gain."""
VIDEOS_LISTED = 10
FEW_VIDEOS = 10
"""With fewer videos than this, which videos a probe is trained or scored on matters more than how many."""
MAX_VALIDATION_SAMPLES = 12
MASK_OF_A_PROBE = (
    " The trained mask is that of the linear probe which has not seen the video. It can be empty where the model "
    "itself, which has seen the video, agrees well with the motion."
)
HELD_OUT_CURVES = {
    "trained model": "held_out_trained",
    "built-in model": "held_out_builtin",
    "initial model": "held_out_initial",
}
OBJECT_FIGURES = {
    "ap50": "box AP50",
    "ap": "box AP",
    "mask_ap50": "mask AP50",
    "mask_ap": "mask AP",
    "f1": "F1 at IoU 0.5",
    "precision": "precision",
    "recall": "recall",
}
"""The scores of separate objects, and what people read."""


def validation_measure(validation: Mapping[str, Any]) -> str:
    """Returns the metric that compares the built-in and trained models: "AP50" for objects, else "J" (mask IoU)."""
    return "AP50" if "objects" in validation else "J"


def no_gain_warning(comparison: HeldOutComparison | None, validation: Mapping[str, Any] | None) -> str:
    """Returns a warning if training did not measurably help, else "". Ground truth decides if there is any."""
    if validation is not None:
        gain = Gain.of(validation)
        where = f"{validation_measure(validation)} on the validation images"
    elif comparison is not None:
        gain = Gain.of(comparison.summary())
        where = f"the overlap with pseudo-labels on {_own_videos(comparison)}"
    else:
        return ""
    if gain.amount >= LEAST_GAIN:
        return ""
    return (
        f"Training did not measurably help on new scenes: {where} is {100 * gain.trained:.1f}, and "
        f"{100 * gain.baseline:.1f} with the built-in model, a gain of {gain.in_words()}. Train on more videos of "
        "different scenes in which your objects move, or run gwm segment with model=builtin."
    )


def no_gain_over_initial_warning(comparison: HeldOutComparison | None) -> str:
    """Returns a warning if a model is not measurably better than the one that its training started from, else ""."""
    compared = comparison.over_initial() if comparison else None
    if comparison is None or compared is None or (gain := Gain.of(compared)).amount >= LEAST_GAIN:
        return ""
    return (
        f"The model is not measurably better than its initial model: the overlap with pseudo-labels on "
        f"{_own_videos(comparison)} is {100 * gain.trained:.1f}, and {100 * gain.baseline:.1f} with the "
        f"initial model, a gain of {gain.in_words()}."
    )


def _own_videos(comparison: HeldOutComparison) -> str:
    return f"{counted(len(comparison.videos), 'held-out video')} of this training"


def write_training_report(
    config: TrainConfig,
    summary: Mapping[str, Any],
    comparison: HeldOutComparison | None,
    history: History,
    samples: Sequence[Sample] = (),
) -> None:
    """Writes report.html beside the model, unless the existing report is up to date.

    `samples` are the validation images with their objects, from the worst to the best.
    """
    if config.report.num_samples == 0:
        return
    results = [summary.get(key) for key in ("validation", "held_out", "loss", "warning")]
    shown = json.dumps([*results, config.flow, version()])

    def content() -> Report:
        gain = summary.get("validation") or summary.get("over_initial") or summary.get("held_out")
        return Report(
            title="Training",
            lead="The model was trained on the motion in videos, without labels. This page compares it with the "
            "built-in model on scenes that it was not trained on.",
            headline=_headline(Gain.of(gain)) if gain else None,
            warning=summary.get("warning", ""),
            rests_on=summary.get("rests_on", {}),
            blocks=[*_blocks(config, summary, comparison, history, samples)],
            facts={"flow": config.flow, "frames": f"{summary['frames']:,}", "steps": f"{summary['steps']:,}"},
        )

    update_report(storage.join(config.output, NAME), digest({"shown": shown}), content)


def _headline(gain: Gain) -> tuple[str, str]:
    """Returns a gain as a report's headline figure and its caption."""
    caption = ", ".join(
        filter(None, [f"points over the {gain.baseline_name} model", gain.interval_in_words()])
    )
    return f"{100 * gain.amount:+.1f}", caption


def _blocks(
    config: TrainConfig,
    summary: Mapping[str, Any],
    comparison: HeldOutComparison | None,
    history: History,
    validated: Sequence[Sample],
) -> Iterator[Block]:
    validation = summary.get("validation")
    if "over_initial" in summary:
        yield _initial_model_block(summary["over_initial"], summary.get("new_videos"))
    yield _comparison_block(comparison, validation, is_continued=config.initial_model is not None)
    if validated:
        yield _objects_block(validated, min(config.report.num_samples, MAX_VALIDATION_SAMPLES))
    if (record := read_instance_record(config.output)) and record.ap50 is not None:
        yield _instances_block(config.output, record)
    if comparison is not None and comparison.by_num_videos:
        yield _more_videos_block(comparison)
    if threshold := (validation or summary.get("held_out") or {}).get("min_object_score"):
        threshold = min(threshold, MAX_SUGGESTED)  # earlier versions stored higher ones
        yield Block(
            title="Finding these objects in a corpus",
            text=f"Each mask has an object_score. min_object_score={threshold:g} keeps at least "
            f"{100 * KEPT_SHARE:.0f} % of the {'validation images' if validation else 'held-out frames'} that show an "
            "object, and allows for images of other cameras, which score lower. With it, gwm segment gives images with "
            "a lower score an empty mask, and gwm export leaves them out. Some images of other things still pass, so "
            "try the value with gwm export first.",
        )
    lines = {name: key for name, key in HELD_OUT_CURVES.items() if any(key in values for values in history)}
    curves = {
        "Overlap with the pseudo-labels of held-out videos, in per cent": history_curve(
            history, lines, factor=100
        ),
        "Training loss": history_curve(history, {"loss": "loss"}),
    }
    if drawn := {title: curve for title, curve in curves.items() if curve}:
        yield Block(title="Curves", curves=drawn)
    if comparison is not None and (samples := held_out_samples(config.output)):
        yield Block(
            title="Held-out frames",
            text="The frames are sorted from the worst trained mask to the best, and shown without postprocessing. If "
            "the pseudo-labels mark the wrong thing, the videos are the cause, and more steps will not help."
            + MASK_OF_A_PROBE
            * comparison.is_cross_validated,
            samples=samples,
        )
    yield from _worst_videos_block(comparison, summary.get("video_agreements", {}))


def _objects_block(samples: Sequence[Sample], count: int) -> Block:
    chosen = [samples[place] for place in anchor_positions(len(samples), count)]
    return Block(
        title="Objects in the validation images",
        text="These are the objects that gwm segment writes with write_objects=true, each with its box and, if the "
        "model has an instance head, its confidence. The images are sorted from the worst to the best.",
        samples=sorted(draw_samples(chosen, DecodeLimits(), None), key=lambda each: each.score or 0.0),
    )


def _instances_block(model: str, record: InstanceRecord) -> Block:
    stored = ([*map(storage.read_if_present, picture_urls(model, at))] for at in range(len(record.frames)))
    return Block(
        title="Objects in held-out frames",
        text=f"{record.choice()} These frames were not trained on, and the head has a box AP50 of "
        f"{100 * (record.ap50 or 0):.0f} against their labels, which come from motion and can be wrong too. Dark "
        "regions do not count, and the worst frame comes first. If the labels are not the objects that you mean, give "
        "gwm segment a few images with boxes as examples=.",
        samples=[
            Sample(
                name=video, frame_index=index, pictures=dict(zip(PICTURES, filter(None, own), strict=True))
            )
            for (video, index), own in zip(record.frames, stored, strict=True)
            if all(own)
        ],
    )


def held_out_samples(model: str) -> list[Sample]:
    """Returns a model's saved held-out frames, with pictures of the pseudo-label and of each model's mask."""
    return [
        Sample(name=video, frame_index=index, pictures=dict(zip(MASKS, pictures, strict=False)))
        for video, index, pictures in read_held_out_frames(model)
    ]


def _initial_model_block(compared: Mapping[str, Any], num_new: int | None) -> Block:
    text = f"The gain over the initial model is {Gain.of(compared).in_words()}."
    if num_new is not None:
        text += (
            f" The held-out videos are among the {num_new:,} on which neither the initial model nor one before it "
            "has trained."
        )
    measure = f"overlap with pseudo-labels in {counted(compared['videos'], 'held-out video')}"
    return Block(
        title="Is it better than the initial model?",
        text=text,
        header=("per cent", "initial model", "trained model", "gain"),
        rows=[(measure, *figures_and_gain(compared["initial"], compared["trained"]))],
    )


def _comparison_block(
    comparison: HeldOutComparison | None, validation: Mapping[str, Any] | None, *, is_continued: bool
) -> Block:
    rows, notes = [], []
    if validation is not None and "objects" in validation:
        builtin, trained = (validation["objects"][name] for name in ("builtin", "trained"))
        rows += [
            (label, *figures_and_gain(builtin[name], trained[name]))
            for name, label in OBJECT_FIGURES.items()
            if name in trained
        ]
        notes.append(
            f"AP and F1 compare the objects with the true ones of {counted(validation['images'], 'validation image')}. "
            "A model without an instance head, such as the built-in one, is scored by its masks' connected components."
        )
    elif validation is not None:
        measure = f"J against the true masks of {counted(validation['images'], 'validation image')}"
        rows.append((measure, *figures_and_gain(validation["builtin"], validation["trained"])))
    if validation is not None:
        notes.append(f"The gain in {validation_measure(validation)} is {Gain.of(validation).in_words()}.")
    if comparison is not None:
        measure = f"overlap with pseudo-labels in {counted(len(comparison.videos), 'held-out video')}"
        rows.append((measure, *figures_and_gain(comparison.builtin, comparison.trained)))
        notes.append(
            "There are few videos, so the model was trained on all of them. The figure comes from cross-validation: "
            "linear probes were trained beside the model, each without some of the videos, and scored on those."
            if comparison.is_cross_validated
            else "The held-out videos never entered this training."
        )
        notes.append(f"The gain in overlap is {Gain.of(comparison.summary()).in_words()}.")
        notes.append(
            "Pseudo-labels mark what moves, so this overlap can tell a large gain from a small one, but it is not an "
            "estimate of J (IoU with true masks)."
        )
    else:
        notes.append(
            "No video could be held out. The default model needs two videos with motion for that, and MaskFormer on "
            "the default backbone needs 64. Clips, copies and resolutions of one video count as one."
            + " Videos on which the initial model has trained do not count."
            * is_continued
        )
    if rows:
        notes.append("If an interval includes 0, the choice of videos or images alone may explain that gain.")
    if validation is None:
        notes.append(
            "For real J, run the same command with validation=FOLDER, which has images/ and their masks/. For AP, give "
            "it boxes in COCO's or YOLO's format."
        )
    header = ("per cent", "built-in model", "trained model", "gain")
    return Block(title="Did training help?", text=" ".join(notes), header=header, rows=rows)


def _more_videos_block(comparison: HeldOutComparison) -> Block:
    (_, quarter), (_, half), (num_videos, whole) = comparison.by_num_videos
    title = "Would more videos help?"
    if min(num_videos, len(comparison.videos)) < FEW_VIDEOS:
        return Block(
            title=title,
            text="The videos for training or the held-out ones are too few to tell: it matters more which videos these "
            "are than how many.",
        )
    if quarter - half >= LEAST_GAIN and whole - half >= LEAST_GAIN:
        verdict = (
            "Half of the videos did worse than a quarter, so it matters more which videos these are than how many, "
            "and the curve cannot tell whether more would help."
        )
    elif whole - half >= LEAST_GAIN:
        verdict = "Half of the videos would have done worse, so more videos are likely to help."
    else:
        share = "A quarter" if whole - quarter < LEAST_GAIN else "Half"
        verdict = (
            f"{share} of the videos would have done as well, so more videos like these are unlikely to help."
        )
    return Block(
        title=title,
        text=f"{verdict} Each row is a linear probe that was trained beside the model on a share of the videos "
        "that it is not scored on.",
        header=("trained on", "built-in model", "probe", "gain"),
        rows=[
            (f"{share}: {counted(count, 'video')}", *figures_and_gain(comparison.builtin, value))
            for share, (count, value) in zip(
                ("a quarter", "half", "all others"), comparison.by_num_videos, strict=True
            )
        ],
    )


def _worst_videos_block(
    comparison: HeldOutComparison | None, agreements: Mapping[str, float]
) -> Iterator[Block]:
    title = "Videos that fit worst"
    if comparison is not None:
        worst = sorted(comparison.videos.items(), key=lambda video: video[1][1])[:VIDEOS_LISTED]
        yield Block(
            title=title,
            text="These held-out videos have the lowest overlap. Check whether your object is what moves in them.",
            header=("video", "built-in model", "trained model", "gain"),
            rows=[(name, *figures_and_gain(*values)) for name, values in worst],
        )
    elif agreements:
        yield Block(
            title=title,
            text="The training videos whose masks agree least with their motion.",
            header=("video", "agreement, per cent"),
            rows=[
                (name, f"{100 * agreements[name]:.1f}")
                for name in sorted(agreements, key=agreements.__getitem__)
            ][:VIDEOS_LISTED],
        )


def figures_and_gain(builtin: float, trained: float) -> tuple[str, str, str]:
    """Formats a baseline's score, a model's score and their difference in per cent, as cells of a table."""
    return f"{100 * builtin:.1f}", f"{100 * trained:.1f}", f"{100 * (trained - builtin):+.1f}"
