"""Prints a command's final summary: three lines on a terminal, or else one line of JSON.

The third line, which is `next` in the JSON, says what to open or type next.
"""

import json
import shlex
import sys
from collections.abc import Mapping
from typing import Any

import yaml

from gwm.cli.places import beside
from gwm.common.console import counted, duration, print_result, printable, public_values, say, without_secrets
from gwm.extras.evaluate.layouts import IMAGES
from gwm.formats.dataset import Dataset
from gwm.formats.gain import Gain
from gwm.formats.model_folder import has_model
from gwm.formats.validation import what_to_expect
from gwm.io import storage
from gwm.report.page import NAME

Summary = Mapping[str, Any]
LOWEST_SHOWN = 3


def show_result(summary: Summary, source: str, output: str, seconds: float) -> None:
    """Prints a command's result, for people or for programs."""
    is_on_screen = sys.stdout.isatty() and sys.stderr.isatty()
    if (is_partial(summary) or "failed_inputs" in summary) and not is_on_screen:
        say(f"gwm: {' '.join(_failed(summary, output))}")
    if summary.get("warning") and not is_on_screen:
        say(f"gwm: warning: {summary['warning']}")
    if not sys.stdout.isatty():
        print_result(
            json.dumps(public_values({**summary, "next": next_step(summary, source, output)})) + "\n"
        )
        return
    for line in result_lines(summary, source, output, seconds):
        print_result(printable(without_secrets(line)) + "\n")


def is_partial(summary: Summary) -> bool:
    """Whether a command left some work undone, so that it exits with 2."""
    has_failures = summary.get("units", {}).get("quarantined", 0) or summary.get("errors", 0)
    is_tolerated = summary.get("failed_inputs", {}).get("is_tolerated")
    undone = (has_failures and not is_tolerated) or "tracks" in summary
    return bool(undone or summary.get("registration_error") or summary.get("unwritten_files"))


def show_plan(plan: Summary) -> None:
    """Prints the plan of a dry run."""
    shown = public_values(plan)
    print_result(yaml.safe_dump(shown, sort_keys=False) if sys.stdout.isatty() else json.dumps(shown) + "\n")


def result_lines(summary: Summary, source: str, output: str, seconds: float) -> tuple[str, str, str]:
    """Returns the three lines of the final summary on a terminal: the result, the failures, and the next step."""
    units = summary.get("units", {})
    is_old = units.get("skipped") and not units["done"]
    took = "by an earlier run" if is_old else f"in {duration(seconds)}"
    registered = (
        f" The model is registered as {summary['registered_as']}." if "registered_as" in summary else ""
    )
    following = next_step(summary, source, output)
    is_command = following.startswith("gwm ")
    return (
        f"{_what_was_done(summary, source)}, {took}.{registered}",
        " ".join(_problems(summary, output)) or _how_it_went(summary, output),
        f"Next: {following}" if is_command else f"{following[0].upper()}{following[1:]}",
    )


def next_step(summary: Summary, source: str, output: str) -> str:
    """Returns the suggested next step: a command to run, or a file to open."""
    match summary["command"]:
        case "prepare" if summary["dataset"]["num_rows"]:
            return _command("train", output, beside(output, "-model"))
        case "train" | "adapt" as command:
            if command == "train":  # the videos from which the flow was made
                source = Dataset.read(summary.get("flows", [source])[0], kind="flow").record.inputs
            return _command("segment", source, beside(source, "-masks"), f"model={output}")
        case "distill":
            model = summary["teacher"] if summary["keep_teacher"] else output
            return _command(
                "segment", source, beside(source, "-objects"), f"model={model}", "write_objects=true"
            )
    video = summary.get("overlays", {}).get("look_at", "")
    look_at = summary.get("cutouts", {}).get("look_at") or (video if video.endswith(".mp4") else "")
    if look_at:  # cut-outs, or a single video
        return f"open {storage.join(output, storage.relative(look_at, output))}"
    report = storage.join(output, NAME)
    if "mlflow" in summary:
        return f"open {report}, and see the runs in MLflow with: {summary['mlflow']}"
    return f"open {report if storage.exists(report) else output}"


def _command(*words: str) -> str:
    return shlex.join(["gwm", *words])


def _what_was_done(summary: Summary, source: str) -> str:
    match summary["command"]:
        case "prepare":
            still = summary.get("motionless_clips")
            skipped = f", without {counted(still, 'motionless clip')}" if still else ""
            return f"Optical flow of {_things(**summary['dataset'])}{skipped}"
        case "segment":
            share = summary.get("fast_path", {}).get("student")
            fast = f", {100 * share:.0f} % of the frames by the fast path" if share else ""
            return f"Masks of {_things(**summary['dataset'], without=summary['errors'])}{fast}"
        case "train" | "adapt" | "distill":
            return f"Trained a model on {source}"
        case "export":
            return f"{source} as {summary['format']}"
    return _what_was_scored(summary, source)


