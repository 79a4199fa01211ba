"""Optical flow between the frames of a clip, for several frame gaps at once."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, Protocol, cast

import cv2
import torch
from jaxtyping import Float, UInt8
from torch import Tensor

from gwm_model.config import IMPORT_PATH, FlowNetwork, NewerEstimator, Precision
from gwm_model.devices.plan import plan_for
from gwm_model.pickling import sent_by_value

Pair = tuple[int, int]
"""The indices of two frames of a clip; the flow leads from the first to the second."""
DIS_MIN_SIDE_PX = 16
"""Smaller frames are padded by repeating the last row and column; OpenCV refuses them."""


class PairFlow(Protocol):
    """The interface of an optical flow method, such as RAFT or DIS, that is called on pairs of a clip's frames."""

    weights_sha256: str | None
    """Hash of the network's weights; None for a method without weights."""
    precision: Precision
    """The precision in which the method computes: float32 or bfloat16."""

    def __call__(
        self, frames: UInt8[Tensor, "T 3 H W"], pairs: Sequence[Pair]
    ) -> Iterator[Float[Tensor, "2 H W"]]:
        """Yields the optical flow [2, H, W], in pixels, of each pair of frame indices, in the order of `pairs`."""
        ...


@sent_by_value
class FlowEstimator:
    """Estimates the optical flow from a clip's frames to their neighbours at given frame gaps."""

    def __init__(self, pair_flow: PairFlow):
        self._pair_flow = pair_flow
        self.on_progress: Callable[[float], None] | None = None
        """Gets the completed fraction of a call, after each pair of frames."""

    @property
    def weights_sha256(self) -> str | None:
        """Hash of the weights in use, equal for every file that holds the same values; None for `dis`."""
        return self._pair_flow.weights_sha256

    @property
    def precision(self) -> Precision:
        """The floating-point precision in which the flow is computed: float32 or bfloat16."""
        return self._pair_flow.precision

    @property
    def pairs_per_batch(self) -> int:
        """The most pairs of frames that are estimated at once; 1 for a method without batches."""
        return getattr(self._pair_flow, "pairs_per_batch", 1)

    @property
    def device(self) -> torch.device:
        """The device that computes the flow. With frames that lie there, RAFT never waits for it."""
        return getattr(self._pair_flow, "device", torch.device("cpu"))

    def __call__(
        self,
        frames: UInt8[Tensor, "T 3 H W"],
        gaps: Sequence[int] = (1, -1),
        *,
        start: int = 0,
        stop: int | None = None,
        only: Sequence[int] | None = None,
    ) -> dict[int, Float[Tensor, "N 2 H W"]]:
        """Returns, for each gap, the flow from frames [start, stop) to the frames `gap` later, on `frames`' device.

        In px of the frames; [0] = dx to the right, [1] = dy down; NaN where frame t + gap is not in the clip.
        Other frames serve as targets. `only` lists the frames instead of a range.
        Raises ValueError for a gap of 0 or a wrong range.
        """
        stop = len(frames) if stop is None else stop
        if not 0 <= start <= stop <= len(frames):
            raise ValueError(f"frames {start} to {stop} are not within a clip of {len(frames)} frames")
        if 0 in gaps:
            raise ValueError("a gap of 0 frames has no flow")
        own = range(start, stop) if only is None else only
        size = (len(own), 2, *frames.shape[-2:])
        flows = {gap: torch.full(size, torch.nan, device=self.device) for gap in gaps}
        wanted = [(gap, row, t) for gap in flows for row, t in enumerate(own) if 0 <= t + gap < len(frames)]
        pairs = [(t, t + gap) for gap, _, t in wanted]
        estimated = zip(wanted, self._pair_flow(frames, pairs), strict=True)
        for number, ((gap, row, _), flow) in enumerate(estimated, 1):
            flows[gap][row] = flow
            if self.on_progress is not None:
                self.on_progress(number / len(pairs))
        return {gap: flow.to(frames.device) for gap, flow in flows.items()}


class DisFlow:
    """Dense inverse search (Kroeger et al., ECCV 2016) as in OpenCV, preset medium, on grey frames."""

    weights_sha256: str | None = None
    precision: Precision = "float32"

    def __call__(
        self, frames: UInt8[Tensor, "T 3 H W"], pairs: Sequence[Pair]
    ) -> Iterator[Float[Tensor, "2 H W"]]:
        """Yields the optical flow [2, H, W], in pixels, of each pair of frame indices, in the order of `pairs`."""
        method = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
        height, width = frames.shape[-2:]
        rows, columns = max(0, DIS_MIN_SIDE_PX - height), max(0, DIS_MIN_SIDE_PX - width)
        rgb = frames.permute(0, 2, 3, 1).contiguous().cpu().numpy()
        grey = [
            cv2.copyMakeBorder(
                cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY), 0, rows, 0, columns, cv2.BORDER_REPLICATE
            )
            for frame in rgb
        ]
        for first, second in pairs:
            flow = method.calc(grey[first], grey[second], None)
            yield torch.from_numpy(flow).permute(2, 0, 1)[:, :height, :width]


def load_flow_estimator(
    name: Literal[FlowNetwork, "dis"] | str,
    weights: str = "pretrained",
    iterations: int | Literal["auto"] | None = None,
    device: str = "cpu",
    precision: Precision = "auto",
    *,
    pairs_per_batch: int | None = None,
) -> FlowEstimator:
    """Loads the named flow estimator; `dis` runs on the CPU and ignores every other argument.

    `name` may be the `package.module:name` of a function that takes `weights`, and returns a `FlowModule`.
    `weights`: `pretrained`, a torchvision weights name, or a path or an http(s) URL to a torchvision or an
    original (princeton-vl) checkpoint; newer networks take those of ptlflow.
    `iterations`: RAFT's updates; with `auto`, each part of a frame gets 3 to 12, until its flow has settled.
    That is the default on a CPU, and 12 on a GPU.
    `pairs_per_batch`: bounds memory; by default 8, and 64 on a GPU, which is not busy with fewer.
    Raises WeightsError, a ValueError, for weights that do not fit.
    """
    if name == "dis":
        return FlowEstimator(DisFlow())
    plan = plan_for(device)
    if pairs_per_batch is None:
        pairs_per_batch = plan.batch_pairs
    options: dict[str, Any] = {"device": device, "precision": precision, "pairs_per_batch": pairs_per_batch}
    # torchvision and ptlflow take seconds to import.
    if IMPORT_PATH.fullmatch(name):
        from gwm_model.flow.own_network import OwnFlow

        return FlowEstimator(OwnFlow(name, weights, **options))
    if name not in ("raft_large", "raft_small"):
        from gwm_model.flow.ptlflow_networks import NewerFlow

        return FlowEstimator(NewerFlow(cast("NewerEstimator", name), weights, **options))
    from gwm_model.flow.raft import Raft
    from gwm_model.flow.raft_weights import RaftName, load_raft_network

    network = load_raft_network(cast("RaftName", name), weights)
    return FlowEstimator(
        Raft(network, iterations=plan.flow_updates if iterations is None else iterations, **options)
    )
