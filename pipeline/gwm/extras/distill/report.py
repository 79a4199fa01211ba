"""Says whether a compact detector can replace its teacher, in one sentence and in report.html."""

from collections.abc import Mapping, Sequence
from typing import Any

from gwm.common.console import counted, printable
from gwm.extras.distill.classes import EVIDENCE, MIN_OBJECTS, class_warning
from gwm.extras.distill.differences import Difference
from gwm.extras.distill.motion_check import MotionCheck
from gwm.extras.distill.motion_report import MotionChanges, motion_block
from gwm.formats import ownership
from gwm.formats.validation import FEW_OBJECTS
from gwm.io import storage
from gwm.report.curves import read_losses
from gwm.report.page import NAME, Block, Report, Sample, write_report

Summary = Mapping[str, Any]

ROLES = ("teacher", "detector")
SCORED_ON = {"validation": "validation image", "left_out_examples": "left-out example"}
"""The summary's scores against true boxes, the more reliable first."""
CLEAR_LOSS = {"validation": 0.04, "left_out_examples": 0.15, "agreement": 0.15}
"""The loss of AP50 beyond which the teacher is clearly better. Left-out examples are few, and are scored early.
Their score is also rough because the pseudo-labels come from models that know all examples."""
GROSS_LOSS = 0.5
"""So large a loss of AP50 is clear even on a few left-out objects."""
MIN_AGREEMENT = 0.5
"""Without enough true boxes, a detector has failed if its AP50 against the teacher's labels is lower than this."""
FAILED_SCORE = 0.2
"""A detector has failed if its AP50 or its recall is lower than this, however its teacher does."""


def roles_of(summary: Summary) -> Sequence[str]:
    """Returns the ROLES that a distillation has."""
    return ROLES if summary["teacher"] else ("detector",)


def _best_evidence(summary: Summary) -> str | None:
    return next((key for key in SCORED_ON if "teacher" in summary.get(key, {})), None)


def comparison_in_words(summary: Summary) -> str:
    """Returns a sentence or two on the detector's speed and quality beside any teacher's."""
    if not summary["teacher"]:
        return _result_in_words(summary)
    seconds = summary["seconds_per_image"]
    speed = f"The detector is {seconds['teacher'] / seconds['detector']:.1f} times as fast as its teacher."
    if (key := _best_evidence(summary)) is None:
        return f"{speed} To compare their quality, rerun the command with validation= and the boxes of a few images."
    scores = summary[key]
    teacher, detector = (scores[role] for role in ROLES)
    sentence = (
        f"{speed} On {counted(scores['images'], SCORED_ON[key])}, it has box AP50 {100 * detector['ap50']:.0f} against "
        f"{100 * teacher['ap50']:.0f}, and a count that is off by {100 * detector['count_error']:.0f} % against "
        f"{100 * teacher['count_error']:.0f} %."
    )
    if scores["true_objects"] < FEW_OBJECTS:
        sentence += f" This is rough, because it rests on {counted(scores['true_objects'], 'object')}."
    return sentence


def _result_in_words(summary: Summary) -> str:
    """Returns the same for a detector without a teacher."""
    speed = f"The detector takes {1000 * summary['seconds_per_image']['detector']:,.0f} ms for an image."
    to_validate = "To score it, rerun the command with validation= and the boxes of a few other images."
    if (key := next(filter(summary.__contains__, SCORED_ON), None)) is None:
        return f"{speed} {to_validate}"
    scores = summary[key]["detector"]
    quality = (
        f"On {counted(summary[key]['images'], SCORED_ON[key])}, it has box AP50 {100 * scores['ap50']:.0f}"
    )
    if key == "validation":
        return f"{speed} {quality}, and a count that is off by {100 * scores['count_error']:.0f} %."
    return f"{speed} {quality}, which is a rough figure. {to_validate}"


def keep_teacher_warning(summary: Summary) -> str:
    """Returns the advice to keep the teacher if the detector is clearly worse, and otherwise an empty string."""
    advice = f"keep the teacher, model={summary['teacher']}, or distill anew with more labelled images in examples=."
    fault = _fault_beside_teacher(summary) if summary["teacher"] else ""
    return f"{fault} {advice}" if fault else ""


