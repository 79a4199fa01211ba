"""How a job grows: flow workers on one cluster, and inputs by the million.

The flow workers here sleep a fixed time for each clip, so that only what surrounds them is measured. The long inputs
are a Parquet list and a made-up listing of a bucket; their units do nothing.
"""

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import starmap
from pathlib import Path
from threading import Event, Thread
from typing import Any
from unittest import mock

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import ray
import torch
from common import report, rounded
from decode import write_video

from gwm.common.placement import PreparePlacement, StagePlacement
from gwm.config import DecodeConfig, EstimateFlowConfig, PrepareConfig, SegmentConfig
from gwm.engine.executor import Executor
from gwm.engine.ray_start import NO_DASHBOARD, start_ray
from gwm.engine.resolve import resolve
from gwm.engine.stage import Stage
from gwm.flow.decode_clip import DecodeClip
from gwm.flow.estimate_flow import EstimateFlow
from gwm.flow.plan_clips import PlanClips
from gwm.flow.write_flow_shard import WriteFlowShard
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.input_index import Ledger
from gwm.formats.manifest import input_key, shard_metadata
from gwm.formats.masks import MaskRow, mask_table
from gwm.io import storage
from gwm.io.listing import File
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Clip, Input, Outcome

CLIP_S = 2.0
VIDEOS, IMAGES, SHARDS = 1_000_000, 10_000_000, 100_000
CHUNK_IMAGES = 64
BUCKET = "s3://bucket/images"
WATCHED_ROWS = 2000


class SleepingFlow(EstimateFlow):
    """Stands for a network on a GPU of its own."""

    def load(self, device: str, num_threads: int) -> None:
        """Nothing but a log of when clips were done."""
        self._log = Path(f"{self._config.output}-times", str(os.getpid()))
        self._log.parent.mkdir(exist_ok=True)

    def work(self, unit: Clip) -> Iterator[Clip]:
        """The clip with no flow, after a while."""
        time.sleep(CLIP_S)
        with self._log.open("a") as log:
            log.write(f"{time.time()}\n")
        self._source = _NoFlow()  # type: ignore[assignment]
        yield from super().work(unit)


class _NoFlow:
    """An estimator of still pictures."""

    weights_sha256, precision = None, ""

    def __call__(self, frames: torch.Tensor, gaps: Any, *, only: list[int]) -> dict[int, torch.Tensor]:
        return {gap: torch.zeros(len(only), 2, *frames.shape[2:]) for gap in gaps}


def rate(workers: int, folder: Path) -> float:
    """Clips a second with so many logical GPUs, while each has some: from its first to its last."""
    place = StagePlacement(num_cpus=0, num_gpus=1, num_actors=workers)
    config = PrepareConfig(
        videos=str(folder / f"{workers}/*.mp4"),
        output=str(folder / f"flow-{workers}"),
        decode=DecodeConfig(height_px=48, clip_frames=4),
        estimate_flow=EstimateFlowConfig(estimator="dis"),
        placement=PreparePlacement(estimate_flow=place),
    )
    videos = JobInputs(config)
    job = resolve("prepare", config, None, has_network=False).begin(videos.root)
    stages = [PlanClips(job), DecodeClip(job), SleepingFlow(job), WriteFlowShard(job)]
    for _ in Executor(config.placement, on_ray=True).run(stages, videos.to_do(job.output, Ledger([]))):
        pass
    logs = [log.read_text().split() for log in Path(f"{config.output}-times").iterdir()]
    done = [[float(time_s) for time_s in log] for log in logs]
    assert len(done) == workers
    began, ended = max(min(times) for times in done), min(max(times) for times in done)
    return sum(began < time_s <= ended for times in done for time_s in times) / (ended - began)


