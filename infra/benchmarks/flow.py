"""Optical flow beside torchvision's own way, which passes both frames of every pair through the whole network."""

import time
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from itertools import islice, product
from statistics import fmean, median
from typing import NamedTuple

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
PASTED_SIDES_PX = (12, 28)
PASTED_SPEEDS_PX = {"fast": (8, 30), "slow": (0.25, 1)}
"""The ranges of the sizes and speeds of the squares whose flow is known."""
SUBPIXELS = 4
"""They are pasted into frames that are so many times as large."""


class Square(NamedTuple):
    """An object that was pasted into three frames."""

    kind: str
    pixels: tuple[slice, ...]
    """Its index in the middle frame's flow."""
    velocity_px: torch.Tensor

    def error_px(self, flows: Mapping[int, torch.Tensor]) -> float:
        """Returns the mean end-point error on it of the middle frame's flows, which are given by gap."""
        errors = [flow[0][self.pixels] - gap * self.velocity_px for gap, flow in flows.items()]
        return float(torch.stack(errors).norm(dim=1).mean())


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


def with_squares(sequence: str, random: np.random.Generator) -> tuple[torch.Tensor, list[Square]]:
    """Returns three frames of 240 x 432 with three fast squares above three slow ones, all cut from the first frame."""
    frames = read_frames(davis_frames(sequence, 3), SUBPIXELS * 240, SUBPIXELS * 432)
    textures = frames[0, ::-2, ::-2].copy()
    squares = []
    for (top, kind), left in product(((60, "fast"), (170, "slow")), (60, 200, 340)):
        side = int(random.integers(*PASTED_SIDES_PX))
        angle = random.uniform(0, 2 * np.pi)
        speed = SUBPIXELS * random.uniform(*PASTED_SPEEDS_PX[kind])
        dx, dy = round(speed * np.cos(angle)), round(speed * np.sin(angle))
        large = SUBPIXELS * side
        texture = textures[top : top + large, 2 * left : 2 * left + large]
        for gap, frame in zip((-1, 0, 1), frames, strict=True):
            y, x = SUBPIXELS * top + gap * dy, SUBPIXELS * left + gap * dx
            frame[y : y + large, x : x + large] = texture
        pixels = np.s_[:, top : top + side, left : left + side]
        squares.append(Square(kind, pixels, torch.tensor([dx, dy]).view(2, 1, 1) / SUBPIXELS))
    small = np.stack([resize_image(frame, 240, 432) for frame in frames])
    return torch.from_numpy(small).permute(0, 3, 1, 2).contiguous(), squares


def until_settled() -> None:
    """Prints the default's time for a frame, and its error on small objects, against twelve updates everywhere."""
    weights = str(DATA / "weights" / WEIGHTS["raft_large"])
    estimators = (
        load_flow_estimator("raft_large", weights, UPDATES),
        load_flow_estimator("raft_large", weights),
    )
    random = np.random.default_rng(0)
    seconds = []
    errors_px = defaultdict(list)
    for sequence in sorted((DATA / "DAVIS2016/JPEGImages/480p").iterdir()):
        frames, squares = with_squares(sequence.name, random)
        calls = (partial(estimator, frames, only=[1]) for estimator in estimators)
        compared = side_by_side(*calls, rounds=1, warmup=0, clock=time.process_time)
        seconds.append((compared.reference_s, compared.ours_s))
        for square in squares:
            errors_px[square.kind].append([*map(square.error_px, (compared.expected, compared.result))])
    case = f"raft_large, the default against {UPDATES} updates, frames of {len(seconds)} videos"
    fixed_s, default_s = np.mean(seconds, 0)
    report("flow", case, "CPU time", default_s / fixed_s, at_most=0.65, **rounded(default_s=default_s))
    for kind, of_squares in errors_px.items():
        fixed_px, default_px = np.mean(of_squares, 0)
        details = rounded(default_px=default_px, median_ratio=median(new / old for old, new in of_squares))
        report("flow", case, f"error on small, {kind} objects", default_px / fixed_px, at_most=1.1, **details)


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
    """Prints a row for each network, and those for fewer updates."""
    keep_memory()
    until_settled()
    with_fewer_updates()
    for name in WEIGHTS:
        ratio, details = beside_torchvision(name, "auto")
        case = f"{name}, {FRAMES} frames of 240 x 432, both directions"
        report("flow", case, "times the speed of torchvision's way", ratio, at_least=1, **details)


if __name__ == "__main__":
    main()
