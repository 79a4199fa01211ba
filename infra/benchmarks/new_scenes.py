"""J on images of new scenes, after `gwm prepare` and `gwm train` on videos of the same field.

    python infra/benchmarks/new_scenes.py WORK [traffic] [fish] [actors] [people] [davis] [--name NAME] [--budget 0.25]

Choose values on traffic, fish and actors; run people and davis only to report. The table has a column for each `--name`
that has run in WORK, so other options, or another version of gwm on the PYTHONPATH, stand beside the default.
WORK/cache keeps features and optical flow. Pass `--no-cache` to measure the seconds of the two jobs.
"""

import argparse
import json
import shutil
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import cv2
import numpy as np
import pyarrow.parquet as pq
from common import DATA, LONG
from quality import FRAMES, TRUTH, cache_calls, features_of, gwm, segment

from gwm.extras.evaluate.metrics import jaccard
from gwm_model.flow.estimator import FlowEstimator
from gwm_model.networks.backbone import Backbone

UNSEEN = DATA / "unseen"
DAVIS_FRAMES = (5, 20, 35)
BUILT_IN = "built-in"


@dataclass(frozen=True)
class Pair:
    """Training videos with their frame budget, and the name of the stills on which the model is scored."""

    videos: Sequence[Path]
    max_frames: int
    stills: str


def videos_in(folder: Path, *names: str) -> list[Path]:
    return [folder / f"{name}.mp4" for name in names] or sorted(folder.glob("*.mp4"))


PAIRS = {
    "traffic": Pair(
        [
            *videos_in(LONG, "highway", "sbi-highwayii"),
            DATA / "footage/test/ucsd-freeway.mp4",
            DATA / "footage/tune/ucsd-traffic.mp4",
        ],
        160,
        "streets",
    ),
    "fish": Pair(videos_in(UNSEEN / "fish/videos"), 344, "fish"),
    "actors": Pair(videos_in(UNSEEN / "actors/videos"), 372, "actors"),
    "people": Pair(
        [
            *videos_in(LONG, "room-people", "sbi-candela", "sbi-caviar1", "sbi-cavignal"),
            *videos_in(LONG, "sbi-humanbody2", "badminton"),
            DATA / "tracks/tune/pets09-s2l1.mp4",
            *videos_in(DATA / "tracks/test"),
            DATA / "events/cdnet-office.mp4",
        ],
        320,
        "actors",
    ),
    "davis": Pair(videos_in(DATA / "DAVIS2016-train/videos"), 240, "davis"),
}


def stills_folder(name: str, work: Path) -> Path:
    """The folder with `images` and `masks`; that of DAVIS is made of three frames of each validation video."""
    if name != "davis":
        return DATA / name if name == "ECSSD" else UNSEEN / name / "stills"
    folder = work / "stills" / name
    for kind, source, suffix in (("images", FRAMES, "jpg"), ("masks", TRUTH, "png")):
        (folder / kind).mkdir(parents=True, exist_ok=True)
        for video in (DATA / "DAVIS2016" / source).iterdir():
            for frame in DAVIS_FRAMES:
                shutil.copyfile(
                    video / f"{frame:05d}.{suffix}", folder / kind / f"{video.name}-{frame:02d}.{suffix}"
                )
    return folder


def videos_folder(name: str, videos: Sequence[Path], work: Path) -> Path:
    """A folder with copies of just these videos."""
    folder = work / "videos" / name
    if not folder.exists():
        folder.mkdir(parents=True)
        for video in videos:
            shutil.copyfile(video, folder / video.name)
    return folder


def mean_j(model: object, stills: Path, output: Path) -> float:
    """J in per cent of the masks that `gwm segment` makes with a model."""
    masks = segment(stills / "images", output, f"model={model}", "frames=false")
    truths = (cv2.imread(str(path), cv2.IMREAD_GRAYSCALE) for path in sorted((stills / "masks").iterdir()))
    return 100 * float(
        np.mean([jaccard(mask, np.asarray(truth) > 127) for mask, truth in zip(masks, truths, strict=True)])
    )


