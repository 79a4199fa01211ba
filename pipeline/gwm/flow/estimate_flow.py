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

from gwm.common import user_code
from gwm.common.console import Progress
from gwm.common.errors import GwmError, UnitError
from gwm.common.fingerprint import Scalar
from gwm.common.torch_setup import set_up_torch
from gwm.config import EstimateFlowConfig, PrepareConfig
from gwm.engine.device_faults import is_fault_of_device
from gwm.engine.job import Job
from gwm.engine.stage import Stage
from gwm.flow.decode_clip import stored_size
from gwm.flow.fit import likely_mistake
from gwm.flow.flow_files import FlowFiles, FlowPx
from gwm.flow.quantise import quantised
from gwm.formats import ownership
from gwm.formats.record import FLOW_WEIGHTS_KEY, OWN_NETWORK_KEY
from gwm.io import storage
from gwm.media.video import Frames
from gwm.resume.units import Clip, ClipFlow, QuantisedFlow
from gwm_model.devices.plan import ON_CPU
from gwm_model.devices.transfer import upload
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
            for (clip, _), estimated in zip(clips, self._estimate(self._source, clips), strict=True):
                clip.estimated = estimated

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
        unit.flow = self._clip_flow(unit, frames, exists)
        unit.frames = frames[indices]
        unit.shot = shot[indices]
        unit.frame_index = [unit.frame_index[index] for index in indices]
        unit.pts_s = [unit.pts_s[index] for index in indices]
        yield unit

    def _estimate(
        self, estimator: FlowEstimator, clips: Sequence[tuple[Clip, Frames]]
    ) -> list[dict[int, QuantisedFlow]]:
        """Estimates the flow of clips of one frame size as if they were one video; returns each clip's by gap."""
        indices: list[int] = []  # of the joined frames that get flow
        joined: list[Frames] = []
        parts = []
        for clip, frames in clips:
            parts.append(slice(len(indices), len(indices) + len(clip.own_places)))
            indices += [len(joined) + index for index in clip.own_places]
            joined.extend(frames)
        config = self._config.estimate_flow
        # At a video's end, a pair reaches into the next clip. `work` stores no flow there.
        with _errors_of_own_network():
            flow_by_gap = estimator(upload(joined, estimator.device), config.gaps, only=indices)
        by_gap = quantised(
            flow_by_gap, stored_size(clips[0][0], self._config), keeps_floats=config.is_own_network
        )
        return [{gap: flow[part] for gap, flow in by_gap.items()} for part in parts]

    def _clip_flow(self, clip: Clip, frames: Frames, exists: Mapping[int, npt.NDArray[np.bool_]]) -> ClipFlow:
        """Returns a clip's flow as it is stored. It uses up the clip's `estimated`, or else reads or estimates flow."""
        height_px, width_px = stored_size(clip, self._config)
        if clip.estimated is not None:
            flow_by_gap = clip.estimated
            clip.estimated = None
        elif isinstance(self._source, FlowFiles):
            of_files = {gap: torch.from_numpy(flow) for gap, flow in self._source(clip, exists).items()}
            flow_by_gap = quantised(of_files, (height_px, width_px))
        else:
            (flow_by_gap,) = self._estimate(self._source, [(clip, frames)])
        for gap, flow in flow_by_gap.items():
            if not flow.is_finite[exists[gap]].all():
                raise UnitError("the flow estimator returned values that are not finite")
            flow.vectors[~exists[gap]] = 0
            if flow.floats_px is not None:
                self._check_own_flow(clip, frames, gap, flow.floats_px, exists[gap])
        return ClipFlow(
            height_px=height_px,
            width_px=width_px,
            vectors={gap: flow.vectors for gap, flow in flow_by_gap.items()},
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


def _has_target(indices: Sequence[int], gap: int, shot: npt.NDArray[np.int32]) -> npt.NDArray[np.bool_]:
    """Marks those of the frames at `indices` for which the frame `gap` later exists, and is in the same shot."""
    has_target = [0 <= index + gap < len(shot) and shot[index + gap] == shot[index] for index in indices]
    return np.array(has_target, np.bool_)
