"""J and F of gwm's default commands on every data set at hand, beside baselines that learn nothing.

    python infra/benchmarks/quality.py WORK [photos] [fixed] [davis] [--video-model MODEL]

WORK/runs has the commands' outputs, and an interrupted run goes on: delete it after a change to gwm. WORK/cache keeps
the backbone's features and the optical flow by their inputs, so that the next run pays only for what has changed.
"""

import argparse
import hashlib
import io
import os
import shutil
import sys
import uuid
from collections.abc import Callable, Iterable
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any
from unittest import mock

import av
import cv2
import numpy as np
import pyarrow.parquet as pq
import torch
from common import DATA

from gwm.cli.main import main as run_gwm
from gwm.datasets.masks import decode_mask
from gwm.scoring.metrics import boundary_f, jaccard
from gwm_model.config import RAFT_VARIABLE
from gwm_model.flow.estimator import FlowEstimator
from gwm_model.networks import int8
from gwm_model.networks.backbone import Backbone, weights_digest
from gwm_model.networks.general import general_segmenter

FRAMES, TRUTH = "JPEGImages/480p", "Annotations/480p"
CLIP_FRAMES = 6
"""Frames that are scored of each DAVIS video, from its middle."""


def cache_calls(cls: type, method: str, folder: Path, identity: Callable[[Any], object]) -> None:
    """Makes a method keep its results on disk, by its pixels, its other arguments and its object's identity."""
    compute = getattr(cls, method)

    def cached(self: object, pixels: torch.Tensor, *args: object, **kwargs: object) -> object:
        key = repr((identity(self), pixels.shape, args, kwargs)).encode() + pixels.cpu().numpy().tobytes()
        path, partial = folder / hashlib.sha256(key).hexdigest(), folder / uuid.uuid4().hex
        if not path.exists():
            torch.save(compute(self, pixels, *args, **kwargs), partial)
            partial.replace(path)
        return torch.load(path)

    folder.mkdir(parents=True, exist_ok=True)
    setattr(cls, method, cached)


def features_of(backbone: Backbone) -> object:
    """All that decides a frozen backbone's features."""
    config, precision = (
        backbone.config,
        (int8._is_enabled.get(), torch.is_autocast_enabled(backbone.mean.device.type)),
    )
    return weights_digest(backbone), config.blocks, config.features, config.patch_stride_px, precision


def gwm(*arguments: object, raft: str = "raft-small.pth") -> None:
    """Runs a command in this process."""
    with (
        redirect_stdout(io.StringIO()),
        mock.patch.dict(os.environ, {RAFT_VARIABLE: str(DATA / "weights" / raft)}),
    ):
        assert run_gwm([*map(str, arguments), "tracking.uri=none"]) == 0


def segment(images: Path, output: Path, *options: str) -> list[Any]:
    """The masks of `gwm segment`, in the order of their files."""
    gwm("segment", images, output, "write_files=false", "report.num_samples=0", *options)
    rows = pq.read_table(output / "shards").to_pylist()
    rows.sort(key=lambda row: (Path(row["source"]), row["frame_index"]))
    return [decode_mask(row["mask_rle"], row["height_px"], row["width_px"]) for row in rows]


def ellipse(height: int, width: int) -> Any:
    """A central ellipse of half the image's height and width."""
    return np.hypot(*np.meshgrid(np.linspace(-1, 1, width), np.linspace(-1, 1, height))) < 0.5


def unlike_median(video: Path) -> list[Any]:
    """The pixels that differ from the video's median frame by more than 20 levels, after a slight blur."""
    frames = np.stack([np.asarray(cv2.imread(str(path))) for path in sorted(video.iterdir())])
    return [
        cv2.GaussianBlur(change, (0, 0), 1.5) > 20 for change in abs(frames - np.median(frames, 0)).max(3)
    ]


def row(
    name: str, images: Path, truth: Path, runs: Path, learned: list[Any], median: Iterable[Any] = ()
) -> None:
    """Prints the scores of learned masks, of the general model and of the baselines."""
    truths = [
        np.asarray(cv2.imread(str(path), cv2.IMREAD_GRAYSCALE)) > 127 for path in sorted(truth.rglob("*.png"))
    ]

    def scores(masks: Iterable[Any]) -> str:
        both = [(jaccard(*pair), boundary_f(*pair)) for pair in zip(masks, truths, strict=True)]
        return "{:.1f}; {:.1f}".format(*100 * np.mean(both, 0))

    general = segment(images, runs / f"general on {name}", f"model={runs}/general", "frames=false")
    columns = learned, general, [ellipse(*each.shape) for each in truths], median
    print(f"| {name} | {' | '.join(scores(masks) if masks else '' for masks in columns)} |", flush=True)


