"""Reads and writes validation.json, beside a model or masks: how well each video's masks agree with its motion."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from statistics import mean
from typing import Any

from gwm.common.console import counted
from gwm.common.errors import parsing
from gwm.formats import ownership
from gwm.io import storage

VALIDATION = "validation.json"
IMAGES_FILE = "validation-images.txt"
"""The file in a training's output that names its latest `validation`, for reruns that name none."""
LEAST_AGREEMENT = 0.4
"""A video whose agreement score is below this has masks that disagree with its motion. Good ones mostly reach 0.7."""
MOST_FAILED = 0.25
"""The share of disagreeing videos that triggers a warning. A few may disagree merely because of parallax or water."""
VIDEOS_NAMED = 3
FEW_OBJECTS = 20
"""With fewer objects in the examples, a single one changes the estimated AP50 by more than five points."""
GUIDE = "infra/guides/objects.md"
CORRECT_THEM = f"inspect them, and correct a few with gwm review or with boxes ({GUIDE})"


def write_validation(url: str, result: Mapping[str, Any]) -> None:
    """Writes a model's validation scores to validation.json in the folder `url`, unless they are empty."""
    if result:
        ownership.write_by_product(url, VALIDATION, storage.encode_json(result))


def read_validation(url: str) -> dict[str, Any]:
    """Reads a model's mask-motion agreement, warning and labelled-example results from validation.json, if any."""
    keys = ("motion_agreement", "video_agreements", "disagreeing_videos", "warning", "examples")
    found = _content(url)
    return {key: found[key] for key in keys if key in found}


def what_to_expect(examples: Mapping[str, Any]) -> str:
    """Returns a sentence on the quality to expect on new images, from a model's scores on labelled examples."""
    if "ap50_after" in examples:
        return _expected_objects(examples)
    count, before = examples["num_examples"], round(100 * examples["j_before"])
    if examples["j_expected"] is None:
        return (
            f"The model has J {before} on the one example and is unchanged: gwm needs at least two examples to "
            "validate a change."
        )
    mean, spread = 100 * examples["j_expected"], 100 * examples["j_spread"]
    expected = f"expect J {mean:.0f} ± {spread / count**0.5:.0f} on other images (single ones differ by {spread:.0f})"
    if examples["is_fitted"]:
        return f"With {count} examples, {expected}; without them it was {before}."
    return f"The {count} examples show no clear gain, so the model is unchanged: {expected}."


def _expected_objects(examples: Mapping[str, Any]) -> str:
    def scores(when: str) -> str:
        error = examples[f"count_error_{when}"]
        counts = "" if error is None else f" and a count that is off by {100 * error:.0f} %"
        return f"box AP50 {100 * examples[f'ap50_{when}']:.0f}{counts}"

    given = counted(examples["num_examples"], "example")
    if examples["ap50_after"] is None:
        return f"The model is fitted to {given}, but gwm needs more to tell what to expect on other images."
    before = "no instance head" if examples["ap50_before"] is None else scores("before")
    sentence = f"With {given}, expect {scores('after')} on other images; before, the model had {before}."
    num_objects = sum(of_class["true_objects"] for of_class in examples.get("classes", {}).values())
    if 0 < num_objects < FEW_OBJECTS:
        sentence += (
            f" This estimate is rough, because the examples have only {counted(num_objects, 'object')}."
        )
    return sentence


def read_validation_images(url: str) -> str | None:
    """Returns the `validation` that a training in the folder `url` was last given, if any."""
    content = storage.read_if_present(storage.join(url, IMAGES_FILE)) or b""
    return content.decode(errors="surrogateescape").removesuffix("\n") or None


def write_validation_images(url: str, data: str) -> None:
    """Records a training's `validation` in its folder `url`."""
    ownership.write_by_product(url, IMAGES_FILE, f"{data}\n".encode(errors="surrogateescape"))


def _content(url: str) -> dict[str, Any]:
    path = storage.join(url, VALIDATION)
    with parsing(path, "the model works without it"):
        found = {} if (content := storage.read_if_present(path)) is None else dict(json.loads(content))
        for key, kind in (("video_agreements", float), ("unscored_videos", bool), ("doubtful_scenes", str)):
            if key in found:
                found[key] = {name: kind(value) for name, value in {**found[key]}.items()}
    return found


@dataclass(frozen=True, slots=True)
class Checks:
    """Per-video results of checking whether a dataset's masks agree with motion, and whether backgrounds changed."""

    agreements: dict[str, float] = field(default_factory=dict)
    unscored: dict[str, bool] = field(default_factory=dict)
    """Videos without motion, or whose model need not follow motion: whether something outside the masks moves."""
    doubts: dict[str, str] = field(default_factory=dict)
    """Videos whose background changed in a way that their masks do not allow for, with what was observed."""

    @staticmethod
    def read(url: str) -> "Checks":
        """Reads each video's mask-motion agreement and background warnings from an output's validation.json."""
        found = _content(url)
        return Checks(
            found.get("video_agreements", {}),
            found.get("unscored_videos", {}),
            found.get("doubtful_scenes", {}),
        )

    def __contains__(self, name: str) -> bool:
        return name in self.agreements or name in self.unscored

    def write(self, url: str, advice: str) -> None:
        """Writes the videos' mask-motion agreement to validation.json. Any warning in it ends with `advice`."""
        content = judged(self.agreements, advice) if self.agreements else {}
        content |= {"unscored_videos": dict(sorted(self.unscored.items()))} if self.unscored else {}
        if self.doubts:
            name, reason = min(self.doubts.items())
            others = f" ({len(self.doubts) - 1:,} more videos are doubtful)" * (len(self.doubts) > 1)
            warning = f"{content.get('warning', '')} {name} is doubtful: {reason}{others}."
            content |= {"doubtful_scenes": dict(sorted(self.doubts.items())), "warning": warning.strip()}
        if content:
            write_validation(url, content)
        else:
            ownership.delete_file(url, VALIDATION)


def judged(scores: dict[str, float], advice: str, videos: str = "checked videos") -> dict[str, Any]:
    """Returns the videos' mean mask-motion agreement and the low scorers; if many, a warning that ends in `advice`.

    `videos` is what the warning calls them.
    """
    failed = sorted(
        (video for video in sorted(scores) if scores[video] < LEAST_AGREEMENT), key=scores.__getitem__
    )
    result = {"motion_agreement": round(mean(scores.values()), 3), "disagreeing_videos": failed}
    result["video_agreements"] = {video: round(score, 3) for video, score in sorted(scores.items())}
    if len(failed) >= MOST_FAILED * len(scores):
        names = ", ".join(failed[:VIDEOS_NAMED])
        result["warning"] = (
            f"The masks disagree with the motion in {len(failed)} of {len(scores)} {videos} "
            f"({names}), so they may show the wrong object: {advice}."
        )
    return result


def keep_videos(url: str, stays: Callable[[str], bool]) -> None:
    """Removes from an output's validation.json the videos for which `stays` is false."""
    checks = Checks.read(url)
    kept = Checks(
        {name: each for name, each in checks.agreements.items() if stays(name)},
        {name: each for name, each in checks.unscored.items() if stays(name)},
        {name: each for name, each in checks.doubts.items() if stays(name)},
    )
    if kept != checks:
        kept.write(url, CORRECT_THEM)
