"""Builds the report and the summary of `gwm demo` from the outputs of its commands."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from gwm.config import DecodeLimits
from gwm.extras.demo.folder import Summaries, write_summary
from gwm.extras.demo.networks import SEGMENTERS
from gwm.extras.evaluate.report import frame_scores, read_score_table, score_tables
from gwm.formats.dataset import Dataset
from gwm.formats.masks import Inputs
from gwm.formats.names import sequence_name
from gwm.io import storage
from gwm.report.curves import read_losses
from gwm.report.draw import draw_samples
from gwm.report.masks import RANKED_BY, overlay_links
from gwm.report.page import NAME, Block, Report, Sample
from gwm.report.samples import chosen_masks, mask_to_draw, quarantined_units
from gwm.report.training import held_out_samples

RECORDING = "recording"
"""The folder with the rendered recording of a fixed camera, and its results."""
NUM_SAMPLES = 24
Below = Callable[..., str]
"""A function that returns the path of a name in the demo's output folder, or without a name that folder's path."""


def held_out_blocks(model: str, training: Mapping[str, Any]) -> list[Block]:
    """Returns a report block that compares the trained and the built-in model on held-out frames, if there are any."""
    samples = held_out_samples(model) if training.get("held_out") else []
    text = "Each trained mask comes from a model that was trained without that video. model/report.html has the scores."
    return [Block(title="Videos that training did not see", text=text, samples=samples)] if samples else []


def in_words(recording: Mapping[str, float]) -> dict[str, str]:
    """Formats the scores of `demo_recording`, if there are any, as facts for the report."""
    if not recording:
        return {}
    events = "{events} found, {true_events} true; times within {event_error_s:.1f} s".format_map(recording)
    return {"events of the recording": events, "its tracks": f"HOTA {100 * recording['hota']:.1f}"}


def demo_report(source: str, summaries: Summaries, below: Below, facts: Mapping[str, str]) -> Report:
    """Returns the content of the demo's report, which it reads from the commands' outputs."""
    masks, inputs = Dataset.read(below("masks"), kind="masks"), Inputs(source, DecodeLimits())
    samples = [mask_to_draw(row, inputs) for row in chosen_masks(masks, NUM_SAMPLES)]
    scored = summaries.get("evaluate")
    table = read_score_table(below("scores")) if scored else None
    if table is not None:
        j, truth = frame_scores(table), storage.join(below("truth"), "Annotations", "480p")
        samples = [with_truth(sample, j, truth) for sample in samples]
    is_default = facts.get("segmenter") == SEGMENTERS["residual"][1]
    start = " Training started from the built-in model, which finds salient objects."
    recording, overlays = f"{RECORDING}/found/{NAME}", [f"masks/{link}" for link in overlay_links(masks)]
    return Report(
        title="Guess What Moves: objects learned from motion",
        lead="A segmenter was trained on videos without any labels. It predicts from a single frame which regions "
        "will move together, and the optical flow scores that prediction. The flow is used only for training: "
        "every mask below was predicted from one image." + (start if is_default else ""),
        facts=facts,
        headline=(f"{100 * scored['j_mean']:.1f}", "mean J, per cent") if scored else None,
        samples=draw_samples(samples, DecodeLimits(), below("flow")),
        ranked_by="J" if scored else RANKED_BY,
        scores=score_tables(table, scored) if scored else None,
        losses=read_losses(below("model")),
        failures=quarantined_units(Dataset.read(below("flow"), kind="flow")) + quarantined_units(masks),
        num_failures=sum(summary["units"]["quarantined"] for summary in summaries.values()),
        commands=[*summaries.values()],
        links=[recording, *overlays] if storage.exists(below(recording)) else overlays,
    )


def with_truth(sample: Sample, j: Mapping[tuple[str, int], float], truth: str) -> Sample:
    """Returns a report sample with the path of its ground truth added, and with its J as the score."""
    name, index = sequence_name(sample.name), sample.frame_index or 0
    truth_url = storage.join(truth, name, f"{index:05d}.png")
    return replace(sample, score=j.get((name, index)), truth_url=truth_url)


def demo_summary(
    summaries: Summaries,
    below: Below,
    seconds: float,
    recording: Mapping[str, float] | None = None,
    new_scenes: Mapping[str, float] | None = None,
) -> dict[str, Any]:
    """Writes and returns summary.json, with the unit counts of all commands, and J if there is ground truth."""
    scored = summaries.get("evaluate", {})
    results = {
        **{key: scored[key] for key in ("protocol", "j_mean", "sequences", "frames") if key in scored},
        **({RECORDING: recording} if recording else {}),
        **({"new_scenes": new_scenes} if new_scenes else {}),
    }
    return write_summary(below(), summaries, seconds, results)
