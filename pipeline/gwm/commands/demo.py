"""gwm demo: runs the pipeline on rendered scenes, or on the user's videos, and writes a report.

It trains the default model, for which DINOv2 is downloaded, and ends by comparing it with the built-in model on scenes
that training did not see. Without a network, a small U-Net is trained from scratch instead. Flow comes from DIS, unless
RAFT's weights are available. With DINOv2, the demo also finds the events and tracks of a rendered static camera.
"""

import os
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import torch
from torchvision.models import get_model_weights

from gwm.commands.evaluate import evaluate
from gwm.commands.prepare import prepare
from gwm.commands.segment import segment
from gwm.commands.train import train
from gwm.common import storage
from gwm.common.console import inform, say, version
from gwm.common.errors import GwmError
from gwm.common.load_config import load_config
from gwm.common.storage import write_json
from gwm.common.torch_setup import usable_gpus
from gwm.config import (
    DecodeLimits,
    EvaluateConfig,
    ExportConfig,
    PrepareConfig,
    SegmentConfig,
    TrainConfig,
)
from gwm.datasets.dataset import Dataset
from gwm.datasets.masks import Inputs
from gwm.datasets.model import fresh_segmenter
from gwm.datasets.names import sequence_name
from gwm.datasets.samples import Sample
from gwm.export.times import arrow_table
from gwm.media.pictures import encode_jpeg, encode_mask_png
from gwm.media.scenes import RECORDING_FPS, render_recording, render_scene, write_davis_layout, write_video
from gwm.report.curves import read_losses
from gwm.report.draw import draw_samples
from gwm.report.masks import RANKED_BY, overlay_links
from gwm.report.page import NAME, Block, Report, write_report
from gwm.report.samples import chosen_masks, mask_to_draw, quarantined_units
from gwm.report.scores import frame_scores, read_score_table, score_tables
from gwm.report.training import held_out_samples
from gwm.runtime.resources import flow_network
from gwm_model.config import BACKBONE_VARIABLE, RAFT_VARIABLE, BackboneConfig, SegmenterConfig
from gwm_model.errors import first_line
from gwm_model.flow.raft_weights import RaftName
from gwm_model.networks.hub import published_dinov2

VALUES = "conf/demo"
"""The folder with the commands' values."""
RECORDING = "recording"
"""The folder of the fixed camera's part."""
NEW_SCENES = "new-scenes"
"""The folder with images of scenes that training does not see, their true masks, and both models' masks."""
NUM_SCENES, NUM_FRAMES = 8, 12
NUM_NEW_SCENES = 6
NUM_FISH = 3
NUM_SAMPLES = 24
SEGMENTERS = {
    "residual": ("train_default.yaml", "the default one, a residual head on DINOv2 ViT-S/14"),
    "maskformer": ("train_backbone.yaml", "a decoder on DINOv2 ViT-S/14"),
    "unet": ("train.yaml", "a U-Net from scratch"),
}
"""By architecture: the file with the values of its training, and its description."""

Summaries = Mapping[str, Mapping[str, Any]]
"""The summary of each command that ran."""
Below = Callable[[str], str]
"""The path of a name below the demo's output."""


def demo(output: str, videos: str | None = None) -> dict[str, Any]:
    """Runs everything below `output` and writes report.html there; returns a summary. A rerun continues.

    The rendered scenes' truth is known, and the summary has their J as `j_mean`; `videos` have none.
    """
    if not storage.is_local(output):
        raise GwmError(f"The demo writes to a local folder, not to {output}.")
    began = time.monotonic()
    below = partial(storage.join, storage.absolute(output))
    source = storage.absolute(videos) if videos else below("videos")
    preparing = prepare_config([f"videos={source}", f"output={below('flow')}"])
    training = train_config([f"flow={below('flow')}", f"output={below('model')}"])
    networks = {
        "optical flow": preparing.estimate_flow.estimator,
        "segmenter": SEGMENTERS[training.segmenter.architecture][1],
    }
    inform(f"Optical flow by {networks['optical flow']}; the segmenter is {networks['segmenter']}.")
    if networks["optical flow"] == "dis":
        say(f"{RAFT_VARIABLE} can name a file with the weights of RAFT, which gives better flow.")
    if videos is None:
        write_scenes(source, below("truth"))
    inform("1. gwm prepare: videos -> frames with optical flow")
    summaries = {"prepare": prepare(preparing)}
    inform("2. gwm train: flow -> segmenter")
    summaries["train"] = train(training)
    inform("3. gwm segment: videos -> masks")
    words = [f"images={source}", f"model={below('model')}", f"output={below('masks')}"]
    summaries["segment"] = segment(load_config(SegmentConfig, f"{VALUES}/segment.yaml", words))
    if videos is None:
        inform("4. gwm evaluate: masks and truth -> J")
        words = [f"data={below('truth')}", f"masks={below('masks')}", f"output={below('scores')}"]
        summaries["evaluate"] = evaluate(load_config(EvaluateConfig, f"{VALUES}/evaluate.yaml", words))
    recording, new_scenes, blocks = dict[str, float](), dict[str, float](), list[Block]()
    if videos is not None:
        blocks = held_out_blocks(below("model"), summaries["train"])
    elif training.segmenter.architecture == "residual":  # the labeller and the built-in model need DINOv2 too
        inform("5. gwm segment write_objects=true: a fixed camera's recording -> events and tracks")
        recording = demo_recording(below(RECORDING))
        inform("6. gwm segment: images of new scenes -> masks by the built-in and by the trained model")
        new_scenes, block = compare_on_new_scenes(below(NEW_SCENES), below("model"))
        blocks = [block]
    facts = {"videos": videos or f"{NUM_SCENES} rendered scenes", **networks, **in_words(recording)}
    report = replace(demo_report(source, summaries, below, facts | {"gwm": version()}), blocks=blocks)
    if new_scenes:
        about = f"J on new scenes; the built-in model has {100 * new_scenes['builtin']:.1f}"
        report = replace(report, headline=(f"{100 * new_scenes['trained']:.1f}", about))
    write_report(below(NAME), report)
    return demo_summary(summaries, below, time.monotonic() - began, recording, new_scenes)


