"""Optical flow beside torchvision's own way, which passes both frames of every pair through the whole network."""

from functools import partial

import torch
from common import DATA, davis_frames, read_frames, report, rounded, side_by_side

from gwm_model.flow.estimator import FlowEstimator, load_flow_estimator
from gwm_model.flow.raft_weights import load_raft_network

WEIGHTS = {"raft_small": "raft-small.pth", "raft_large": "raft-sintel-fp16.pth"}
FRAMES, UPDATES = 4, 12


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


def main() -> None:
    """Prints a row for each network."""
    frames = torch.from_numpy(read_frames(davis_frames("camel", FRAMES), 240, 432)).permute(0, 3, 1, 2)
    for name, file in WEIGHTS.items():
        weights = str(DATA / "weights" / file)
        estimator = load_flow_estimator(name, weights, UPDATES, precision="float32")
        theirs = partial(pair_by_pair, load_raft_network(name, weights).eval(), frames)
        compared = side_by_side(theirs, partial(at_once, estimator, frames), rounds=1)
        torch.testing.assert_close(compared.result, compared.expected, atol=0.02, rtol=0)
        report(
            "flow",
            f"{name}, {FRAMES} frames of 240 x 432, both directions",
            "times the speed of torchvision's way",
            compared.ratio,
            at_least=1,
            **rounded(torchvision_s=compared.reference_s, gwm_s=compared.ours_s),
        )


if __name__ == "__main__":
    main()
