"""Scores each class of a compact detector, and names the classes that it misses or confuses."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from gwm.common.console import printable
from gwm.extras.evaluate.objects.classes import class_scores, confusion
from gwm.extras.evaluate.objects.scores import COUNTS, ComparedImage

Summary = Mapping[str, Any]

EVIDENCE = {
    "validation": "the validation images",
    "left_out_examples": "the left-out examples",
    "agreement": "the held-out images",
    "training_examples": "the examples that it has learned",
}
"""The keys of the summary that may have scores by class, and their images in words."""
MIN_OBJECTS = 5
"""New images with fewer objects of a class do not decide about it."""
MIN_RECALL = 0.1
"""A class is missed if a smaller share of its objects is found."""
CONFUSED_SHARE = 0.25
MIN_CONFUSED = 2
"""A class is confused with another if that share of its objects, and at least so many, are taken for the other."""
FAULTS_NAMED = 8
"""A warning names at most so many missed classes, and as many confusions."""


def scores_by_class(images: Sequence[ComparedImage], names: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Returns the counts, `ap50` and `taken_for` of each of these classes that has true objects."""
    if not any(image.num_true for image in images):
        return {}
    present = {each["class"] for image in images for each in (*image.true, *image.found)}
    scores = class_scores(images, sorted(present), with_masks=False).classes
    pairs = confusion(images)
    by_class = {}
    for name in names:
        if name in scores and scores[name]["true_objects"]:
            by_class[name] = {
                **{key: scores[name][key] for key in COUNTS},
                "ap50": round(scores[name]["ap50"], 4),
                "taken_for": {
                    other: pairs[name, other] for other in names if other != name and pairs[name, other]
                },
            }
    return by_class


def class_faults(summary: Summary) -> dict[str, Any]:
    """Returns the summary's `missed_classes`, and its `confused_classes` as pairs of the true and the found class."""
    if not summary["class_names"]:
        return {}
    return {
        "missed_classes": [*_missed(summary)],
        "confused_classes": [[*pair] for pair in _confused(summary)],
    }


def class_warning(summary: Summary) -> str:
    """Returns a warning that names the missed and the confused classes, or an empty string."""
    sentences = []
    if missed := _missed(summary):
        sentences.append(f"The detector never or hardly ever finds {_listed([*missed.values()])}.")
    if confused := _confused(summary):
        sentences.append(f"The detector takes {_listed([*confused.values()])}.")
    if sentences:
        sentences.append("Do not rely on these classes: distill anew with more labelled images of them.")
    return printable(" ".join(sentences))


def _missed(summary: Summary) -> dict[str, str]:
    """Returns the evidence in words, by the name of each missed class."""
    missed: dict[str, str] = {}
    for name, key, scores in _deciding_scores(summary):
        if scores["matched_objects"] < MIN_RECALL * scores["true_objects"]:
            evidence = f"{scores['matched_objects']} of {scores['true_objects']} in {EVIDENCE[key]}"
            missed.setdefault(name, f"{name} ({evidence})")
    return missed


def _confused(summary: Summary) -> dict[tuple[str, str], str]:
    """Returns the evidence in words, by the true and the found class of each confusion."""
    confused: dict[tuple[str, str], str] = {}
    for name, key, scores in _deciding_scores(summary):
        for other, count in scores["taken_for"].items():
            if count >= max(MIN_CONFUSED, CONFUSED_SHARE * scores["true_objects"]):
                evidence = f"{count} of {scores['true_objects']} in {EVIDENCE[key]}"
                confused.setdefault((name, other), f"{name} for {other} ({evidence})")
    return confused


def _deciding_scores(summary: Summary) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    """Yields each class's name with the key and the scores of each set of images that decides about it.

    That is the most reliable set of new images that has enough of its objects. Unless these are the validation images,
    the examples count too: a class that fails even there has failed, however few its objects are.
    """
    for name in summary["class_names"]:
        by_key = {key: summary[key]["classes"][name] for key in EVIDENCE if name in _classes(summary, key)}
        best = next((key for key in by_key if by_key[key]["true_objects"] >= MIN_OBJECTS), None)
        for key, scores in by_key.items():
            if key == best or (key == "training_examples" and best != "validation"):
                yield name, key, scores


def _classes(summary: Summary, key: str) -> Mapping[str, Any]:
    """Returns the scores by class on one set of images. Earlier versions recorded none."""
    classes: Mapping[str, Any] = summary.get(key, {}).get("classes", {})
    return classes


def _listed(faults: Sequence[str]) -> str:
    listed = ", ".join(faults[:FAULTS_NAMED])
    return f"{listed}, and more" if len(faults) > FAULTS_NAMED else listed