def empty_crops(name: str, work: Path) -> Path:
    """A folder with an empty crop of each still that has one, of half or a third of its height and width."""
    stills, folder = stills_folder(name, work), work / "stills" / f"{name}-empty"
    folder.mkdir(parents=True, exist_ok=True)
    for path in sorted((stills / "images").iterdir()):
        image, truth = (
            np.asarray(cv2.imread(str(path))),
            cv2.imread(str(stills / "masks" / f"{path.stem}.png"), 0),
        )
        windows = (
            np.s_[top : top + len(image) // part, left : left + image.shape[1] // part]
            for part in (2, 3)
            for top in np.linspace(len(image) - len(image) // part, 0, 7, dtype=int)
            for left in np.linspace(0, image.shape[1] - image.shape[1] // part, 7, dtype=int)
        )
        if empty := next((each for each in windows if not np.asarray(truth)[each].any()), None):
            cv2.imwrite(str(folder / f"{path.stem}.png"), image[empty])
    return folder


def score_auc(model: Path, with_object: Path, crops: Path) -> float:
    """In per cent, how often a still has a higher `object_score` than an empty crop; NaN for a model without one."""
    stills = pq.read_table(with_object / "shards").to_pydict().get("object_score", [None])
    if stills[0] is None:
        return np.nan
    segment(
        crops,
        output := with_object.with_name("empty"),
        f"model={model}",
        "frames=false",
        "refine.method=none",
    )
    return 100 * float(
        np.greater.outer(stills, pq.read_table(output / "shards")["object_score"].to_pylist()).mean()
    )


def run_pair(name: str, pair: Pair, runs: Path, given: argparse.Namespace) -> dict[str, float]:
    """Runs the three jobs on one pair; returns its figures, of which `seconds` are those of flow and training."""
    work, model, began = runs.parents[1], runs / name / "model", time.monotonic()
    if given.name != BUILT_IN:
        flow = work / "runs" / (given.flow_of or given.name) / name / "flow"
        budget = f"max_frames={round(given.budget * pair.max_frames)}"
        videos = videos_folder(name, pair.videos, work)
        gwm("prepare", videos, flow, "estimate_flow.estimator=raft_small", budget, *given.prepare)
        gwm("train", flow, model, *given.train)
    scores = {"seconds": time.monotonic() - began}
    for key, stills in (("j", pair.stills), ("ECSSD", "ECSSD"))[: 1 if given.only_j else 2]:
        used = "builtin" if given.name == BUILT_IN else model
        output = runs / stills if given.name == BUILT_IN else runs / name / stills
        scores[key] = mean_j(used, stills_folder(stills, work), output)
    if given.name != BUILT_IN and not given.only_j:
        scores["AUC"] = score_auc(model, runs / name / pair.stills, empty_crops(pair.stills, work))
    return scores


def one_video_pairs() -> dict[str, Pair]:
    """Three draws of a single training video, for each of two fields."""
    return {
        f"{field}-{draw}": Pair([PAIRS[field].videos[place]], PAIRS[field].max_frames, PAIRS[field].stills)
        for field in ("fish", "actors")
        for draw, place in enumerate(
            np.random.default_rng(0).choice(len(PAIRS[field].videos), 3, replace=False)
        )
    }


def print_table(work: Path, names: Sequence[str], key: str) -> None:
    """One figure of each pair, for each name that has run."""
    columns = {
        runs.name: [
            json.loads(file.read_text()).get(key, np.nan) if file.exists() else np.nan for file in files
        ]
        for runs in sorted((work / "runs").iterdir())
        if any(map(Path.exists, files := [runs / f"{name}.json" for name in names]))
    }
    print(f"\n| {key} | {' | '.join(columns)} |\n{'|---' * (1 + len(columns))}|")
    table = np.array([*columns.values()]).T
    for title, row in (*zip(names, table, strict=True), ("mean", table.mean(0))):
        print(f"| {title} | {' | '.join(f'{value:.1f}' for value in row)} |", flush=True)


def compute_here(cache: Path | None) -> None:
    """Keeps all commands in this process, and their features and flow in a cache, which Ray's workers would not use."""
    mock.patch.dict(sys.modules, ray=None).start()
    if cache:
        cache_calls(Backbone, "forward", cache, features_of)
        cache_calls(FlowEstimator, "__call__", cache, lambda flow: (flow.weights_sha256, flow.precision))


def main() -> None:
    """Runs the pairs that this name lacks, and prints the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("pairs", nargs="*", default=[*PAIRS])
    parser.add_argument("--name", default="default", help=f"{BUILT_IN} trains nothing")
    parser.add_argument("--budget", type=float, default=1.0, help="the share of each pair's max_frames")
    parser.add_argument(
        "--one-video", action="store_true", help="train on single videos instead of the pairs"
    )
    parser.add_argument("--flow-of", help="take the flow datasets of this name")
    parser.add_argument("--prepare", nargs="*", default=[], help="options of gwm prepare")
    parser.add_argument("--train", nargs="*", default=[], help="options of gwm train")
    parser.add_argument("--only-j", action="store_true", help="leave out ECSSD and object_score")
    parser.add_argument("--no-cache", action="store_true")
    given = parser.parse_args()
    work = given.work.absolute()
    runs = work / "runs" / given.name
    compute_here(None if given.no_cache else work / "cache")
    pairs = one_video_pairs() if given.one_video else {name: PAIRS[name] for name in given.pairs}
    for name, pair in pairs.items():
        if not (result := runs / f"{name}.json").exists():
            runs.mkdir(parents=True, exist_ok=True)
            result.write_text(json.dumps(run_pair(name, pair, runs, given)))
    for key in ("j", "ECSSD", "AUC", "seconds"):
        print_table(work, [*pairs], key)


if __name__ == "__main__":
    main()
