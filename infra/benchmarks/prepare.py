"""gwm prepare: its decoding beside PyAV alone, and its pipeline beside a bare loop in one process on the same cores.

    python infra/benchmarks/prepare.py [decoding] [budget] [dis] [raft_small]

The pipeline's start-up does not count. Its rows also give the share of time in which the flow workers compute, and the
most memory that Ray's object store held. `budget` counts what a frame budget decodes, and the pairs in RAFT's batches.
"""

import copy
import io
import sys
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from threading import Event, Thread
from typing import Any
from unittest import mock

import av
import numpy as np
import ray
import torch
from av.video.reformatter import Interpolation
from common import (
    DATA,
    num_rows,
    report,
    report_pipeline,
    rounded,
    run_cases,
    side_by_side,
    steady_rates,
    write_video,
)

from gwm.commands.prepare import prepare
from gwm.config import DecodeConfig, DecodeLimits, EstimateFlowConfig, PrepareConfig
from gwm.engine.executor import Executor
from gwm.engine.job import Job
from gwm.engine.ray_start import start_ray
from gwm.engine.stage import Stage
from gwm.flow.decode_clip import DecodeClip
from gwm.flow.estimate_flow import EstimateFlow
from gwm.flow.job import flow_job
from gwm.flow.plan_clips import PlanClips
from gwm.flow.write_flow_shard import WriteFlowShard
from gwm.formats.input_index import Manifest
from gwm.inputs.kinds import Source
from gwm.io import storage
from gwm.media.ffmpeg import streams
from gwm.media.ffmpeg.pixels import EXACT, decoder_of
from gwm.media.frames import all_frames
from gwm.media.video import Frames, probe
from gwm.resume.to_do import JobInputs
from gwm_model.flow.estimator import load_flow_estimator
from gwm_model.flow.raft import Raft

VIDEOS, REPEATS = 4, 2
HEIGHT_PX, WIDTH_PX = 240, 428
WEIGHTS = {"dis": "pretrained", "raft_small": str(DATA / "weights/raft-small.pth")}


class CountedFile(io.FileIO):
    """Adds up the bytes that are read from all such files."""

    num_bytes = 0

    def read(self, size: int | None = -1) -> bytes:
        data = super().read(size)
        CountedFile.num_bytes += len(data)
        return data


def by_pyav(path: Path, count: int) -> Frames:
    """The first frames, decoded and scaled by PyAV with one thread."""
    frames = np.empty((count, 3, HEIGHT_PX, WIDTH_PX), np.uint8)
    with av.open(str(path)) as container:
        stream = container.streams.video[0]
        stream.codec_context.thread_count = 1
        for number, frame in zip(range(count), container.decode(stream), strict=False):
            scaled = frame.reformat(
                WIDTH_PX, HEIGHT_PX, "rgb24", interpolation=Interpolation.AREA | EXACT, threads=1
            )
            frames[number] = scaled.to_ndarray().transpose(2, 0, 1)
    return frames


def decoding(folder: Path) -> None:
    """What gwm reads of an MP4 file to list its frames, and how fast it decodes them in its child process."""
    write_video(path := folder / "video.mp4", 40)
    source, case = Source(url=str(path), name=path.name, kind="video"), "2,000 frames of 480 x 854, H.264"
    with mock.patch.object(storage, "open_read", CountedFile):
        frames = all_frames(source, probe(source))
    report(
        "prepare", case, "share of the file read to list them", CountedFile.num_bytes / path.stat().st_size
    )
    clip = frames.pick(range(160))
    runs = side_by_side(
        lambda: by_pyav(path, 160), lambda: clip.read(HEIGHT_PX, WIDTH_PX, DecodeLimits()), rounds=11
    )
    assert np.array_equal(runs.expected, runs.result)
    spent = rounded(pyav_s=runs.reference_s, gwm_s=runs.ours_s)
    report(
        "prepare", "160 of them, 1 thread", "times the frames/s of PyAV", runs.ratio, at_least=0.9, **spent
    )


def write_minute(path: Path, number: int) -> None:
    """A minute of a small moving texture as H.264, with a keyframe every 250 frames."""
    texture = np.random.default_rng(number).integers(0, 256, (6, 8, 3), np.uint8).repeat(8, 0).repeat(8, 1)
    with av.open(str(path), "w") as container:
        stream: Any = container.add_stream(
            "libx264", 25, {"x264-params": "scenecut=0", "preset": "superfast"}
        )
        stream.width, stream.height = 64, 48
        for shift in range(1500):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(np.roll(texture, shift, 1))))
        container.mux(stream.encode())