def compare_on_new_scenes(folder: str, model: str) -> tuple[dict[str, float], Block]:
    """Segments one image of each new scene with both models; returns their J, and their masks side by side."""
    images = f"{folder}/images"
    for number in range(NUM_NEW_SCENES):
        scene = render_scene(NUM_SCENES + number, num_frames=1, num_objects=NUM_FISH, fish=True)
        name = f"scene-{NUM_SCENES + number:02d}"
        storage.write_bytes(f"{folder}/masks/{name}.png", encode_mask_png(scene.masks[0]))
        storage.write_bytes(f"{images}/{name}.jpg", encode_jpeg(scene.frames[0], quality=95))
    j, samples = {}, dict[str, Sample]()
    for name, used, title in (("builtin", "builtin", "built-in model"), ("trained", model, "trained model")):
        output = f"{folder}/{name}"
        words = [f"images={images}", f"model={used}", f"output={output}", "frames=false"]
        segment(load_config(SegmentConfig, None, [*words, "report.num_samples=0"]))
        words = [f"data={folder}", f"masks={output}", f"output={output}-scores", "report.num_samples=0"]
        j[name] = evaluate(load_config(EvaluateConfig, None, words))["j_mean"]
        for row in chosen_masks(Dataset.read(output, kind="masks"), NUM_NEW_SCENES):
            drawn = mask_to_draw(row, Inputs(images, DecodeLimits()))
            earlier = samples[drawn.name].masks if drawn.name in samples else {}
            samples[drawn.name] = replace(drawn, masks={**earlier, title: drawn.masks["mask"]}, objects=())
    return j, Block(
        title="Scenes that training did not see",
        text="The built-in model marks whatever stands out in an image. The trained model has seen videos in which "
        "fish move and rocks do not. J is the intersection over union with the true masks of the fish, in per cent.",
        header=("", "built-in model", "trained model"),
        rows=[("J", f"{100 * j['builtin']:.1f}", f"{100 * j['trained']:.1f}")],
        samples=draw_samples([*samples.values()], DecodeLimits(), None),
    )


def held_out_blocks(model: str, training: Mapping[str, Any]) -> list[Block]:
    """The frames on which training compared its model with the built-in one; none if no video was held out."""
    samples = held_out_samples(model) if training.get("held_out") else []
    text = "Each trained mask comes from a model that was trained without that video. model/report.html has the scores."
    return [Block(title="Videos that training did not see", text=text, samples=samples)] if samples else []


def demo_recording(folder: str) -> dict[str, float]:
    """Finds the events and tracks of the rendered recording, and scores them against its truth."""
    video, truth, found = (Path(folder, name) for name in ("visitors.mp4", "visitors.txt", "found"))
    if not video.exists():
        scene = render_recording()
        storage.write_bytes(str(truth), mot_text(scene.object_ids).encode())
        write_whole_video(video, scene.frames, RECORDING_FPS)
    segment(SegmentConfig(images=str(video), output=str(found), write_objects=True))
    scores = evaluate(EvaluateConfig(masks=str(found), data=str(truth), output=f"{folder}/scores"))
    events = arrow_table(ExportConfig(format="events", masks=str(found), output="")).to_pylist()
    shown = np.unique(np.loadtxt(truth, delimiter=",", usecols=0)) - 1
    visits = np.split(shown, np.flatnonzero(np.diff(shown) > 1) + 1)
    true_s = np.array([(frames[0], frames[-1] + 1) for frames in visits]) / RECORDING_FPS
    found_s = np.array([(each["start_s"], each["end_s"]) for each in events] or [(0, 0)])
    error_s = abs(true_s[:, None] - found_s).max(2).min(1).max()
    counts = {"events": len(events), "true_events": len(visits)}
    return {**counts, "event_error_s": round(float(error_s), 3), "hota": scores["hota"]}


