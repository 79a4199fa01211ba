"""The stage that runs the flow estimator: it computes the optical flow from a clip's frames to their neighbours."""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import compress
from pathlib import Path
from typing import cast, get_args

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from gwm.common import user_code
from gwm.common.console import Progress
from gwm.common.errors import GwmError, UnitError
from gwm.common.fingerprint import Scalar
from gwm.common.torch_setup import set_up_torch
from gwm.config import EstimateFlowConfig, PrepareConfig
from gwm.engine.device_faults import is_fault_of_device
from gwm.engine.job import Job
from gwm.engine.stage import Stage
from gwm.flow.fit import likely_mistake
from gwm.flow.flow_files import FlowFiles, FlowPx
from gwm.formats import ownership
from gwm.formats.flow_record import encode_flow, resize_flow
from gwm.formats.record import FLOW_WEIGHTS_KEY, OWN_NETWORK_KEY
from gwm.io import storage
from gwm.media.video import Frames, fitted_size
from gwm.resume.units import Clip, ClipFlow
from gwm_model.devices.plan import ON_CPU
from gwm_model.errors import OwnNetworkError
from gwm_model.flow.estimator import FlowEstimator, load_flow_estimator


def load_estimator(
    config: EstimateFlowConfig, device: str, *, section: str = "estimate_flow."
) -> FlowEstimator:
    """Loads the configured flow estimator onto a device. Raises GwmError if its weights are missing or do not fit.

    `section` is the prefix of the estimator's options in the calling command, for the error message.
    """
    if config.is_own_network:
        user_code.make_importable(config.estimator)
    try:
        with _errors_of_own_network(), storage.local_weights(config.weights) as path:
            return load_flow_estimator(
                config.estimator,
                weights=str(path),
                iterations=config.iterations,
                device=device,
                precision=config.precision,
            )
    except (ValueError, OSError) as error:
        fitting_estimator = getattr(error, "fits", None)  # set for weights of the other RAFT
        hint = f"; give {section}estimator={fitting_estimator}" if fitting_estimator else ""
        subject = f"{section}weights" if section else "Optical flow"
        raise GwmError(f"{subject}: {error}{hint}.") from error


@contextmanager
def _errors_of_own_network() -> Iterator[None]:
    """Ends the job with one sentence if a user's network fails, unless the fault is its device's."""
    try:
        yield
    except OwnNetworkError as error:
        if isinstance(error.__cause__, Exception) and is_fault_of_device(error.__cause__):
            raise error.__cause__ from None
        raise GwmError(f"The flow network {error}.") from error


def own_network_values(config: EstimateFlowConfig) -> dict[str, Scalar]:
    """Returns what an output records of a user's network, so that a rerun notices other code or other weights."""
    if not (config.has_network and config.is_own_network):
        return {}
    return {OWN_NETWORK_KEY: load_estimator(config, "cpu").weights_sha256}


def open_flow_source(config: PrepareConfig, device: str) -> FlowEstimator | FlowFiles:
    """Returns the flow estimator, or a reader of `estimate_flow.files`. Raises GwmError if it cannot be opened."""
    if config.estimate_flow.files is not None:
        return FlowFiles(config.estimate_flow, config.decode)
    return load_estimator(config.estimate_flow, device)


def with_shared_weights(job: Job[PrepareConfig]) -> Job[PrepareConfig]:
    """Copies the network's weights from this machine into the output, so that a cluster's other machines need none."""
    from gwm_model.flow.raft_weights import RaftName, downloaded_checkpoint, named_checkpoint

    config = job.config.estimate_flow
    is_raft = config.estimator in get_args(RaftName)
    if not config.has_network or not (is_raft or config.is_own_network):
        return job
    downloaded = (
        downloaded_checkpoint(cast("RaftName", config.estimator), config.weights) if is_raft else None
    )
    file = downloaded or (named_checkpoint(config.weights) if is_raft else Path(config.weights))
    if file is None or not file.is_file():  # they are in a bucket, or a user's function fetches them
        return job
    content = file.read_bytes()
    # A user's file may have other weights under the same name in the next run.
    name = file.name if downloaded else f"{hashlib.sha256(content).hexdigest()[:16]}{file.suffix}"
    copy_url = storage.join(job.output.url, "models", name)
    if not storage.exists(copy_url):
        ownership.write_file(job.output.url, f"models/{name}", content)
    config = replace(config, weights=copy_url)
    return replace(job, config=replace(job.config, estimate_flow=config))


