"""J and F of gwm's default commands on every data set at hand, beside baselines that learn nothing.

    python infra/benchmarks/quality.py WORK [photos] [bars] [fixed] [seen] [unseen] [mixed] [--seed 0] [--every 8]

WORK/runs has the commands' outputs, and an interrupted run goes on: delete it after a change to gwm. WORK/cache keeps
the backbone's features and the optical flow, so that the next run pays only for what has changed.
"""

import argparse
import hashlib
import io
import json
import os
import shutil
import sys
import uuid
from collections.abc import Callable, Iterable
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import cv2
import numpy as np
import pyarrow.parquet as pq
import torch
from common import DATA

from gwm.cli.main import main as run_gwm
from gwm.config import TrainConfig
from gwm.extras.evaluate.metrics import boundary_f, jaccard
from gwm.formats.flow_reader import open_flow_dataset
from gwm.formats.rle import decode_mask
from gwm_model.config import RAFT_VARIABLE
from gwm_model.flow.estimator import FlowEstimator
from gwm_model.networks import int8
from gwm_model.networks.backbone import Backbone, weights_digest
from gwm_model.networks.segmenter import general_segmenter

FRAMES, TRUTH = "JPEGImages/480p", "Annotations/480p"
VIDEOS: dict[str, list[object]] = {
    "validation": [DATA / "DAVIS2016" / FRAMES],
    "training": [DATA / "DAVIS2016-train/videos", "decode.clip_frames=4", "decode.max_clips=4"],
    "fixed": [DATA / "fixed-cameras" / FRAMES],
}
"""Arguments of `gwm prepare`."""


def cache_calls(cls: type, method: str, folder: Path, identity: Callable[[Any], object]) -> None:
    """Makes a method keep its results on disk, by its pixels, its other arguments and its object's identity."""
    compute = getattr(cls, method)

    def cached(self: object, pixels: torch.Tensor, *args: object, **kwargs: object) -> object:
        key = repr((identity(self), pixels.shape, args, kwargs)).encode() + pixels.cpu().numpy().tobytes()
        path, unfinished = folder / hashlib.sha256(key).hexdigest(), folder / uuid.uuid4().hex
        if not path.exists():
            torch.save(compute(self, pixels, *args, **kwargs), unfinished)
            unfinished.replace(path)
        return torch.load(path)

    folder.mkdir(parents=True, exist_ok=True)
    setattr(cls, method, cached)


def features_of(backbone: Backbone) -> object:
    """All that decides a frozen backbone's features."""
    config, precision = (
        backbone.config,
        (int8.computes_in_int8(), torch.is_autocast_enabled(backbone.mean.device.type)),
    )
    return weights_digest(backbone), config.blocks, config.features, config.patch_stride_px, precision


def gwm(*arguments: object, raft: str = "raft-small.pth") -> None:
    """Runs a command in this process, and shows its warning."""
    with (
        redirect_stdout(io.StringIO()) as printed,
        mock.patch.dict(os.environ, {RAFT_VARIABLE: str(DATA / "weights" / raft)}),
    ):
        assert run_gwm([*map(str, arguments), *["tracking.uri=none"] * (arguments[0] != "export")]) == 0
    if warning := json.loads(printed.getvalue()).get("warning"):
        print(f"{arguments[2]}: {warning}")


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
    paths = sorted(truth.rglob("*.png"))
    truths = [np.asarray(cv2.imread(str(path), cv2.IMREAD_GRAYSCALE)) > 127 for path in paths]
    videos = np.array([path.parent.name for path in paths])

    def scores(masks: Iterable[Any]) -> str:
        both = 100 * np.array(
            [(jaccard(*pair), boundary_f(*pair)) for pair in zip(masks, truths, strict=True)]
        )
        means = {video: both[videos == video].mean(0) for video in np.unique(videos)}
        if masks is learned and len(means) > 1:
            print(f"{name}: J of", *(f"{video} {j:.1f}" for video, (j, _) in means.items()), file=sys.stderr)
        return "{:.1f}; {:.1f}".format(*np.mean([*means.values()], 0))

    general = segment(
        images,
        runs.parent / "general" / hashlib.sha256(bytes(images)).hexdigest()[:8],
        f"model={runs}/general",
        "frames=false",
    )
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


