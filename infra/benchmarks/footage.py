"""Measures J of gwm's default commands on each video of many fields, and whether gwm warns about it.

    python infra/benchmarks/footage.py WORK [test] [tune] [fixed] [training] [validation] [unseen] [overlays]

Choose values on tune, fixed and training; run the others only to report. The table has a column for each `--name` that
has run in WORK, with the means over its seeds: so `--name maskformer --options segmenter.architecture=maskformer`, or
another version of gwm on the PYTHONPATH, stands beside the default. WORK/cache keeps features and optical flow.
"""

import argparse
import json
import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from unittest import mock

import cv2
import numpy as np
from common import DATA, read_frames
from quality import FRAMES, TRUTH, cache_calls, features_of, gwm, segment

from gwm.config import TrainConfig
from gwm.extras.demo.scenes import write_video
from gwm.extras.evaluate.metrics import jaccard
from gwm.formats.flow_reader import open_flow_dataset
from gwm_model.flow.estimator import FlowEstimator
from gwm_model.images import anchor_positions
from gwm_model.networks.backbone import Backbone

Scores = dict[str, dict[str, float]]
"""For each video, its `j` in per cent, and whether gwm has `warned` about it."""

SCORED_FRAMES = 6
"""The number of evenly spaced frames that are scored in each video of DAVIS."""
WITH_OVERLAYS = ("bmx-bumps", "hike", "horsejump-low", "paragliding")


def j_of(masks: Sequence[np.ndarray], truths: Sequence[Path]) -> float:
    read = (np.asarray(cv2.imread(str(path), cv2.IMREAD_GRAYSCALE)) > 127 for path in truths)
    return 100 * float(np.mean([jaccard(*pair) for pair in zip(masks, read, strict=True)]))


def alone(video: Path, truths: dict[int, Path], runs: Path, options: Sequence[str]) -> dict[str, float]:
    """Trains on one video alone, as `gwm segment` does without a model, and scores it against `truths` by frame."""
    model = runs / f"{video.stem}-model"
    gwm("adapt", video, model, "report.num_samples=0", *options)
    masks = segment(video, runs / video.stem, f"model={model}")
    warned = "warning" in json.loads((runs / video.stem / "summary.json").read_text())
    return {"j": j_of([masks[frame] for frame in truths], [*truths.values()]), "warned": warned}


def footage(part: str, runs: Path, options: Sequence[str]) -> Scores:
    videos = sorted((DATA / "footage" / part).glob("*.mp4"))
    truths = ({int(path.stem): path for path in video.with_suffix("").glob("*.png")} for video in videos)
    return {video.stem: alone(video, own, runs, options) for video, own in zip(videos, truths, strict=True)}


def fixed(runs: Path, options: Sequence[str]) -> Scores:
    data = DATA / "fixed-cameras"
    return {
        video.name: alone(
            video, dict(enumerate(sorted((data / TRUTH / video.name).iterdir()))), runs, options
        )
        for video in sorted((data / FRAMES).iterdir())
    }


def frames_of(video: Path) -> np.ndarray:
    """Reads a video file, or a folder of DAVIS, as RGB [T, H, W, 3]."""
    if video.is_dir():
        return read_frames(sorted(video.iterdir()), 480, 854)
    capture, frames = cv2.VideoCapture(str(video)), []
    while (frame := capture.read()[1]) is not None:
        frames.append(frame[..., ::-1])
    return np.stack(frames)


def together(name: str, videos: Path, truth: Path, runs: Path, options: Sequence[str]) -> Scores:
    """Runs one training on 16 frames of each video, with the flow of RAFT's Sintel weights."""
    work, model = runs.parents[2], runs / f"{name}-model"
    flow, scored = work / "cache" / name, work / "scored" / name
    if not (flow / "summary.json").exists():
        clips = ("decode.clip_frames=4", "decode.max_clips=4")
        gwm("prepare", videos, flow, *clips, raft="raft-sintel-fp16.pth")
    gwm("train", flow, model, *options)
    summary, scores = json.loads((model / "summary.json").read_text()), Scores()
    for source in sorted({shard.source for shard in open_flow_dataset(str(flow)).shards}):
        video = Path(source).stem
        truths = sorted((truth / video.removesuffix("-burnt")).iterdir())
        chosen = anchor_positions(len(truths), SCORED_FRAMES)
        if not (scored / video).exists():
            (scored / video).mkdir(parents=True)
            for number, frame in zip(chosen, frames_of(videos / source)[chosen], strict=True):
                cv2.imwrite(str(scored / video / f"{number:05d}.png"), frame[..., ::-1])
        masks = segment(scored / video, runs / name / video, f"model={model}", "frames=true")
        warned = source in summary.get("disagreeing_videos", ())
        scores[video] = {"j": j_of(masks, [truths[number] for number in chosen]), "warned": warned}
    return scores


