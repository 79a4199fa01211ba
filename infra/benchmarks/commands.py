"""What people wait for: whole commands, from their start to their end, beside what they would use instead.

    python infra/benchmarks/commands.py [waits] [precision] [ray_data]

Photographs are those of ECSSD, and ten of them enlarged to the 12 megapixels of phones, some upright.
"""

import json
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

import cv2
import numpy as np
import pyarrow.parquet as pq
import torch
from common import (
    DATA,
    EARLIER,
    MAX_RATIO_TO_EARLIER,
    measured,
    mosaics,
    report,
    rounded,
    run_cases,
    side_by_side,
)

from gwm.common.local_ray import keep_ray_to_this_machine
from gwm.formats.rle import run_lengths
from gwm_model.config import BackboneConfig, SegmenterConfig
from gwm_model.networks.hub import published_dinov2
from gwm_model.networks.segmenter import build_segmenter, general_segmenter, save_segmenter

PHONE_PX = (4032, 3024)
RAY_DATA_PEER = Path(__file__).with_name("ray_data_way.py")


def seconds(*words: str | Path) -> float:
    """Wall seconds of a command of Python that ends well."""
    return measured(*words)[0]


def peak_mib(output: Path, *words: str | Path, checkout: str | None = None) -> float:
    """Peak memory of a command of Python, whose output is deleted first."""
    shutil.rmtree(output, ignore_errors=True)
    return measured(*words, checkout=checkout)[1]


def beside(name: str, peer: Callable[[], float], ours: Callable[[], float], at_least: float) -> None:
    """Prints the median ratio of three rounds: single runs differ by a tenth."""
    runs = side_by_side(peer, ours, warmup=0)
    spent = rounded(peer_s=runs.reference_s, gwm_s=runs.ours_s, peer_mib=runs.expected, mib=runs.result)
    report(
        "commands", "100 photographs", f"times the speed of {name}", runs.ratio, at_least=at_least, **spent
    )


def photographs(folder: Path, count: int, size_px: tuple[int, int] | None = None) -> Path:
    """Some photographs in a new folder, each as it is or enlarged; camera noise makes a JPEG as large as a phone's."""
    folder.mkdir()
    noise = np.random.default_rng(0)
    for number, path in enumerate(sorted((DATA / "ECSSD/corpus").iterdir())[:count]):
        if size_px is None:
            shutil.copy(path, folder)
            continue
        image = np.asarray(cv2.imread(str(path)))
        turned = size_px if image.shape[1] >= image.shape[0] else size_px[::-1]
        large = cv2.resize(image, turned, interpolation=cv2.INTER_CUBIC)
        large = np.clip(large + noise.normal(0, 4, large.shape[:2])[..., None], 0, 255).astype(np.uint8)
        cv2.imwrite(str(folder / f"IMG_{number}.jpg"), large)
    return folder


def waits(folder: Path) -> None:
    """Prints a row for each command."""
    published_dinov2(BackboneConfig().name)  # the download is not timed
    gwm = ("-m", "gwm")
    report("commands", "gwm --help", "seconds", seconds(*gwm, "--help"), at_most=0.5)
    few, many, one = (photographs(folder / f"{count}", count) for count in (30, 100, 1))
    large = photographs(folder / "large", 10, PHONE_PX)
    first = seconds(*gwm, "segment", few, folder / "masks")
    report("commands", "30 photographs, no model", "seconds", first)
    report(
        "commands",
        "the same again",
        "seconds",
        seconds(*gwm, "segment", few, folder / "masks"),
        at_most=3,
    )
    model = f"model={folder}/masks/model"
    report(
        "commands",
        "1 photograph",
        "seconds",
        seconds(*gwm, "segment", one, folder / "a", model),
        at_most=6,
    )
    at_once = seconds(*gwm, "segment", large, folder / "b", model)
    report("commands", "10 photographs of 12 megapixels", "seconds", at_once)

    report("commands", "100 photographs", "seconds", seconds(*gwm, "segment", many, folder / "c", model))
    if EARLIER:
        ours = partial(peak_mib, folder / "d", *gwm, "segment", many, folder / "d", model)
        beside(
            "the earlier version", partial(ours, checkout=EARLIER), ours, at_least=1 / MAX_RATIO_TO_EARLIER
        )


