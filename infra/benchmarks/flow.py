"""Optical flow beside torchvision's own way, which passes both frames of every pair through the whole network."""

import time
from functools import partial
from itertools import islice
from statistics import fmean

import av
import numpy as np
import torch
from common import DATA, davis_frames, read_frames, report, rounded, side_by_side

from gwm.common.torch_setup import keep_memory
from gwm.labels.mask_files import read_mask_file
from gwm_model.config import Precision
from gwm_model.flow.estimator import FlowEstimator, load_flow_estimator
from gwm_model.flow.motion import fit_motion
from gwm_model.flow.raft_weights import load_raft_network
from gwm_model.images import resize_image, resize_map

WEIGHTS = {"raft_small": "raft-small.pth", "raft_large": "raft-sintel-fp16.pth"}
FRAMES, UPDATES = 4, 12
FEWER_UPDATES = 6
"""Those of conf/paper/cpu/prepare.yaml."""
SCORED_FRAME = 15


@torch.inference_mode()
def pair_by_pair(network: torch.nn.Module, frames: torch.Tensor) -> torch.Tensor:
    """Flow of each frame to the next and back, as torchvision's documentation finds it."""
    before, after = (part.split(1) for part in (frames[:-1] / 127.5 - 1, frames[1:] / 127.5 - 1))
    pairs = [*zip(before, after, strict=True), *zip(after, before, strict=True)]
    return torch.cat([network(*pair, UPDATES)[-1] for pair in pairs])


def at_once(estimator: FlowEstimator, frames: torch.Tensor) -> torch.Tensor:
    """The same by gwm."""
    flows = estimator(frames)
    return torch.cat([flows[1][:-1], flows[-1][1:]])


def outline_j(flow: torch.Tensor, truth: torch.Tensor) -> float:
    """The J of the best threshold on a flow's distance from the true background's motion: what it could teach."""
    background = fit_motion((~truth).float()[None, None], flow[None])[0, 0]
    farthest_first = (flow - background).norm(dim=0).flatten().argsort(descending=True)
    hits = truth.flatten()[farthest_first].cumsum(0)
    unions = truth.sum() + torch.arange(1, truth.numel() + 1) - hits
    return 100 * float((hits / unions).max())


def with_fewer_updates() -> None:
    """Prints the speed and the outlines of a budget's frames, each with both neighbours, on DAVIS's training videos."""
    weights = str(DATA / "weights" / WEIGHTS["raft_large"])
    network = load_raft_network("raft_large", weights).eval()
    estimator = load_flow_estimator("raft_large", weights, FEWER_UPDATES, precision="float32")

    @torch.inference_mode()
    def theirs(frames: torch.Tensor) -> list[torch.Tensor]:
        before, middle, after = torch.split(frames / 127.5 - 1, 1)
        return [network(middle, other, UPDATES)[-1] for other in (after, before)]

    rows = []
    for video in sorted((DATA / "DAVIS2016-train/videos").iterdir())[::2]:
        with av.open(str(video)) as container:
            decoded = islice(container.decode(video=0), SCORED_FRAME - 1, SCORED_FRAME + 2)
            images = [resize_image(frame.to_ndarray(format="rgb24"), 240, 432) for frame in decoded]
        frames = torch.from_numpy(np.stack(images)).permute(0, 3, 1, 2).contiguous()
        mask = read_mask_file(
            f"{DATA}/DAVIS2016-train/Annotations/480p/{video.stem}/{SCORED_FRAME:05d}.png"
        ).mask
        truth = torch.from_numpy(resize_map(mask, (240, 432)) > 0.5)
        compared = side_by_side(
            partial(theirs, frames), partial(estimator, frames, only=[1]), rounds=1, warmup=0
        )
        scores = [
            fmean(outline_j(flow[0], truth) for flow in flows)
            for flows in (compared.expected, compared.result.values())
        ]
        rows.append((compared.reference_s, compared.ours_s, *scores))
    their_s, our_s, their_j, our_j = np.mean(rows, 0)
    case = f"raft_large, {FEWER_UPDATES} updates against {UPDATES}, single frames of {len(rows)} videos"
    report(
        "flow",
        case,
        "times the speed of torchvision's way",
        their_s / our_s,
        at_least=2.7,
        **rounded(gwm_s=our_s),
    )
    report("flow", case, "points of outline J lost", their_j - our_j, at_most=1, **rounded(gwm_j=our_j))


def beside_torchvision(name: str, precision: Precision) -> tuple[float, dict[str, float]]:
    """Returns how many times as fast as torchvision's gwm's RAFT is, with both CPU times; their flows must agree."""
    keep_memory()  # as a job's workers do
    frames = torch.from_numpy(read_frames(davis_frames("camel", FRAMES), 240, 432)).permute(0, 3, 1, 2)
    weights = str(DATA / "weights" / WEIGHTS[name])
    estimator = load_flow_estimator(name, weights, UPDATES, precision=precision)
    theirs = partial(pair_by_pair, load_raft_network(name, weights).eval(), frames)
    compared = side_by_side(theirs, partial(at_once, estimator, frames), rounds=1, clock=time.process_time)
    error_px = float((compared.result - compared.expected).norm(dim=1).mean())
    assert error_px < (0.002 if estimator.precision == "float32" else 0.05)
    return compared.ratio, rounded(
        torchvision_s=compared.reference_s, gwm_s=compared.ours_s, error_px=error_px
    )


def main() -> None:
    """Prints a row for each network, and two for fewer updates."""
    keep_memory()
    with_fewer_updates()
    for name in WEIGHTS:
        ratio, details = beside_torchvision(name, "auto")
        case = f"{name}, {FRAMES} frames of 240 x 432, both directions"
        report("flow", case, "times the speed of torchvision's way", ratio, at_least=1, **details)


if __name__ == "__main__":
    main()