def _fault_beside_teacher(summary: Summary) -> str:
    """Returns the start of the advice to keep the teacher. Few objects can condemn a detector, but not clear it."""
    if loss := _clear_loss(summary, "validation"):
        return loss
    if _is_enough(summary, "validation"):
        return ""
    if loss := _clear_loss(summary, "left_out_examples"):
        return loss
    if _has_failed(summary.get("training_examples", {})):
        return "The detector has not learned even its examples:"
    if _is_enough(summary, "left_out_examples") or "agreement" not in summary:
        return ""
    if _misses_labels(summary["agreement"]) and _is_teacher_nearer(summary["agreement"]):
        return (
            "The detector finds other objects than its teacher in held-out images. Unless the report or validation= "
            "shows that it is right,"
        )
    return ""


def _misses_labels(agreement: Mapping[str, Any]) -> bool:
    return agreement["ap50"] < MIN_AGREEMENT or _has_failed(agreement)


def _is_teacher_nearer(agreement: Mapping[str, Any]) -> bool:
    """Whether the teacher fits the held-out labels clearly better. If nothing has corrected them, they are its own."""
    if "teacher" not in agreement:
        return True
    teacher = agreement["teacher"]
    gain = max(teacher[name] - agreement[name] for name in ("ap50", "recall"))
    return gain > CLEAR_LOSS["agreement"] and not _has_failed(teacher)


def _is_enough(summary: Summary, key: str) -> bool:
    """Whether both models were scored on these images, and on enough objects to clear the detector."""
    return "teacher" in summary.get(key, {}) and summary[key]["true_objects"] >= FEW_OBJECTS


def _clear_loss(summary: Summary, key: str) -> str:
    """Says that the detector is clearly worse than its teacher on these images, or returns an empty string."""
    if "teacher" not in summary.get(key, {}):
        return ""
    teacher, detector = (summary[key][role]["ap50"] for role in ROLES)
    if key == "validation" or _is_enough(summary, key):
        is_clear = teacher - detector > CLEAR_LOSS[key]
    else:
        is_clear = teacher - detector > GROSS_LOSS and summary[key]["true_objects"] >= MIN_OBJECTS
    if not is_clear:
        return ""
    return (
        f"The detector is clearly worse than its teacher, with AP50 {100 * detector:.0f} against "
        f"{100 * teacher:.0f} on the {SCORED_ON[key]}s:"
    )


def _has_failed(scores: Mapping[str, Any]) -> bool:
    """Whether the AP50 or the recall is that of a failed detector. Records of earlier versions may lack them."""
    return any(scores[name] < FAILED_SCORE for name in ("ap50", "recall") if name in scores)


def failure_warning(summary: Summary) -> str:
    """Returns a warning if the detector fails on true boxes or corrected labels, and no teacher is clearly better."""
    if not summary.get("teacher") and _has_failed(summary.get("training_examples", {})):
        return "The detector has not learned even its examples: distill anew with more num_steps, or with a teacher."
    key = next((key for key in SCORED_ON if summary.get(key, {}).get("true_objects", 0) >= FEW_OBJECTS), None)
    if _fault_beside_teacher(summary):
        return ""
    if (
        key is None
        and summary.get("teacher")
        and "agreement" in summary
        and _misses_labels(summary["agreement"])
    ):
        return (
            "The detector misses or misplaces many objects that motion shows in held-out images, and its teacher is no "
            "better. Look at the report, and distill anew with more num_steps, or with boxes on three images in "
            "examples=."
        )
    if key is None or not _has_failed(scores := summary[key]["detector"]):
        return ""
    return (
        f"The detector misses or misplaces most objects of the {SCORED_ON[key]}s, where it has AP50 "
        f"{100 * scores['ap50']:.0f}: distill anew with more labelled images in examples=."
    )


def _picture_path(number: int, role: str) -> str:
    return f"pictures/{number}-{role}.jpg"