def _what_was_scored(summary: Summary, source: str) -> str:
    if j := summary.get("new_scenes"):
        figures = f"{100 * j['trained']:.1f}, and the built-in model {100 * j['builtin']:.1f}"
        return f"On scenes that training did not see, the trained model has J (IoU) {figures}"
    if scores := summary.get("pseudo_labels"):
        videos = counted(scores["videos"], "video")
        return (
            f"The overlap with pseudo-labels is {100 * scores['trained']:.1f} per cent, and "
            f"{100 * scores['builtin']:.1f} for the built-in model: {videos}"
        )
    if "only_in_new" in summary:
        images = counted(summary["images"], "image")
        of_objects = (
            f", and their objects of {100 * summary['object_agreement']:.1f}"
            if "object_agreement" in summary
            else ""
        )
        mean = f"{100 * summary['agreement']:.1f}"
        return f"The two outputs have a mean agreement of {mean} per cent{of_objects}: {images}"
    if "hota" in summary:
        videos = counted(len(summary["sequences"]), "video")
        return (
            f"The tracks have HOTA {100 * summary['hota']:.1f} and IDF1 {100 * summary['idf1']:.1f}: {videos}"
        )
    if "ap50" in summary:
        return _object_result(summary)
    if "j_mean" not in summary:
        return f"Masks of {source}"
    is_photographs = IMAGES in summary["sequences"]
    number = len(summary["sequences"])
    things = _things(summary["frames"], summary["frames"] * is_photographs, number - is_photographs)
    return f"J, the overlap with the ground truth, is {100 * summary['j_mean']:.1f} per cent: {things}"


def _object_result(summary: Summary) -> str:
    figures = _object_figures(summary)
    if "mask_ap" in summary:
        figures += f" (mask AP50 {100 * summary['mask_ap50']:.1f}, AP {100 * summary['mask_ap']:.1f})"
    if _class_ap50s(summary):
        figures += (
            f" by class, and AP50 {100 * summary['ap50_without_classes']:.1f} without regard to classes"
        )
    return f"The objects have box {figures}: {counted(summary['images'], 'image')}"


def _object_figures(scores: Summary) -> str:
    return f"AP50 {100 * scores['ap50']:.1f}, AP {100 * scores['ap']:.1f} and F1 {100 * scores['f1']:.1f}"


def _class_ap50s(summary: Summary) -> dict[str, float]:
    """Returns the AP50 of each class that has one; empty if objects were scored without regard to classes."""
    classes = summary.get("classes", {})
    return {name: scores["ap50"] for name, scores in classes.items() if scores.get("ap50") is not None}


def _weakest_classes(summary: Summary) -> str:
    """Names the classes with the lowest AP50, or else with the lowest recall."""
    ap50s = _class_ap50s(summary)
    values = ap50s or {name: scores["recall"] for name, scores in summary["classes"].items()}
    measure = "AP50" if ap50s else "recall"
    if len(values) > LOWEST_SHOWN:
        measure = f"lowest {measure}"
    lowest = sorted(values, key=lambda name: (values[name], name))[:LOWEST_SHOWN]
    return f"{measure}: {', '.join(f'{name} {100 * values[name]:.1f}' for name in lowest)}"


def _things(num_rows: int, num_photographs: int, num_videos: int, without: int = 0, **_: int) -> str:
    """Formats counts as `1,000 images and 2 videos (90 frames)`, leaving out the number `without` a mask."""
    num_rows -= without
    num_photographs -= min(without, num_photographs)
    found = [counted(num_photographs, "image")] if num_photographs else []
    if num_videos:
        found.append(f"{counted(num_videos, 'video')} ({counted(num_rows - num_photographs, 'frame')})")
    return " and ".join(found) or "nothing"


def _problems(summary: Summary, output: str) -> list[str]:
    """Returns the messages on what went wrong in a command: failed inputs, untrustworthy videos and any warning."""
    sentences = _failed(summary, output)
    if untrusted := sum(summary.get(status, 0) for status in ("doubtful", "failed", "unfinished")):
        sentences.append(f"{counted(untrusted, 'video')} cannot be trusted: export videos.csv to see why.")
    if unfamiliar := summary.get("unfamiliar_images"):
        sentences.append(f"The detector was trained on nothing like {counted(unfamiliar, 'image')}.")
    if warning := summary.get("warning"):
        sentences.append(f"Warning: {warning}")
    return sentences