def photos(runs: Path) -> None:
    """Each folder is learned by itself; ECSSD together with its 940 photographs without masks."""
    for part in ("images", "corpus"):
        (runs / "ECSSD-all").mkdir(exist_ok=True)
        for path in (DATA / "ECSSD" / part).iterdir():
            shutil.copyfile(path, runs / "ECSSD-all" / path.name)
    for data in (DATA / "ECSSD", *sorted(filter(Path.is_dir, (DATA / "domains").iterdir()))):
        images, model = data / "images", runs / f"{data.name}-model"
        gwm(
            "adapt",
            runs / "ECSSD-all" if data.name == "ECSSD" else images,
            model,
            "frames=false",
            "report.num_samples=0",
        )
        row(
            data.name,
            images,
            data / "masks",
            runs,
            segment(images, runs / data.name, f"model={model}", "frames=false"),
        )


def fixed(runs: Path) -> None:
    """Each fixed camera is learned by itself."""
    for video in sorted((DATA / "fixed-cameras" / FRAMES).iterdir()):
        masks = segment(video, runs / video.name)
        row(video.name, video, DATA / "fixed-cameras" / TRUTH / video.name, runs, masks, unlike_median(video))


def davis(runs: Path, model: Path | None) -> None:
    """A model of the 12 validation videos: on clips of these, on clips of the 30 others, and on photographs."""
    if model is None:
        gwm("prepare", DATA / "DAVIS2016" / FRAMES, runs / "flow", raft="raft-sintel-fp16.pth")
        gwm("train", runs / "flow", model := runs / "video-model")
    for name, data in (("DAVIS seen", DATA / "DAVIS2016"), ("DAVIS unseen", DATA / "DAVIS2016-train")):
        clips = runs / data.name
        for truth in sorted((data / TRUTH).iterdir()):
            write_clip(data, truth.name, clips)
        masks = segment(clips / FRAMES, runs / name, f"model={model}", "frames=true")
        row(name, clips / FRAMES, clips / TRUTH, runs, masks)
    images, name = DATA / "ECSSD/images", "ECSSD by the video model"
    row(name, images, DATA / "ECSSD/masks", runs, segment(images, runs / name, f"model={model}"))


def write_clip(data: Path, name: str, to: Path) -> None:
    """Copies the middle of a sequence, which is a folder of frames or a video file."""
    first = (len([*(data / TRUTH / name).iterdir()]) - CLIP_FRAMES) // 2
    source = (
        data / FRAMES / name / "%05d.jpg" if (data / FRAMES).exists() else data / "videos" / f"{name}.mp4"
    )
    for folder in (FRAMES, TRUTH):
        (to / folder / name).mkdir(parents=True, exist_ok=True)
    with av.open(str(source)) as video:
        for number, frame in enumerate(video.decode(video=0)):
            if first <= number < first + CLIP_FRAMES:
                file = f"{name}/{number:05d}.png"
                cv2.imwrite(str(to / FRAMES / file), frame.to_ndarray(format="bgr24"))
                shutil.copyfile(data / TRUTH / file, to / TRUTH / file)


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("parts", nargs="*", default=["photos", "fixed", "davis"])
    parser.add_argument("--video-model", type=Path, help="instead of training one")
    given = parser.parse_args()
    runs, cache = given.work.absolute() / "runs", given.work / "cache"
    mock.patch.dict(sys.modules, ray=None).start()  # Ray's workers would not use the cache
    cache_calls(Backbone, "forward", cache, features_of)
    cache_calls(FlowEstimator, "__call__", cache, lambda flow: (flow.weights_sha256, flow.precision))
    general_segmenter().save_pretrained(runs / "general")
    parts: dict[str, Callable[[Path], None]] = {
        "photos": photos,
        "fixed": fixed,
        "davis": lambda runs: davis(runs, given.video_model),
    }
    print("| J; F | learned | general model | central ellipse | median frame |\n|---|---|---|---|---|")
    for part in given.parts:
        parts[part](runs)


if __name__ == "__main__":
    main()