def write_pictures(output: str, differences: Sequence[Difference]) -> None:
    """Keeps the report's pictures, so that a rerun with `validation=` can write it again."""
    for number, difference in enumerate(differences):
        for role in ROLES:
            if picture := getattr(difference, role):
                ownership.write_by_product(output, _picture_path(number, role), picture)


def write_distillation_report(output: str, inputs: str, summary: Summary) -> None:
    """Writes report.html beside the detector."""
    facts = {
        "trained on": f"{counted(summary['labelled_images'], 'image')} of {inputs}",
        "teacher": summary["teacher"] or "none",
        "steps": f"{summary['steps']:,}",
    }
    if summary["class_names"]:
        facts["classes"] = ", ".join(summary["class_names"])
    motion = MotionChanges.of(summary)
    report = Report(
        title="The compact detector and its teacher" if summary["teacher"] else "The compact detector",
        lead=summary["comparison"],
        warning=summary.get("warning", ""),
        blocks=[
            _table(summary),
            *_class_table(summary),
            *([motion_block(output, motion, MotionCheck.of(summary))] if motion else []),
            _differences(output, summary, motion),
        ],
        facts=facts,
        rests_on=summary.get("rests_on", {}),
        losses=read_losses(output),
    )
    write_report(storage.join(output, NAME), report)


def _table(summary: Summary) -> Block:
    roles = roles_of(summary)
    rows = [
        ["milliseconds an image", *(f"{1000 * summary['seconds_per_image'][role]:,.0f}" for role in roles)]
    ]
    for key in filter(summary.__contains__, SCORED_ON):
        scores = summary[key]
        for name, title in (("ap50", "box AP50"), ("count_error", "count error in per cent")):
            cells = [f"{100 * scores[role][name]:.1f}" if role in scores else "" for role in roles]
            rows.append([f"{title} on {counted(scores['images'], SCORED_ON[key])}", *cells])
    text = "All classes count as one here." if summary["class_names"] else ""
    if "left_out_examples" in summary:
        text += " The left-out examples were scored in the middle of the training, and learned later."
    return Block(title="Speed and quality", text=text.strip(), header=["", *roles], rows=rows)


def _class_table(summary: Summary) -> list[Block]:
    """Returns the section with the scores of each class, if there are any."""
    rows = []
    for name in summary["class_names"]:
        for key, images in EVIDENCE.items():
            if scores := summary.get(key, {}).get("classes", {}).get(name):
                taken_for = ", ".join(f"{other} ({count})" for other, count in scores["taken_for"].items())
                found = f"{scores['matched_objects']:,} of {scores['true_objects']:,}"
                rows.append(
                    [printable(name), images, f"{100 * scores['ap50']:.1f}", found, printable(taken_for)]
                )
    if not rows:
        return []
    text = class_warning(summary)
    if summary.get("agreement", {}).get("classes"):
        text += " In held-out images, the teacher's objects and a linear probe's classes stand for the truth."
    header = ["class", "in", "box AP50", "found", "taken for"]
    return [Block(title="Classes", text=text.strip(), header=header, rows=rows)]


def _differences(output: str, summary: Summary, motion: MotionChanges | None) -> Block:
    samples = []
    for number, title in enumerate(summary["most_different"]):
        pictures = {
            role: storage.read_if_present(storage.join(output, _picture_path(number, role)))
            for role in roles_of(summary)
        }
        if all(pictures.values()):
            samples.append(Sample(name=title, pictures=pictures))
    if not summary["teacher"]:
        text = "These are the images of the sample in which it finds the most objects. It was not trained on them."
        return Block(title="What it finds in other inputs", text=text, samples=samples)
    text = "No held-out image shows an object of the teacher."
    if agreement := summary.get("agreement"):
        text = (
            f"On {counted(agreement['images'], 'held-out image')}, the detector has AP50 {100 * agreement['ap50']:.0f} "
            "against the teacher's boxes. Red boxes mark objects that only one model finds; either may be right."
        )
    if motion and motion.corrected_frames:
        text += " The teacher's boxes include the corrections by motion."
    if agreement and "teacher" in agreement:
        text += f" Against these, the teacher's own have AP50 {100 * agreement['teacher']['ap50']:.0f}."
    return Block(title="Where they differ most", text=text, samples=samples)