def _failed(summary: Summary, output: str) -> list[str]:
    sentences = [_failures(summary, output)]
    if (found := summary.get("failed_inputs")) and found["examples"]:
        allowed = ", which max_failed_share allows" * found["is_tolerated"]
        names = ", ".join(map(printable, found["examples"]))
        more = " and others" * (found["failed"] > len(found["examples"]))
        sentences.append(
            f"{found['failed']:,} of {counted(found['in_all'], 'input')} failed{allowed}: {names}{more}."
        )
    if summary["command"] == "export" and summary.get("errors") and not summary.get("outdated"):
        sentences.append("The column error of the mask shards says why.")
    if first := summary.get("first_failure"):
        sentences.append(f"The first is {first['source']}: {first['reason'].rstrip('.')}.")
    if unwritten := summary.get("unwritten_files"):
        sentences.append(f"{counted(unwritten, 'file')} could not be written, as others are in the way.")
    if reason := summary.get("registration_error"):
        sentences.append(f"The model was not registered: {reason}. Rerun the command to try again.")
    return [*filter(None, sentences)]


def _failures(summary: Summary, output: str) -> str:
    """Returns a message that counts failures and says where their reasons are, or else ""."""
    units = summary.get("units", {})
    overlays = [summary.get(name, {}) for name in ("overlays", "cutouts", "tracks")]
    failed = units.get("quarantined", 0) + summary.get("errors", 0)
    failed += sum(each.get("failed", 0) - each.get("quarantined", 0) for each in overlays)
    left_out = {
        f"without {'a current result' if summary.get('outdated') else 'a mask'}": failed,
        "below min_quality": summary.get("low_quality", 0),
        "below min_object_score": summary.get("low_object_score", 0),
    }
    if summary["command"] == "export" and any(left_out.values()):
        said = [f"{counted(number, 'image')} {why}" for why, number in left_out.items() if number]
        return f"Left out: {' and '.join(said)}."
    if failed:
        report = storage.join(output, NAME)
        places = {
            storage.join(output, "quarantine"): units.get("quarantined"),
            f"the column error in {storage.join(output, 'shards')}": summary.get("errors"),
        }
        reasons = " or ".join(place for place, count in places.items() if count)
        if reasons and storage.exists(report):
            reasons = report
        count = counted(failed, "failure")
        if "noai" in summary:
            count += f", {summary['noai']:,} of them skipped as their servers ask (decode.skip_noai)"
        return f"{count}: {reasons or storage.join(output, 'summary.json')} says why."
    return ""


def _how_it_went(summary: Summary, output: str) -> str:
    """Returns the summary's second line when nothing failed: scores if there are any, or where the results are."""
    if "comparison" in summary:
        return str(summary["comparison"])
    if "examples" in summary:
        return what_to_expect(summary["examples"])
    if objects := summary.get("validation", {}).get("objects"):
        return (
            f"The validation images have box {_object_figures(objects['trained'])}, and AP50 "
            f"{100 * objects['builtin']['ap50']:.1f} with the built-in model; see {storage.join(output, NAME)}."
        )
    if "count_error" in summary:
        return f"An image's count is off by {summary['count_error']:.0%} on average; {_weakest_classes(summary)}."
    if left_out := summary.get("low_confidence"):
        return f"Left out: {counted(left_out, 'object')} below min_confidence; the others are in {output}."
    if compared := summary.get("validation") or summary.get("over_initial") or summary.get("held_out"):
        measure = (
            "J on the validation images"
            if "validation" in summary
            else "Overlap with pseudo-labels on held-out videos"
        )
        gain = Gain.of(compared)
        figures = (
            f"{100 * gain.trained:.1f}, and {100 * gain.baseline:.1f} for the {gain.baseline_name} model"
        )
        return f"{measure}: {figures}, a gain of {gain.in_words()}; see {storage.join(output, NAME)}."
    if "only_in_new" in summary:
        unpaired = sum(
            summary[name] for name in ("only_in_new", "only_in_old", "of_another_size", "of_another_input")
        )
        others = f", and {unpaired:,} more could not be compared" * bool(unpaired)
        return f"The agreement is below 50 per cent on {counted(summary['below_half'], 'image')}{others}."
    scores = summary.get("sequences", {})
    if len(scores) > 1:
        lowest = sorted(scores, key=scores.__getitem__)[:LOWEST_SHOWN]
        return f"The lowest are {', '.join(f'{name} ({100 * scores[name]:.1f})' for name in lowest)}."
    model = storage.join(output, "model")
    if summary["command"] == "segment" and has_model(model):
        return f"The trained model is in {model}: to use it for other images or videos, add model={model}."
    return f"Nothing failed; the results are in {output}."