def mean_j(masks: Path) -> float:
    """J in per cent of the photographs that have ground truth."""
    seconds("-m", "gwm", "evaluate", masks, DATA / "ECSSD", f"output={masks}-scores")
    return 100 * float(json.loads(Path(f"{masks}-scores/summary.json").read_text())["j_mean"])


def precision(folder: Path) -> None:
    """`gwm segment` of 300 photographs with a model: the default precision beside float32, in time, memory and J."""
    photos = photographs(folder / "photos", 240)
    for path in (DATA / "ECSSD/images").iterdir():
        shutil.copy(path, photos)
    seconds("-m", "gwm", "adapt", photos, folder / "model")

    def segment(name: str) -> float:
        options = f"model={folder}/model", f"precision={name}"
        return peak_mib(folder / name, "-m", "gwm", "segment", photos, folder / name, *options)

    runs = side_by_side(partial(segment, "float32"), partial(segment, "auto"), rounds=2, warmup=0)
    case, spent = "300 photographs", rounded(float32_s=runs.reference_s, auto_s=runs.ours_s)
    report("precision", case, "times the speed", runs.ratio, at_least=1.4, **spent)
    report("precision", case, "peak MiB", runs.result, at_most=runs.expected)
    report("precision", case, "J of 60", mean_j(folder / "auto"), at_least=mean_j(folder / "float32") - 0.3)


def ray_data(folder: Path) -> None:
    """`gwm segment` of Full HD JPEGs beside a Ray Data script with the same network, both without postprocessing."""
    keep_ray_to_this_machine(None)  # for the script too
    pictures = mosaics(folder / "pictures", 50, (1920, 1080))
    backbone = BackboneConfig(name="vit_tiny_patch16_224", weights="none", blocks=(0,))
    tiny = SegmenterConfig(architecture="linear", num_masks=2, height_px=144, width_px=256, backbone=backbone)
    for name, segmenter, count in (
        ("tiny", build_segmenter(tiny), 2000),
        ("built-in", general_segmenter(), 300),
    ):
        (images := folder / f"{count}").mkdir()
        for number in range(count):
            (images / f"{number}-photo.jpg").hardlink_to(pictures / f"{number % 50}-photo.jpg")
        if name == "tiny":  # so that its masks have edges
            torch.nn.init.normal_(segmenter.get_parameter("head.linear.weight"))
        save_segmenter(segmenter, model := folder / name)
        theirs, ours = folder / "script", folder / "masks"
        options = f"model={model}", "refine.method=none", "write_files=false", "precision=float32"
        runs = side_by_side(
            partial(peak_mib, theirs, RAY_DATA_PEER, model, images, theirs),
            partial(peak_mib, ours, "-m", "gwm", "segment", images, ours, *options),
            rounds=1,
            warmup=0,
        )
        areas = [rle_areas(each) for each in (theirs, ours / "shards")]
        assert len(areas[0]) == len(areas[1]) == count
        assert np.isclose(np.mean(areas[0]), np.mean(areas[1]), rtol=0.1)
        case, spent = f"{count} images, {name} network", rounded(script_s=runs.reference_s, gwm_s=runs.ours_s)
        report("ray_data", case, "times the speed of the script", runs.ratio, at_least=1, **spent)


def rle_areas(shards: Path) -> list[int]:
    """The pixels in each mask of a folder of Parquet files."""
    rles = pq.read_table(shards)["mask_rle"].to_pylist()
    return [int(run_lengths(rle)[1::2].sum()) for rle in rles]


if __name__ == "__main__":
    run_cases(waits, precision, ray_data)