def mot_text(object_ids: np.ndarray) -> str:
    """The boxes of label maps [T, H, W] as MOTChallenge's ground truth."""
    lines = []
    for frame, labels in enumerate(object_ids, 1):
        for number in np.unique(labels[labels > 0]):
            left, top, width, height = cv2.boundingRect((labels == number).view(np.uint8))
            lines.append(f"{frame},{number},{left + 1},{top + 1},{width},{height},1,-1,-1,-1\n")
    return "".join(lines)


def in_words(recording: Mapping[str, float]) -> dict[str, str]:
    """The scores of `demo_recording`, if any, as facts of the report."""
    if not recording:
        return {}
    events = "{events} found, {true_events} true; times within {event_error_s:.1f} s".format_map(recording)
    return {"events of the recording": events, "its tracks": f"HOTA {100 * recording['hota']:.1f}"}


def prepare_config(words: list[str]) -> PrepareConfig:
    """Flow by RAFT where a variable names its weights or torch's cache has them; else by DIS, which needs none."""
    best = flow_network(on_gpu=usable_gpus() > 0)
    networks: tuple[RaftName, ...] = (best, "raft_small", "raft_large")
    at_hand = [name for name in networks if os.environ.get(RAFT_VARIABLE) or is_cached(name)]
    chosen = [f"estimate_flow.estimator={name}" for name in at_hand[:1]]
    return load_config(PrepareConfig, f"{VALUES}/prepare.yaml", [*words, *chosen])


def is_cached(network: RaftName) -> bool:
    """Whether the weights that would be downloaded are there already."""
    url: str = get_model_weights(network)["DEFAULT"].url
    return Path(torch.hub.get_dir(), "checkpoints", Path(url).name).is_file()


def train_config(words: list[str]) -> TrainConfig:
    """The training of the segmenter with which the output was begun, or else of the best one that can be had."""
    output = load_config(TrainConfig, None, words).output
    architecture = begun_architecture(output) or available_architecture()
    return load_config(TrainConfig, f"{VALUES}/{SEGMENTERS[architecture][0]}", words)


def begun_architecture(output: str) -> str | None:
    """That of an earlier demo's model: a rerun continues it, whichever weights can be had by now."""
    begun = Dataset.found(output)
    architecture = begun.record.text("segmenter.architecture") if begun else None
    if architecture not in SEGMENTERS:
        return None
    if architecture != "residual":
        say(
            f"{output} was started with another architecture, and keeps it: use a new output for the default one."
        )
    return str(architecture)


def available_architecture() -> str:
    """The default one, for which DINOv2 is downloaded; else another one, and it says why."""
    if weights := os.environ.get(BACKBONE_VARIABLE):
        if "://" not in weights and not Path(weights).is_file():
            raise GwmError(f"{BACKBONE_VARIABLE} names no file: {weights}")
        architecture = fresh_segmenter(SegmenterConfig()).config.architecture
        if architecture != "residual":
            say(
                f"The default segmenter needs the published DINOv2, and {BACKBONE_VARIABLE} names other weights."
            )
        return architecture
    try:
        published_dinov2(BackboneConfig().name)
    except OSError as error:
        say(
            f"The default segmenter needs DINOv2, which cannot be downloaded ({first_line(error.__cause__ or error)}), "
            f"so a small U-Net takes its place; {BACKBONE_VARIABLE} may name a copy of the weights."
        )
        return "unet"
    return "residual"


def write_scenes(videos: str, truth: str) -> None:
    """Renders the scenes that are not there yet: an mp4 each, and their truth as DAVIS 2016 stores it."""
    Path(videos).mkdir(parents=True, exist_ok=True)
    for seed in range(NUM_SCENES):
        path = Path(videos, f"scene-{seed}.mp4")
        if path.exists():
            continue
        scene = render_scene(seed, num_frames=NUM_FRAMES, num_objects=NUM_FISH, fish=True)
        write_davis_layout(truth, {path.stem: scene})
        write_whole_video(path, scene.frames)


def write_whole_video(path: Path, frames: np.ndarray, fps: int = 24) -> None:
    """As `write_video`, but a kill leaves no part of it under its name."""
    temporary = path.with_name(storage.TEMPORARY_PREFIX + path.name)
    write_video(temporary, frames, fps)
    temporary.replace(path)


def demo_report(source: str, summaries: Summaries, below: Below, facts: Mapping[str, str]) -> Report:
    """The report's content, read back from what the commands wrote."""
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
    """The frame with its ground truth beside it, and ranked by J."""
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
    """Writes and returns summary.json: the units of all commands together, and J where there is a truth."""
    outcomes = ("done", "skipped", "quarantined")
    scored = summaries.get("evaluate", {})
    summary = {
        "command": "demo",
        "report": below(NAME),
        "units": {name: sum(each["units"][name] for each in summaries.values()) for name in outcomes},
        "seconds": round(seconds, 3),
        **{key: scored[key] for key in ("protocol", "j_mean", "sequences", "frames") if key in scored},
        **({RECORDING: recording} if recording else {}),
        **({"new_scenes": new_scenes} if new_scenes else {}),
    }
    write_json(below("summary.json"), summary)
    return summary