def with_surround(image: Any, kind: str, level: int) -> Any:
    """The image with bars, padding, a frame or a vignette of one grey level."""
    height, width = image.shape[:2]
    if kind == "vignette":
        radius = np.hypot(*np.meshgrid(np.linspace(-1, 1, width), np.linspace(-1, 1, height)))
        return (image * ((1.12 - radius) / 0.04).clip(0, 1)[..., None]).astype(np.uint8)
    rows, columns = {
        "bars": (0, width // 3),
        "padding": (max(0, width - height) // 2, max(0, height - width) // 2),
        "frame": (30, 30),
    }[kind]
    return np.pad(image, ((rows, rows), (columns, columns), (0, 0)), constant_values=level)


def bars(runs: Path) -> None:
    """ECSSD's 60 are learned by themselves: as they are, and inside what is not the picture."""
    for kind, level in {"nothing": 0, "bars": 0, "padding": 255, "frame": 128, "vignette": 0}.items():
        data = runs.parent / kind
        for part, own in (("images", level), ("masks", 0)):
            (data / part).mkdir(parents=True, exist_ok=True)
            for path in (DATA / "ECSSD" / part).iterdir():
                image = np.asarray(cv2.imread(str(path)))
                cv2.imwrite(
                    str(data / part / path.name),
                    image if kind == "nothing" else with_surround(image, kind, own),
                )
        masks = segment(data / "images", runs / kind, "frames=false")
        row(f"ECSSD's 60 with {kind}", data / "images", data / "masks", runs, masks)


def fixed_by(runs: Path, model: Path) -> None:
    """The fixed cameras, by one model."""
    for video in sorted((DATA / "fixed-cameras" / FRAMES).iterdir()):
        masks = segment(video, model.parent / video.name, f"model={model}")
        row(f"mixed: {video.name}", video, DATA / "fixed-cameras" / TRUTH / video.name, runs, masks)


def trained(runs: Path, given: argparse.Namespace, *sets: str, one_in: int = 1) -> Path:
    """Trains on one in so many videos of these sets, and prints the scores on DAVIS and ECSSD."""
    name = f"{' and '.join(sets)} videos{f', one in {one_in}' * (one_in > 1)}"
    flow, model = runs / name / "flow", runs / name / "model"
    (flow / "shards").mkdir(parents=True, exist_ok=True)
    for each in sets:
        cached, (videos, *options) = given.work / "cache" / each, VIDEOS[each]
        if not (cached / "summary.json").exists():
            gwm("prepare", videos, cached, *options, raft="raft-sintel-fp16.pth")
        dataset = open_flow_dataset(str(cached))
        chosen = sorted({shard.source for shard in dataset.shards})[::one_in]
        shutil.copy(cached / "dataset.json", flow)
        for shard in (shard for shard in dataset.shards if shard.source in chosen):
            shutil.copy(dataset.dataset.shard_url(shard.unit), flow / "shards")
    gwm("train", flow, model, f"seed={given.seed}")
    data = runs.parent / f"every-{given.every}"
    for video in (each for part in (FRAMES, TRUTH) for each in (DATA / "DAVIS2016" / part).iterdir()):
        (copy := data / video.relative_to(DATA / "DAVIS2016")).mkdir(parents=True, exist_ok=True)
        for path in sorted(video.iterdir())[given.every // 2 :: given.every]:
            shutil.copyfile(path, copy / path.name)
    masks = segment(data / FRAMES, runs / name / data.name, f"model={model}", "frames=true")
    row(f"{name}: validation videos", data / FRAMES, data / TRUTH, runs, masks)
    images = DATA / "ECSSD/images"
    row(
        f"{name}: ECSSD",
        images,
        DATA / "ECSSD/masks",
        runs,
        segment(images, runs / name / "ECSSD", f"model={model}"),
    )
    return model


def main() -> None:
    """Prints the table."""
    parts: dict[str, Callable[[Path], object]] = {
        "photos": photos,
        "bars": bars,
        "fixed": fixed,
        "seen": lambda runs: trained(runs, given, "validation"),
        "unseen": lambda runs: [trained(runs, given, "training", one_in=one_in) for one_in in (1, 3)],
        "mixed": lambda runs: fixed_by(runs, trained(runs, given, "validation", "fixed")),
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("parts", nargs="*", default=[*parts])
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--every", type=int, default=8, help="one in so many frames of DAVIS is scored")
    given: argparse.Namespace = parser.parse_args()
    runs, cache = given.work.absolute() / "runs" / f"seed-{given.seed}", given.work / "cache"
    mock.patch.dict(sys.modules, ray=None).start()  # Ray's workers would not use the cache
    mock.patch("gwm.adaptation.motion.TrainConfig", partial(TrainConfig, seed=given.seed)).start()
    cache_calls(Backbone, "forward", cache, features_of)
    cache_calls(FlowEstimator, "__call__", cache, lambda flow: (flow.weights_sha256, flow.precision))
    general_segmenter().save_pretrained(runs / "general")
    print("| J; F | learned | general model | central ellipse | median frame |\n|---|---|---|---|---|")
    for part in given.parts:
        parts[part](runs)


if __name__ == "__main__":
    main()
