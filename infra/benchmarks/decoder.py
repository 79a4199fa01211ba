"""J and F with the decoder, beside those with the guided filter and the graph cut, of the same models; and in ONNX.

    python infra/benchmarks/decoder.py WORK [MODELS] [photos] [examples] [bars] [videos] [onnx]

WORK keeps models and the backbone's features. `videos` takes its models from MODELS, a folder such as
runs/default/seed-0 of footage.py.
"""

import shutil
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import cv2
import numpy as np
import torch
from common import DATA, report, rounded
from examples import SETS, folder_of
from footage import SCORED_FRAMES, frames_of
from quality import FRAMES, TRUTH, cache_calls, features_of, gwm, with_surround

from gwm.extras.evaluate.metrics import boundary_f, jaccard
from gwm_model.config import RefineConfig
from gwm_model.export import export_onnx
from gwm_model.images import anchor_positions
from gwm_model.inference.object_finder import ObjectFinder, load_object_finder
from gwm_model.networks.backbone import Backbone
from gwm_model.networks.segmenter import general_segmenter

Pair = tuple[np.ndarray, np.ndarray]
"""An image and its true mask."""
NUM_EXAMPLES, DAVIS_FRAMES = 15, 3


def read_mask(path: Path) -> np.ndarray:
    return np.asarray(cv2.imread(str(path), cv2.IMREAD_GRAYSCALE)) > 127


def photographs(name: str) -> Iterator[Pair]:
    for path in sorted((folder_of(name) / "images").iterdir()):
        image = np.asarray(cv2.imread(str(path), cv2.IMREAD_COLOR_RGB))
        yield image, read_mask(folder_of(name) / "masks" / f"{path.stem}.png")


def scores(finder: ObjectFinder, pairs: Iterable[Pair], *, are_frames: bool = False) -> np.ndarray:
    """Mean J and F, with the guided filter and with the decoder."""
    finders, rows = [replace(finder, refine=RefineConfig(method=m)) for m in ("guided_filter", "decoder")], []
    for image, truth in pairs:
        pixels, size = np.ascontiguousarray(image), image.shape[:2]
        found = (
            each.find_in_video(torch.from_numpy(pixels).permute(2, 0, 1)[None], every_frame=True)[0].numpy()
            if are_frames
            else each.segment([each.downscaler(pixels)], [size])[0].mask
            for each in finders
        )
        rows.append([(jaccard(mask, truth), boundary_f(mask, truth)) for mask in found])
    return np.asarray(100 * np.mean(rows, 0))


def row(case: str, both: np.ndarray, **details: Any) -> None:
    for name, (before, after), most in zip("JF", both.T.tolist(), (1, 3), strict=True):
        shown = rounded(guided_filter=before, decoder=after) | (details if name == "J" else {})
        report(
            "decoder",
            case,
            f"{name} below the guided filter",
            round(before - after, 1),
            at_most=most,
            **shown,
        )


def learned(name: str, work: Path, *options: str) -> ObjectFinder:
    model = work / (f"{name}-with-examples" if options else name)
    if not (model / "segmenter.json").exists():
        gwm("adapt", folder_of(name) / "images", model, "frames=false", "report.num_samples=0", *options)
    return load_object_finder(model)


def photos(work: Path) -> None:
    for name in SETS:
        row(f"{name}, learned", scores(learned(name, work), photographs(name)))
        row(f"{name}, built-in", scores(ObjectFinder(segmenter=general_segmenter()), photographs(name)))


def examples(work: Path) -> None:
    """The first images are the examples, and the others are scored."""
    for name in SETS[:3]:
        (masks := work / f"{name}-examples").mkdir(exist_ok=True)
        for path in sorted((folder_of(name) / "images").iterdir())[:NUM_EXAMPLES]:
            shutil.copyfile(folder_of(name) / "masks" / f"{path.stem}.png", masks / f"{path.stem}.png")
        learned(name, work)
        finder = learned(name, work, f"model={work / name}", f"examples={masks}")
        row(f"{name}, with examples", scores(finder, [*photographs(name)][NUM_EXAMPLES:]))


