"""Runs `gwm demo`: the pipeline on rendered scenes, or on the user's videos, followed by a report.

It trains the default model, for which DINOv2 is downloaded, and ends by comparing it with the built-in model on scenes
that training did not see. Offline, rendered scenes train a small U-Net instead. Flow comes from DIS, unless
RAFT's weights are available. With DINOv2, the demo also finds the events and tracks of a rendered static camera.
"""

import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from gwm.commands.prepare import prepare
from gwm.commands.segment import segment
from gwm.commands.train import train
from gwm.common.console import inform, say, version
from gwm.common.errors import GwmError
from gwm.common.load_config import load_config
from gwm.config import DecodeLimits, EvaluateConfig, ExportConfig, ReportConfig, SegmentConfig
from gwm.extras.demo.folder import check_folder
from gwm.extras.demo.networks import SEGMENTERS, VALUES, prepare_config, train_config
from gwm.extras.demo.paper import paper_demo
from gwm.extras.demo.paper_report import FLOW
from gwm.extras.demo.report import RECORDING, demo_report, demo_summary, held_out_blocks, in_words
from gwm.extras.demo.same_videos import refuse_other_videos
from gwm.extras.demo.scenes import (
    NUM_FISH,
    NUM_SCENES,
    RECORDING_FPS,
    mot_text,
    render_recording,
    render_scene,
    write_scenes,
    write_video,
)
from gwm.extras.evaluate.evaluate import evaluate
from gwm.extras.evaluate.plan import LAYOUT as SCORES
from gwm.extras.export.times import arrow_table
from gwm.formats import layouts, ownership
from gwm.formats.dataset import Dataset, kind_of
from gwm.formats.masks import Inputs
from gwm.io import storage
from gwm.media.pictures import encode_jpeg, encode_mask_png
from gwm.report.draw import draw_samples
from gwm.report.page import NAME, Block, Sample, write_report
from gwm.report.samples import chosen_masks, mask_to_draw
from gwm_model.config import RAFT_VARIABLE

NEW_SCENES = "new-scenes"
"""The folder with images of scenes that training does not see, their true masks, and both models' masks."""
NUM_NEW_SCENES = 6
JOBS = {"flow": layouts.FLOW, "model": layouts.TRAINING, "masks": layouts.MASKS, "scores": SCORES}
"""The folders of the demo's outputs, with their layouts."""


def demo(output: str, videos: str | None = None, *, paper: bool = False) -> dict[str, Any]:
    """Runs the demo's commands in `output`, writes report.html there, and returns a summary. A rerun resumes.

    The rendered scenes have ground truth, so the summary has their J as `j_mean`; the user's `videos` have none. With
    `paper`, it runs the demo of `paper.py`.
    """
    if not storage.is_local(output):
        raise GwmError(f"The demo writes to a local folder, not to {output}.")
    if paper and not _was_begun_without_paper(output):
        return paper_demo(output, videos)
    if paper:
        say(
            f"gwm: {output} was begun without --paper, and goes on so. For the paper's method, give another --output."
        )
    return _default_demo(output, videos)


def _was_begun_without_paper(output: str) -> bool:
    return kind_of(storage.join(output, "flow")) is not None and kind_of(storage.join(output, FLOW)) is None


def _default_demo(output: str, videos: str | None) -> dict[str, Any]:
    began = time.monotonic()
    below = partial(storage.join, storage.absolute(output))
    _check_folder(output, renders_scenes=videos is None)
    source = storage.absolute(videos) if videos else below("videos")
    preparing = prepare_config([f"videos={source}", f"output={below('flow')}"])
    refuse_other_videos(preparing, below("model"), are_rendered=videos is None)
    training = train_config(
        [f"flow={below('flow')}", f"output={below('model')}"], are_rendered=videos is None
    )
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
        inform("6. gwm segment: images of new scenes -> masks and objects, by both models")
        new_scenes, block = compare_on_new_scenes(below(NEW_SCENES), below("model"))
        blocks = [block]
    facts = {"videos": videos or f"{NUM_SCENES} rendered scenes", **networks, **in_words(recording)}
    report = replace(demo_report(source, summaries, below, facts | {"gwm": version()}), blocks=blocks)
    if new_scenes:
        about = f"J on new scenes; the built-in model has {100 * new_scenes['builtin']:.1f}"
        report = replace(report, headline=(f"{100 * new_scenes['trained']:.1f}", about))
    write_report(below(NAME), report)
    return demo_summary(summaries, below, time.monotonic() - began, recording, new_scenes)


def _check_folder(output: str, *, renders_scenes: bool) -> None:
    """Raises InTheWayError if a user's file has a name that the demo or one of its jobs needs."""
    check_folder(output, JOBS)
    if renders_scenes and Dataset.found(storage.join(output, "flow")) is None:  # written after the flow
        for folder in (NEW_SCENES, RECORDING):
            for url in storage.list_files(storage.join(output, folder)):
                raise ownership.InTheWayError(url)


def compare_on_new_scenes(folder: str, model: str) -> tuple[dict[str, float], Block]:
    """Segments an image of each new scene with the built-in and the trained model, and scores the masks.

    Returns each model's J, and a report block that shows their masks side by side.
    """
    images = f"{folder}/images"
    for number in range(NUM_NEW_SCENES):
        scene = render_scene(NUM_SCENES + number, num_frames=1, num_objects=NUM_FISH, fish=True)
        name = f"scene-{NUM_SCENES + number:02d}"
        storage.create_bytes(f"{folder}/masks/{name}.png", encode_mask_png(scene.masks[0]))
        storage.create_bytes(f"{images}/{name}.jpg", encode_jpeg(scene.frames[0], quality=95))
    no_report = ReportConfig(num_samples=0)
    segmenting = SegmentConfig(images=images, output="", frames=False, write_objects=True, report=no_report)
    j, samples = {}, dict[str, Sample]()
    for name, used, title in (("builtin", "builtin", "built-in model"), ("trained", model, "trained model")):
        output = f"{folder}/{name}"
        segment(replace(segmenting, model=used, output=output))
        scoring = EvaluateConfig(data=folder, masks=output, output=f"{output}-scores", report=no_report)
        j[name] = evaluate(scoring)["j_mean"]
        for row in chosen_masks(Dataset.read(output, kind="masks"), NUM_NEW_SCENES):
            drawn = mask_to_draw(row, Inputs(images, DecodeLimits()))
            earlier = samples[drawn.name].masks if drawn.name in samples else {}
            # The trained model comes last, so its objects are the ones that are drawn.
            samples[drawn.name] = replace(drawn, masks={**earlier, title: drawn.masks["mask"]})
    return j, Block(
        title="Scenes that training did not see",
        text="The built-in model marks whatever stands out in an image. The trained model has seen videos in which "
        "fish move and rocks do not. It also gives each fish its own mask, box and confidence. "
        "J is the intersection over union with the true masks of the fish, in per cent.",
        header=("", "built-in model", "trained model"),
        rows=[("J", f"{100 * j['builtin']:.1f}", f"{100 * j['trained']:.1f}")],
        samples=draw_samples([*samples.values()], DecodeLimits(), None),
    )


def demo_recording(folder: str) -> dict[str, float]:
    """Finds the events and tracks of the rendered recording, and scores them against its truth."""
    video, truth, found = (Path(folder, name) for name in ("visitors.mp4", "visitors.txt", "found"))
    if not video.exists():
        scene = render_recording()
        ownership.write_bytes(str(truth), mot_text(scene.object_ids).encode(), ownership.never)
        write_video(video, scene.frames, RECORDING_FPS)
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