def budget(folder: Path) -> None:
    """Counts the frames that a budget decodes, and the pairs in a batch of RAFT if batches are as large as a GPU's.

    Each packet that a decoder gets counts as a frame, and so does each opening of a file, for which FFmpeg decodes one.
    """
    (folder / "videos").mkdir()
    for number in range(20):
        write_minute(folder / "videos" / f"{number}.mp4", number)
    packets, pairs = list[object](), list[int]()
    refine = Raft._refine

    def counting(stream: Any) -> Callable[[Any], Any]:
        decode = decoder_of(stream)

        def counted(packet: object) -> Iterable[object]:
            packets.append(packet)
            return decode(packet)

        return counted

    def batch(raft: Raft, first: torch.Tensor, second: torch.Tensor, context: torch.Tensor) -> torch.Tensor:
        pairs.append(len(first))
        return refine(raft, first, second, context)

    def here(_: object, function: Callable[..., Any], *given: Any, **named: Any) -> Any:
        return function(*given, **named)

    def run(max_frames: int) -> int:
        flow = EstimateFlowConfig(estimator="raft_small", weights=WEIGHTS["raft_small"], iterations=1)
        places: Any = {"videos": str(folder / "videos"), "output": str(folder / str(max_frames))}
        decode = DecodeConfig(short_side_px=None)
        config = PrepareConfig(**places, max_frames=max_frames, decode=decode, estimate_flow=flow)
        return int(prepare(config)["rows"])

    with (
        mock.patch.dict(sys.modules, ray=None),
        mock.patch("gwm.flow.job.CHEAP_DECODING_PX", 0),  # as in a large job
        mock.patch("gwm.media.frames.sandboxed", here),
        mock.patch("gwm.engine.planning.sandboxed", here),
        mock.patch(
            "gwm.flow.estimate_flow.load_flow_estimator", partial(load_flow_estimator, pairs_per_batch=64)
        ),
        mock.patch.object(streams, "decoder_of", counting),
        mock.patch.object(Raft, "_refine", batch),
        mock.patch.object(av, "open", wraps=av.open) as opened,
    ):
        num_kept = run(32)
        num_decoded = len(packets) - packets.count(None) + opened.call_count
        pairs.clear()
        run(20)
    case = "20 videos of a minute, a keyframe every 250"
    report(
        "prepare",
        f"{case}, max_frames=32",
        "frames decoded for each one kept",
        num_decoded / num_kept,
        at_most=30,
    )
    report(
        "prepare",
        f"{case}, one frame of each",
        "pairs in a batch of RAFT",
        sum(pairs) / len(pairs),
        at_least=32,
    )


def open_stages(config: PrepareConfig) -> tuple[Job[PrepareConfig], JobInputs, list[Stage[Any, Any]]]:
    """What `gwm prepare` makes of a configuration."""
    videos = JobInputs(config)
    job = flow_job(config, videos).begin(videos.root)
    return job, videos, [PlanClips(job), DecodeClip(job), EstimateFlow(job), WriteFlowShard(job)]


def bare(config: PrepareConfig) -> float:
    """Frames a second of the stages called one after the other, with all cores for the network."""
    job, videos, (plan, *stages) = open_stages(config)
    for stage in stages:
        stage.load("cpu", torch.get_num_threads())
    clips = [clip for video in videos.to_do(job.output, Manifest([])) for run in plan(video) for clip in run]
    list(stages[0](copy.copy(clips[0])))  # the decoding child is there
    began, outcomes = time.perf_counter(), list[Any]()
    for clip in clips:
        done = [clip]
        for stage in stages:
            done = [made for one in done for made in stage(one)]
        outcomes += done
    return num_rows(outcomes) / (time.perf_counter() - began)


def peak_store_bytes(run: Callable[[], Any]) -> tuple[Any, int]:
    """What a run returns, and the most bytes in Ray's object store meanwhile."""
    from ray._private.internal_api import get_memory_info_reply, get_state_from_address

    state, done, peak = get_state_from_address(ray.get_runtime_context().gcs_address), Event(), [0]

    def look() -> None:
        while not done.wait(0.2):
            used = get_memory_info_reply(state).store_stats.object_store_bytes_used
            peak[0] = max(peak[0], used)

    watcher = Thread(target=look, daemon=True)
    watcher.start()
    try:
        return run(), peak[0]
    finally:
        done.set()
        watcher.join()


def measure(estimator: str, folder: Path) -> None:
    """Prints three rows for one estimator."""
    for number in range(VIDEOS):
        write_video(folder / f"{number}.mp4", REPEATS)
    flow = EstimateFlowConfig(estimator=estimator, weights=WEIGHTS[estimator])
    alone_config, config = (
        PrepareConfig(
            videos=str(folder / "*.mp4"),
            output=str(folder / f"{estimator}-{name}"),
            decode=DecodeConfig(height_px=240, clip_frames=16),
            estimate_flow=flow,
        )
        for name in ("bare", "ray")
    )
    alone = bare(alone_config)
    start_ray(config.placement)
    job, videos, stages = open_stages(config)
    to_do = videos.to_do(job.output, Manifest([]))
    (rate, busy), peak = peak_store_bytes(
        lambda: steady_rates(Executor(job.config.placement, on_ray=True).run(stages, to_do), "estimate_flow")
    )
    cores = int(ray.cluster_resources()["CPU"])
    shards = [len(list(Path(each.output).glob("shards/*"))) for each in (alone_config, config)]
    assert shards[0] == shards[1] > 0
    case = f"{estimator}, {VIDEOS * REPEATS * 50} frames, both gaps"
    report_pipeline("prepare", case, "frames", rate=rate, bare=alone, busy_share=busy / cores, cores=cores)
    report("prepare", case, "GiB of Ray's object store, at most", peak / 2**30, at_most=1.0)


def dis(folder: Path) -> None:
    measure("dis", folder)


def raft_small(folder: Path) -> None:
    measure("raft_small", folder)


if __name__ == "__main__":
    run_cases(decoding, budget, dis, raft_small)