def unseen(runs: Path, _: Sequence[str]) -> Scores:
    """Scores the training videos' model on the validation videos and on ECSSD. Both earlier parts must have run."""
    model, scores = f"model={runs}/training-model", Scores()
    for video in sorted((runs.parents[2] / "scored/validation-16").iterdir()):
        truths = sorted((DATA / "DAVIS2016" / TRUTH / video.name).iterdir())
        masks = segment(video, runs / "unseen" / video.name, model, "frames=true")
        scores[video.name] = {
            "j": j_of(masks, [truths[int(path.stem)] for path in sorted(video.iterdir())]),
            "warned": False,
        }
    masks = segment(DATA / "ECSSD/images", runs / "ECSSD", model, "frames=false")
    print(f"ECSSD's 60 have J {j_of(masks, sorted((DATA / 'ECSSD/masks').iterdir())):.1f}")
    return scores


def burnt_in(frames: np.ndarray) -> np.ndarray:
    """Returns the frames with a logo and a running clock drawn on them."""
    for number, frame in enumerate(frames := frames.copy()):
        cv2.circle(frame, (785, 60), 38, (200, 30, 30), -1, cv2.LINE_AA)
        cv2.putText(frame, "TV", (760, 72), cv2.FONT_HERSHEY_DUPLEX, 1.2, (255, 255, 255), 2, cv2.LINE_AA)
        clock = f"2024-05-17 14:03:{number // 24:02d}.{number % 24 * 41:03d}"
        for colour, thickness in (((0, 0, 0), 5), ((255, 255, 255), 2)):
            cv2.putText(
                frame, clock, (20, 455), cv2.FONT_HERSHEY_SIMPLEX, 0.9, colour, thickness, cv2.LINE_AA
            )
    return frames


def overlays(runs: Path, options: Sequence[str]) -> Scores:
    """Trains on four videos of DAVIS once as they are, and once with overlays."""
    data, scores = DATA / "DAVIS2016-train", Scores()
    for name, ending in (("clean", ""), ("burnt", "-burnt")):
        folder = runs.parents[2] / name
        folder.mkdir(exist_ok=True)
        for video in WITH_OVERLAYS:
            original, copy = data / "videos" / f"{video}.mp4", folder / f"{video}{ending}.mp4"
            if not copy.exists():
                write_video(copy, burnt_in(frames_of(original))) if ending else shutil.copy(original, copy)
        scores |= together(name, folder, data / TRUTH, runs, [*options, "num_steps=200"])
    return scores


PARTS: dict[str, Callable[[Path, Sequence[str]], Scores]] = {
    "test": lambda *given: footage("test", *given),
    "tune": lambda *given: footage("tune", *given),
    "fixed": fixed,
    "training": lambda *given: together(
        "training", DATA / "DAVIS2016-train/videos", DATA / "DAVIS2016-train" / TRUTH, *given
    ),
    "validation": lambda *given: together(
        "validation-16", DATA / "DAVIS2016" / FRAMES, DATA / "DAVIS2016" / TRUTH, *given
    ),
    "unseen": unseen,
    "overlays": overlays,
}


def print_table(work: Path, part: str) -> None:
    """Tabulates each video's J under each name, with an exclamation mark where any seed's model has warned."""
    files = {name.name: sorted(name.glob(f"*/{part}.json")) for name in sorted((work / "runs").iterdir())}
    columns = {name: [json.loads(file.read_text()) for file in own] for name, own in files.items() if own}
    print(f"\n| {part} | {' | '.join(columns)} |\n{'|---' * (1 + len(columns))}|")
    videos = [*next(iter(columns.values()))[0]]
    for title, some in [*((video, [video]) for video in videos), ("mean", videos)]:
        cells = [[seed[video] for seed in seeds for video in some] for seeds in columns.values()]
        marks = [" !" * (title != "mean" and any(each["warned"] for each in cell)) for cell in cells]
        means = (
            f"{np.mean([each['j'] for each in cell]):.1f}{mark}"
            for cell, mark in zip(cells, marks, strict=True)
        )
        print(f"| {title} | {' | '.join(means)} |", flush=True)


def main() -> None:
    """Runs the parts that this name and seed lack, and prints their tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("parts", nargs="*", default=[*PARTS])
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--name", default="default")
    parser.add_argument("--options", nargs="*", default=[], help="of gwm adapt and gwm train")
    given = parser.parse_args()
    work = given.work.absolute()
    runs = work / "runs" / given.name / f"seed-{given.seed}"
    mock.patch.dict(sys.modules, ray=None).start()  # Ray's workers would not use the cache
    initialise = TrainConfig.__init__  # gwm adapt has no seed of its own
    mock.patch.object(
        TrainConfig, "__init__", lambda self, **own: initialise(self, **own | {"seed": given.seed})
    ).start()
    cache_calls(Backbone, "forward", work / "cache", features_of)
    cache_calls(FlowEstimator, "__call__", work / "cache", lambda flow: (flow.weights_sha256, flow.precision))
    for part in given.parts:
        if not (result := runs / f"{part}.json").exists():
            seeded = [
                *given.options,
                *([f"seed={given.seed}"] * (part in ("training", "validation", "overlays"))),
            ]
            result.write_text(json.dumps(PARTS[part](runs, seeded)))
        print_table(work, part)


if __name__ == "__main__":
    main()