def anonymous_bytes() -> int:
    """Memory of this process's own."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("RssAnon"))


def fake_files(_: str) -> Iterator[tuple[str, int]]:
    """The keys of a bucket that nobody has."""
    for number in range(IMAGES):
        yield f"{BUCKET}/{number // 1000:05d}/{number:08d}-photo.jpg", 100_000


@contextmanager
def fake_bucket() -> Iterator[None]:
    """Listings find these keys."""
    with (
        mock.patch.object(storage, "list_details", lambda url, **_: starmap(File, fake_files(url))),
        mock.patch.object(storage, "is_folder", return_value=True),
        mock.patch.object(storage, "exists", return_value=False),
    ):
        yield


def fake_images() -> Iterator[Input | Outcome]:
    """The inputs of a prefix of IMAGES keys."""
    with fake_bucket():
        yield from JobInputs(SegmentConfig(images=BUCKET, output="a", model="")).to_do(
            Dataset(url=""), Ledger([])
        )


def adopt(folder: Path) -> None:
    """Prints how long it takes to know the shards that a killed run has left."""
    dataset = Dataset(url=str(folder / "killed"))
    inputs = shard_metadata(b"".join(input_key(str(number), number) for number in range(CHUNK_IMAGES)), 0)
    table = mask_table(
        [MaskRow(source=str(number)) for number in range(CHUNK_IMAGES)], source="a", segments=False
    )
    dataset.write_shard("first", table.replace_schema_metadata({**table.schema.metadata, **inputs}))
    shard = Path(dataset.shard_url("first"))
    for number in range(SHARDS):
        (shard.parent / f"{unit_id(number)}.parquet").write_bytes(shard.read_bytes())
    began = time.perf_counter()
    dataset.take_up()
    report(
        "growth",
        f"{SHARDS:,} shards of a killed run",
        "seconds until they are known",
        time.perf_counter() - began,
    )


def listed_videos(spec: str) -> Iterator[Input | Outcome]:
    """The inputs of a list of videos."""
    return JobInputs(PrepareConfig(videos=spec, output="a")).to_do(Dataset(url=""), Ledger([]))


class PlanNothing(Stage[Input, Outcome]):
    """Plans units that need no work."""

    def work(self, unit: Input) -> Iterator[Outcome]:
        """One for each input."""
        yield Outcome(status="skipped", source=unit.name)


def dispatched(inputs: Iterator[Input | Outcome]) -> tuple[float, list[int]]:
    """Seconds to the first unit, and the driver's memory while the next ones pass."""
    done, memory = Event(), [anonymous_bytes()]

    def look() -> None:
        while not done.wait(0.5):
            memory.append(anonymous_bytes())

    watcher = Thread(target=look, daemon=True)
    began = time.perf_counter()
    units = Executor(on_ray=True).run([PlanNothing()], inputs)
    next(units)
    first_s = time.perf_counter() - began
    watcher.start()
    for _ in range(WATCHED_ROWS):
        next(units)
    done.set()
    watcher.join()
    return first_s, memory


def main() -> None:
    """Prints a row for each target."""
    os.environ.setdefault("RAY_AUTH_MODE", "disabled")
    ray.init(address="local", num_cpus=16, num_gpus=8, log_to_driver=False, **NO_DASHBOARD)
    start_ray(PreparePlacement())
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        adopt(folder)
        rates = {}
        for workers in (1, 2, 4, 8):
            videos = folder / str(workers)
            videos.mkdir()
            for number in range(workers):
                write_video(videos / f"{number}.mp4", 1)
            rates[workers] = rate(workers, folder)
        for workers in (2, 4, 8):
            report(
                "growth",
                f"1 to {workers} flow workers, {CLIP_S:g} s a clip",
                "of linear",
                rates[workers] / rates[1] / workers,
                at_least=0.9,
                **rounded(clips_per_s=rates[workers]),
            )
        paths = pa.table({"url": [f"s3://bucket/videos/{number:07d}.mp4" for number in range(VIDEOS)]})
        pq.write_table(paths, folder / "videos.parquet")
        del paths
        inputs = {
            f"a Parquet list of {VIDEOS:,} videos": listed_videos(str(folder / "videos.parquet")),
            f"a prefix of {IMAGES:,} images": fake_images(),
        }
        for case, some in inputs.items():
            first_s, memory = dispatched(some)
            report("growth", case, "seconds to the first unit", first_s, at_most=60)
            report("growth", case, "GiB of the driver, at most", max(memory) / 2**30, at_most=1.5)
            quarter = len(memory) // 4
            growth = np.mean(memory[-quarter:]) / np.mean(memory[quarter : 2 * quarter])
            report("growth", case, "driver's memory, last quarter over second", float(growth), at_most=1.1)


if __name__ == "__main__":
    main()