class EstimateFlow(Stage[Clip, Clip]):
    """The stage that computes the flow of a clip's frames, resized to the stored size and quantised to integers.

    No flow is stored across a cut: the estimate there is not motion, and would mislead training.
    """

    has_network = True

    def __init__(self, job: Job[PrepareConfig]) -> None:
        self._config = job.config
        self._weights_sha256 = job.values.get(OWN_NETWORK_KEY) or job.values.get(FLOW_WEIGHTS_KEY)

    def load(self, device: str, num_threads: int) -> None:
        """Loads the flow estimator, or opens the flow files that replace it."""
        set_up_torch(num_threads, device)
        self._source = open_flow_source(self._config, device)
        if isinstance(self._source, FlowEstimator):
            self._source.on_progress = Progress.within_unit
        if self._weights_sha256 not in (None, self._source.weights_sha256):
            raise GwmError(
                f"The flow network {self._config.estimate_flow.estimator} has other weights or other code on a worker "
                "than when the job began: every machine needs the same weights, and a function of yours must return "
                "the same network every time."
            )

    def work_together(self, units: Sequence[Clip]) -> None:
        """Estimates the flow of all clips of one frame size in common batches, if these are as large as a GPU's.

        A CPU gains nothing by it, and a clip's flow would depend in its last bits on the clips beside it.
        """
        if isinstance(self._source, FlowFiles) or self._source.pairs_per_batch <= ON_CPU.batch_pairs:
            return
        by_size: dict[tuple[int, ...], list[tuple[Clip, Frames]]] = {}
        for clip in units:
            if clip.frames is not None:
                by_size.setdefault(clip.frames.shape[1:], []).append((clip, clip.frames))
        for clips in by_size.values():
            with _errors_of_own_network():
                _estimate_together(self._source, clips, self._config.estimate_flow.gaps)

    def work(self, unit: Clip) -> Iterator[Clip]:
        """Fills in the clip's `flow`, and drops the neighbouring frames that were only decoded as flow targets."""
        frames = unit.frames
        shot = unit.shot
        if frames is None or shot is None:
            raise ValueError("a clip must be decoded first")
        indices = list(unit.own_places)  # of the frames that get flow
        exists = {gap: _has_target(indices, gap, shot) for gap in self._config.estimate_flow.gaps}
        if isinstance(self._source, FlowFiles):
            exists = dict(self._source.frames_with_flow(unit, exists))
        is_whole_video = unit.video_units == 1
        if is_whole_video and not any(has_flow.any() for has_flow in exists.values()):
            raise UnitError(
                f"{unit.source} has a cut between all its frames, so there is no motion to train on"
            )
        with _errors_of_own_network():
            unit.flow = self._clip_flow(unit, frames, exists)
        unit.frames = frames[indices]
        unit.shot = shot[indices]
        unit.frame_index = [unit.frame_index[index] for index in indices]
        unit.pts_s = [unit.pts_s[index] for index in indices]
        yield unit

    def _clip_flow(self, clip: Clip, frames: Frames, exists: Mapping[int, npt.NDArray[np.bool_]]) -> ClipFlow:
        """Returns a clip's flow as it is stored. It uses up the clip's `flow_px`, or else reads or estimates flow."""
        gaps = self._config.estimate_flow.gaps
        flow_by_gap: dict[int, Tensor] | dict[int, FlowPx]
        if clip.flow_px is not None:
            flow_by_gap = clip.flow_px
            clip.flow_px = None
        elif isinstance(self._source, FlowFiles):
            flow_by_gap = self._source(clip, exists)
        else:
            flow_by_gap = self._source(
                torch.from_numpy(np.ascontiguousarray(frames)), gaps, only=list(clip.own_places)
            )
        store = self._config.store
        height_px, width_px = fitted_size(clip.height_px, clip.width_px, store.height_px, store.width_px)
        vectors = {}
        for gap in gaps:
            flow_px = torch.as_tensor(flow_by_gap.pop(gap)).cpu().numpy()
            vectors[gap] = stored_flow(flow_px, exists[gap], height_px, width_px)
            if self._config.estimate_flow.has_network and self._config.estimate_flow.is_own_network:
                self._check_own_flow(clip, frames, gap, flow_px, exists[gap])
        return ClipFlow(
            height_px=height_px,
            width_px=width_px,
            vectors=vectors,
            exists=exists,
            weights_sha256=self._source.weights_sha256 or "",
            precision=self._source.precision,
        )

    def _check_own_flow(
        self, clip: Clip, frames: Frames, gap: int, flow_px: FlowPx, exists: npt.NDArray[np.bool_]
    ) -> None:
        """Raises UnitError if the flow [N, 2, H, W] of a user's network does not fit a clip's frames."""
        flows = dict(compress(zip(clip.own_places, flow_px, strict=True), exists))
        mistake = likely_mistake(frames, flows, gap, (clip.height_px, clip.width_px))
        if mistake is not None:
            raise UnitError(
                f"the flow fields of {self._config.estimate_flow.estimator} do not fit their frames: probably "
                f"{mistake}. Correct the network, and use a new output"
            )


def _estimate_together(
    estimator: FlowEstimator, clips: Sequence[tuple[Clip, Frames]], gaps: Sequence[int]
) -> None:
    """Estimates the flow of clips of one frame size as if they were one video, and sets each clip's `flow_px`."""
    indices: list[int] = []  # of the joined frames that get flow
    num_before = 0
    for clip, frames in clips:
        indices += [num_before + index for index in clip.own_places]
        num_before += len(frames)
    # At a video's end, a pair reaches into the next clip. `EstimateFlow.work` stores no flow there.
    joined = torch.from_numpy(np.concatenate([frames for _, frames in clips]))
    flow_by_gap = estimator(joined, gaps, only=indices)
    start = 0
    for clip, _ in clips:
        stop = start + len(clip.own_places)
        clip.flow_px = {gap: flow[start:stop].numpy() for gap, flow in flow_by_gap.items()}
        start = stop


def _has_target(indices: Sequence[int], gap: int, shot: npt.NDArray[np.int32]) -> npt.NDArray[np.bool_]:
    """Marks those of the frames at `indices` for which the frame `gap` later exists, and is in the same shot."""
    has_target = [0 <= index + gap < len(shot) and shot[index + gap] == shot[index] for index in indices]
    return np.array(has_target, np.bool_)


def stored_flow(
    flow_px: npt.NDArray[np.float32], exists: npt.NDArray[np.bool_], height_px: int, width_px: int
) -> npt.NDArray[np.int16]:
    """Resizes flow [N, 2, H, W] and its vectors to the stored size and quantises it; missing flow becomes 0."""
    if not np.isfinite(flow_px[exists]).all():
        raise UnitError("the flow estimator returned values that are not finite")
    stored = np.zeros((len(flow_px), 2, height_px, width_px), dtype=np.int16)
    for number in np.flatnonzero(exists):
        stored[number] = encode_flow(resize_flow(flow_px[number], height_px, width_px))
    return stored
