"""Says whether a compact detector can replace its teacher, in one sentence and in report.html."""

from collections.abc import Mapping, Sequence
from typing import Any

from gwm.common.console import counted
from gwm.extras.distill.differences import Difference
from gwm.formats import ownership
from gwm.formats.validation import FEW_OBJECTS
from gwm.io import storage
from gwm.report.curves import read_losses
from gwm.report.page import NAME, Block, Report, Sample, write_report

Summary = Mapping[str, Any]

ROLES = ("teacher", "detector")
SCORED_ON = {"validation": "validation image", "left_out_examples": "left-out example"}
"""The summary's scores against true boxes, the more reliable first."""
CLEAR_LOSS = {"validation": 0.04, "left_out_examples": 0.15}
"""The loss of AP50 beyond which the teacher is clearly better. Left-out examples are few, and are scored early."""
MIN_AGREEMENT = 0.5
"""Without true boxes, a detector has failed if its AP50 against the teacher's labels is lower than this."""


def _best_evidence(summary: Summary) -> str | None:
    return next((key for key in SCORED_ON if "teacher" in summary.get(key, {})), None)


def comparison_in_words(summary: Summary) -> str:
    """Returns a sentence or two on the detector's speed and quality beside its teacher's."""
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


def keep_teacher_warning(summary: Summary) -> str:
    """Returns the advice to keep the teacher if the detector is clearly worse, and otherwise an empty string."""
    advice = f"keep the teacher, model={summary['teacher']}, or distill anew with more labelled images in examples=."
    if key := _best_evidence(summary):
        teacher, detector = (summary[key][role]["ap50"] for role in ROLES)
        is_evidence = key == "validation" or summary[key]["true_objects"] >= FEW_OBJECTS
        if is_evidence and teacher - detector > CLEAR_LOSS[key]:
            return (
                f"The detector is clearly worse than its teacher, with AP50 {100 * detector:.0f} against "
                f"{100 * teacher:.0f} on the {SCORED_ON[key]}s: {advice}"
            )
    elif "agreement" in summary and summary["agreement"]["ap50"] < MIN_AGREEMENT:
        return (
            "The detector finds other objects than its teacher in held-out images. Unless the report or validation= "
            f"shows that it is right, {advice}"
        )
    return ""


def _picture_url(output: str, number: int, role: str) -> str:
    return storage.join(output, "pictures", f"{number}-{role}.jpg")


def write_pictures(output: str, differences: Sequence[Difference]) -> None:
    """Keeps the report's pictures, so that a rerun with `validation=` can write it again."""
    for number, difference in enumerate(differences):
        for role in ROLES:
            ownership.write_bytes(_picture_url(output, number, role), getattr(difference, role))


def write_distillation_report(output: str, inputs: str, summary: Summary) -> None:
    """Writes report.html beside the detector."""
    facts = {
        "trained on": f"{counted(summary['labelled_images'], 'image')} of {inputs}",
        "teacher": summary["teacher"],
        "steps": f"{summary['steps']:,}",
    }
    if summary["class_names"]:
        facts["classes"] = ", ".join(summary["class_names"])
    report = Report(
        title="The compact detector and its teacher",
        lead=summary["comparison"],
        warning=summary.get("warning", ""),
        blocks=[_table(summary), _differences(output, summary)],
        facts=facts,
        losses=read_losses(output),
    )
    write_report(storage.join(output, NAME), report)


def _table(summary: Summary) -> Block:
    rows = [
        ["milliseconds an image", *(f"{1000 * summary['seconds_per_image'][role]:,.0f}" for role in ROLES)]
    ]
    for key in filter(summary.__contains__, SCORED_ON):
        scores = summary[key]
        for name, title in (("ap50", "box AP50"), ("count_error", "count error in per cent")):
            cells = [f"{100 * scores[role][name]:.1f}" if role in scores else "" for role in ROLES]
            rows.append([f"{title} on {counted(scores['images'], SCORED_ON[key])}", *cells])
    text = "All classes count as one here, because the teacher has none." if summary["class_names"] else ""
    if "left_out_examples" in summary:
        text += " Both were scored on the left-out examples early in their training, and learned them later."
    return Block(title="Speed and quality", text=text.strip(), header=["", *ROLES], rows=rows)


def _differences(output: str, summary: Summary) -> Block:
    samples = []
    for number, title in enumerate(summary["most_different"]):
        pictures = {role: storage.read_if_present(_picture_url(output, number, role)) for role in ROLES}
        if all(pictures.values()):
            samples.append(Sample(name=title, pictures=pictures))
    text = "No held-out image shows an object of the teacher."
    if agreement := summary.get("agreement"):
        text = (
            f"On {counted(agreement['images'], 'held-out image')}, the detector has AP50 {100 * agreement['ap50']:.0f} "
            "against the teacher's boxes. Red boxes mark objects that only one model finds; either may be right."
        )
    return Block(title="Where they differ most", text=text, samples=samples)
