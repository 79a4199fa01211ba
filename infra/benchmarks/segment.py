"""gwm segment as a pipeline, against a bare batched loop, and against the published way of one frame after the other.

The published evaluation runs the segmenter on single frames, a second network (ViT-S/8 with patches every 4 px) for
the features that merge its regions, taken to the masks' resolution, and scikit-learn's spectral clustering. It is given
the same segmenter here.
"""

import copy
import tempfile
import time
import warnings
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import ray
import torch
import torch.nn.functional as F
from common import davis_frames, report, report_pipeline, rounded, steady_rates

from gwm.commands.segment import file_writers
from gwm.commands.segment_plan import plan_segment
from gwm.config import SegmentConfig
from gwm.engine.executor import Executor
from gwm.engine.job import Job
from gwm.engine.ray_start import start_ray
from gwm.engine.stage import Stage
from gwm.formats.input_index import Manifest
from gwm.formats.model import Model, open_predictor
from gwm.formats.rle import encode_mask
from gwm.masks.job import stages_of
from gwm.resume.to_do import JobInputs
from gwm_model import save_segmenter
from gwm_model.config import BackboneConfig, SegmenterConfig
from gwm_model.inference.merge import choose_foreground, foreground_probability, merge_regions
from gwm_model.networks.backbone import load_backbone
from gwm_model.networks.segmenter import build_segmenter

IMAGES, PUBLISHED_IMAGES, REGIONS = 320, 12, 4
SIZES = [(480, 854), (854, 480), (360, 480)]


def write_images(folder: Path) -> None:
    """DAVIS frames at several sizes, named so that none is taken for a video's frame."""
    paths = davis_frames("blackswan", 50)
    for number in range(IMAGES):
        height, width = SIZES[number % len(SIZES)]
        image = cv2.resize(cv2.imread(str(paths[number % len(paths)])), (width, height))
        cv2.imwrite(str(folder / f"{number:05d}-image.jpg"), image)


def write_model(folder: Path) -> None:
    """An untrained segmenter of the default size: speed does not depend on what it learnt."""
    torch.manual_seed(0)
    backbone = BackboneConfig()
    config = SegmenterConfig(num_masks=REGIONS, hidden_channels=64, backbone=backbone)
    save_segmenter(build_segmenter(config), folder)


def open_stages(config: SegmentConfig) -> tuple[Job[SegmentConfig], JobInputs, list[Stage[Any, Any]]]:
    """What `gwm segment` makes of a configuration."""
    images = JobInputs(config)
    job = plan_segment(config, images).job.begin(images.root)
    return job, images, stages_of(job, writers=file_writers(job))


def bare(config: SegmentConfig) -> float:
    """Images a second of the stages called one after the other, with all cores for the network."""
    job, images, (plan, *stages) = open_stages(config)
    for stage in stages:
        stage.load("cpu", torch.get_num_threads())
    chunks: list[Any] = [
        chunk for some in images.to_do(job.output, Manifest([])) for run in plan(some) for chunk in run
    ]
    list(stages[0](copy.copy(chunks[0])))  # the decoding child is there
    began = time.perf_counter()
    for chunk in chunks:
        done = [chunk]
        for stage in stages:
            done = [made for one in done for made in stage(one)]
    return IMAGES / (time.perf_counter() - began)


@torch.inference_mode()
def published(model: str, paths: list[Path]) -> float:
    """Images a second of the published evaluation's way."""
    card = Model.open(model)
    finder: Any = open_predictor(SegmentConfig(images="", output="", batch_size=1), card, "cpu")
    vit = load_backbone(
        BackboneConfig(
            name="vit_small_patch8_224.dino",
            weights="none",
            blocks=(11,),
            features="keys",
            patch_stride_px=4,
        )
    )
    began = time.perf_counter()
    for path in paths:
        image = cv2.imread(str(path))[..., ::-1]
        height, width = image.shape[:2]
        small = cv2.resize(image, card.inputs.size[::-1], interpolation=cv2.INTER_AREA)
        masks, _ = finder.regions(torch.from_numpy(small.transpose(2, 0, 1).copy())[None])
        for_merging = cv2.resize(image, (224, 128), interpolation=cv2.INTER_AREA)
        pixels = torch.from_numpy(for_merging.transpose(2, 0, 1).copy())[None].float() / 255
        features = F.interpolate(vit(pixels)[-1], masks.shape[-2:], mode="bilinear")
        labels = merge_regions(masks, features, method="scikit_learn")
        object_is = choose_foreground(masks, labels)
        probability = foreground_probability(masks, labels, object_is)
        enlarged = F.interpolate(probability[None], (height, width), mode="bilinear")[0, 0]
        encode_mask((enlarged > 0.5).numpy())
    return len(paths) / (time.perf_counter() - began)


def main() -> None:
    """Prints a row for each target."""
    warnings.filterwarnings("ignore")
    with tempfile.TemporaryDirectory() as temporary:
        folder, model = Path(temporary) / "images", Path(temporary) / "model"
        folder.mkdir()
        write_images(folder)
        write_model(model)
        alone_config, config = (
            SegmentConfig(
                images=str(folder), model=str(model), output=str(Path(temporary) / name), chunk_images=32
            )
            for name in ("bare", "ray")
        )
        one_by_one = published(str(model), sorted(folder.glob("*.jpg"))[:PUBLISHED_IMAGES])
        alone = bare(alone_config)
        start_ray(config.placement)
        job, images, stages = open_stages(config)
        to_do = images.to_do(job.output, Manifest([]))
        rate, busy = steady_rates(
            Executor(job.config.placement, on_ray=True).run(stages, to_do), "segment_images"
        )
        cores = int(ray.cluster_resources()["CPU"])
        masks = {
            name: sorted(path.stat().st_size for path in (Path(temporary) / name).glob("shards/*"))
            for name in ("bare", "ray")
        }
        assert len(masks["bare"]) == len(masks["ray"]) == -(-IMAGES // 32)
        case = f"{IMAGES} images of {len(SIZES)} sizes, ViT-S/14, K = {REGIONS}"
        busy_share = busy / cores
        report_pipeline("segment", case, "images", rate=rate, bare=alone, busy_share=busy_share, cores=cores)
        report(
            "segment",
            f"K = {REGIONS}",
            "times the images/s of the published way",
            float(np.round(rate / one_by_one, 2)),
            at_least=5,
            **rounded(published_images_per_s=one_by_one),
        )


if __name__ == "__main__":
    main()
