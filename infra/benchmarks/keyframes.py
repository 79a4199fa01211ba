"""The J of masks that are carried between keyframes, against that of masks for which the network sees every frame.

    python infra/benchmarks/keyframes.py MODEL DATA [--frames 33] [--step 3]

DATA has the folders JPEGImages and Annotations, as DAVIS, SegTrack and FBMS have. The first frames of each video are
segmented as by `gwm segment`. Where all of them have a true mask, every third is scored, and else all that have one.
"""

import argparse
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import torch
from common import report, rounded
from PIL import Image

from gwm_model import ObjectFinder, load_object_finder, read_image
from gwm_model.postprocessing.components import iou


def scores(
    finder: ObjectFinder, frames: torch.Tensor, truths: Mapping[int, np.ndarray]
) -> tuple[float, float]:
    """Returns a video's J in per cent, with every frame and with keyframes."""
    scored = list(truths)
    single = finder.find_in_video(frames[scored], every_frame=True).numpy()
    carried = finder.find_in_video(frames)[scored].numpy()
    single_j, carried_j = (100 * np.mean([*map(iou, masks, truths.values())]) for masks in (single, carried))
    return float(single_j), float(carried_j)


def read_video(
    images: Path, annotations: Path, num_frames: int, step: int
) -> tuple[torch.Tensor, dict[int, np.ndarray]]:
    """Returns the first frames of a video, and the true masks of those that are scored, by their indices."""
    paths = sorted(images.iterdir())[:num_frames]
    files = {index: annotations / f"{path.stem}.png" for index, path in enumerate(paths)}
    scored = [index for index, file in files.items() if file.exists()]
    if len(scored) == len(paths):
        scored = scored[1::step]
    truths = {index: np.asarray(Image.open(files[index]).convert("L")) > 0 for index in scored}
    return torch.stack([read_image(path) for path in paths]), truths


def main() -> None:
    """Prints a row for each video, and rows for their mean and for the worst."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("model", type=Path)
    parser.add_argument("data", type=Path)
    parser.add_argument("--frames", type=int, default=33)
    parser.add_argument(
        "--step", type=int, default=3, help="odd, so that all places between keyframes are scored"
    )
    given = parser.parse_args()
    finder = load_object_finder(given.model)
    resolution = "480p" if (given.data / "Annotations/480p").is_dir() else ""
    gains = {}
    for annotations in sorted((given.data / "Annotations" / resolution).iterdir()):
        name = annotations.name
        images = given.data / "JPEGImages" / resolution / name
        single_j, carried_j = scores(finder, *read_video(images, annotations, given.frames, given.step))
        gains[name] = carried_j - single_j
        report(
            "keyframes", name, "gain in J", gains[name], **rounded(every_frame=single_j, keyframes=carried_j)
        )
    report("keyframes", given.data.name, "mean gain in J", float(np.mean([*gains.values()])), at_least=-0.3)
    report("keyframes", given.data.name, "gain in J of the worst video", min(gains.values()), at_least=-2)


if __name__ == "__main__":
    main()