def bars(work: Path) -> None:
    for kind, level in {"bars": 0, "padding": 255, "frame": 128, "vignette": 0}.items():
        pairs = (
            (
                with_surround(image, kind, level),
                with_surround(255 * np.dstack([truth]).astype("u1"), kind, 0)[..., 0] > 127,
            )
            for image, truth in photographs("ECSSD")
        )
        row(f"ECSSD with {kind}", scores(learned("ECSSD", work), pairs))


def videos(_: Path) -> None:
    """Videos with masks by frame numbers, and their model, which is their own unless it is named."""
    davis, train, fixed = DATA / "DAVIS2016", DATA / "DAVIS2016-train", DATA / "fixed-cameras"
    parts = {
        "test": (DATA / "footage/test", DATA / "footage/test", ""),
        "tune": (DATA / "footage/tune", DATA / "footage/tune", ""),
        "fixed": (fixed / FRAMES, fixed / TRUTH, ""),
        "training": (train / "videos", train / TRUTH, "training"),
        "validation": (davis / FRAMES, davis / TRUTH, "validation-16"),
    }
    for part, (inputs, truths, model) in parts.items():
        every = {}
        for folder in sorted(filter(Path.is_dir, truths.iterdir())):
            file, masks = inputs / f"{folder.name}.mp4", sorted(folder.iterdir())
            places = anchor_positions(len(masks), DAVIS_FRAMES if model else SCORED_FRAMES)
            if file.exists():
                frames = [*frames_of(file)[[int(masks[place].stem) for place in places]]]
            else:
                paths = sorted((inputs / folder.name).iterdir())
                frames = [np.asarray(cv2.imread(str(paths[place]), cv2.IMREAD_COLOR_RGB)) for place in places]
            finder = load_object_finder(Path(sys.argv[2]) / f"{model or folder.name}-model")
            pairs = zip(frames, (read_mask(masks[place]) for place in places), strict=True)
            every[folder.name] = scores(finder, pairs, are_frames=True)
        losses = {name: round(float(own[0, 0] - own[1, 0]), 1) for name, own in every.items()}
        row(
            f"videos: {part}",
            np.mean([*every.values()], 0),
            **dict(sorted(losses.items(), key=lambda x: -x[1])[:3]),
        )


def onnx(work: Path) -> None:
    """With the plain resizing of the guide."""
    import onnxruntime

    for case, finder in (
        ("built-in", ObjectFinder(segmenter=general_segmenter())),
        ("learned", learned("ECSSD", work)),
    ):
        with mock.patch.object(Backbone, "forward", FORWARD):
            session, found = onnxruntime.InferenceSession(export_onnx(finder.segmenter)), []
        for image, truth in photographs("ECSSD"):
            scale = (252 * 448 / truth.size) ** 0.5
            small = cv2.resize(
                image,
                [round(side * scale / 14) * 14 for side in truth.shape[::-1]],
                interpolation=cv2.INTER_AREA,
            )
            probability = session.run(["object"], {"images": small.transpose(2, 0, 1)[None]})[0][0]
            found.append(100 * jaccard(cv2.resize(probability, truth.shape[::-1]) > 0.5, truth))
        j, command = float(np.mean(found)), float(scores(finder, photographs("ECSSD"))[0, 0])
        both = rounded(onnx=j, guided_filter=command)
        report(
            "decoder", f"ECSSD, {case}", "J of ONNX below the guided filter", command - j, at_most=2.5, **both
        )


FORWARD = Backbone.forward
PARTS: dict[str, Callable[[Path], None]] = {
    each.__name__: each for each in (photos, examples, bars, videos, onnx)
}

if __name__ == "__main__":
    folder = Path(sys.argv[1]).absolute()
    mock.patch.dict(sys.modules, ray=None).start()  # Ray's workers would not use the cache
    cache_calls(Backbone, "forward", folder / "cache", features_of)
    for chosen in [name for name in sys.argv[2:] if name in PARTS] or PARTS:
        PARTS[chosen](folder)
