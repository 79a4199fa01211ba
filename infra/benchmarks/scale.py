"""Jobs of full size, most as whole commands at N and 10 N.

    python infra/benchmarks/scale.py [index] [rows] [tars] [urls] [ranks] [workers] [videos]

Shards and images are repeated, and networks are tiny or stand-ins: what is measured is all that surrounds them.
"""

import io
import json
import os
import pickle
import secrets
import signal
import sys
import tarfile
import tempfile
import time
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

import cv2
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import ray
import torch
from common import DATA, davis_frames, report, rounded, run_cases, write_video

from gwm.commands.segment_plan import plan_segment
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
from gwm.formats.flow_reader import FrameReader, open_flow_dataset
from gwm.formats.input_index import Manifest
from gwm.formats.manifest import write_part
from gwm.formats.masks import MaskRow
from gwm.masks.chunks import MaskedChunk
from gwm.masks.plan_chunks import PlanChunks
from gwm.masks.write_mask_shard import WriteMaskShard
from gwm.resume.to_do import JobInputs
from gwm.resume.units import Clip, Input, Outcome

PROJECT = Path(__file__).parents[2]
sys.path.append(str(PROJECT))
from tests.helpers.web_server import web_server  # noqa: E402

TINY_MODEL = str(PROJECT / "tests/released/fb2ae98/model")
MIB, MOST_LINKS = 2**20, 60_000
CLIP_S = 2.0


def gwm(*words: object, until: Callable[[], bool] = lambda: False, cores: str = "") -> dict[str, Any]:
    """Runs a command, to its end or `until` something holds: its exit code, seconds, peak memory and progress."""
    command = [*(["taskset", "-c", cores] if cores else []), sys.executable, "-m", "gwm", *map(str, words)]
    began, peak, own = time.perf_counter(), 0, 0
    with tempfile.TemporaryFile("w+") as said:
        process = psutil.Popen([*command, "tracking.uri=none"], stdout=said, stderr=said)
        while process.poll() is None:
            memory = process.memory_info()
            peak, own = max(peak, memory.rss), max(own, memory.rss - memory.shared)
            if until():
                process.send_signal(signal.SIGINT)
                process.wait()
            time.sleep(0.2)
        said.seek(0)
        lines = said.read().splitlines()
    assert process.returncode != 1, lines[-5:]
    news = [json.loads(line) for line in lines if line.startswith("{")]
    return {
        "code": process.returncode,
        "s": time.perf_counter() - began,
        "mib": own / MIB,
        "rss_mib": peak / MIB,
        "news": news,
    }


def small_jpeg() -> bytes:
    return bytes(cv2.imencode(".jpg", cv2.resize(cv2.imread(str(davis_frames("camel")[0])), (96, 64)))[1])


def index(folder: Path) -> None:
    """The default network takes steps on a dataset whose shards are links to one of 32 frames."""
    flow = folder / "flow"
    gwm("prepare", DATA / "videos/blackswan.mp4", flow, "estimate_flow.estimator=dis", "decode.max_clips=2")
    opened = open_flow_dataset(str(flow))
    entry, num_shards = next(each for each in opened.shards if each.num_rows == 32), 0
    content = Path(opened.dataset.shard_url(entry.unit)).read_bytes()
    for num_frames in (9_000_000, 90_000_000):
        while 32 * num_shards < num_frames:
            (copy := folder / f"copy-{num_shards}").write_bytes(content)
            numbers = range(num_shards, min(num_shards + MOST_LINKS, num_frames // 32))
            entries = [replace(entry, unit=unit_id(n), source=f"videos/{n // 47:07d}.mp4") for n in numbers]
            for each in entries:
                os.link(copy, f"{flow}/shards/{each.unit}.parquet")
            write_part(str(flow), entries)
            num_shards += len(entries)
        done = gwm("train", flow, folder / f"model-{num_frames}", "num_steps=3")
        case = f"training on {done['news'][-1]['frames']:,} frames"
        report(
            "scale",
            case,
            "steps",
            done["news"][-1]["steps"],
            **rounded(seconds=done["s"], peak_mib=done["mib"]),
        )
        sent = pickle.dumps(open_flow_dataset(str(flow), compact=True))
        tracemalloc.start()
        reader = FrameReader(pickle.loads(sent))
        for frames in islice(reader.flow.batches(0, 8, 0), 3):
            reader.read(frames[0])
        held = tracemalloc.get_traced_memory()[1] + pa.total_allocated_bytes()
        tracemalloc.stop()
        report("scale", case, "MiB of a rank's index, at most", held / MIB, at_most=200)


def rows(folder: Path) -> None:
    """A Parquet list of web addresses, until the driver has read all of it."""
    with web_server(small_jpeg()) as server:
        for num_rows in (1_000_000, 10_000_000):
            listed, output = folder / f"{num_rows}.parquet", folder / f"masks-{num_rows}"
            urls = [f"{server.url}/photographs/{number:09d}.jpg" for number in range(num_rows)]
            pq.write_table(pa.table({"id": range(num_rows), "url": urls}), listed)
            del urls

            def is_listed(progress: Path = output / "progress.json") -> bool:
                return progress.exists() and json.loads(progress.read_text())["total"] is not None

            began = time.time()
            words = (
                f"model={TINY_MODEL}",
                "keep_columns=[id]",
                "write_files=false",
                "decode.trust_lists=true",
            )
            done = gwm("segment", listed, output, *words, until=is_listed)
            first_s = min(shard.stat().st_mtime for shard in output.glob("shards/*.parquet")) - began
            case = f"a list of {num_rows:,} rows"
            report(
                "scale",
                case,
                "seconds to the first mask",
                first_s,
                at_most=60,
                **rounded(all_read_s=done["s"]),
            )
            report(
                "scale",
                case,
                "MiB of the driver, at most",
                done["mib"],
                at_most=1024,
                with_libraries=round(done["rss_mib"]),
            )


def tars(folder: Path) -> None:
    """A rerun over tars that are finished. They are zeros by then, so that opening one would fail the run."""
    jpeg, content = small_jpeg(), io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as tar:
        for number in range(4):
            member = tarfile.TarInfo(f"{number}.jpg")
            member.size = len(jpeg)
            tar.addfile(member, io.BytesIO(jpeg))
    for num_tars in (1_000, 10_000):
        (inputs := folder / f"tars-{num_tars}").mkdir()
        for number in range(num_tars):
            (inputs / f"{number:05d}.tar").write_bytes(content.getvalue())
        config = SegmentConfig(
            images=str(inputs), output=f"{inputs}-masks", model=TINY_MODEL, write_files=False
        )
        images = JobInputs(config)
        job = plan_segment(config, images).job.begin(images.root)
        for left in images.to_do(job.output, Manifest([])):
            for (chunk,) in PlanChunks(job)(left):
                masks = [MaskRow(source=name, height_px=1, width_px=1, mask_rle=b"1") for name in chunk.names]
                next(WriteMaskShard(job)(MaskedChunk(chunk, masks)))
        words = ("segment", inputs, config.output, f"model={TINY_MODEL}", "write_files=false")
        gwm(*words)  # it writes the manifest and the report
        for path in inputs.iterdir():
            path.write_bytes(bytes(path.stat().st_size))
        done = gwm(*words)
        assert done["news"][-1]["units"] == {"done": 0, "skipped": num_tars, "quarantined": 0}
        report("scale", f"a rerun over {num_tars:,} tars", "seconds", done["s"], at_most=60)


def urls(folder: Path) -> None:
    """Each address takes 100 ms, and every tenth is dead, never answers, or answers 403."""
    with web_server(small_jpeg(), delay_s=0.1) as server:
        for num_urls in (100, 1000):
            names = (("dead", "slow", "expired")[n % 3] if n % 10 == 0 else "good" for n in range(num_urls))
            listed, output = folder / f"{num_urls}.txt", folder / f"masks-{num_urls}"
            listed.write_text("".join(f"{server.url}/{name}-{n}.jpg\n" for n, name in enumerate(names)))
            done = gwm("segment", listed, output, f"model={TINY_MODEL}", "decode.trust_lists=true")
            errors = pq.read_table(output / "shards")["error"]
            counts = {"reasons": len(errors) - errors.null_count, "exit_code": done["code"]}
            case = f"{num_urls:,} web addresses"
            report(
                "scale",
                case,
                "masks",
                errors.null_count,
                at_least=0.9 * num_urls,
                **counts,
                **rounded(seconds=done["s"]),
            )


def ranks(folder: Path) -> None:
    """The default network without a cache: one worker on one core, then two on two."""
    gwm(
        "prepare",
        DATA / "DAVIS2016/JPEGImages/480p",
        folder / "flow",
        "estimate_flow.estimator=dis",
        "max_frames=192",
    )
    rates = {}
    for count, cores in ((1, "0"), (2, "0,1")):
        words = (f"num_workers={count}", f"batch_size={8 * count}", "placement.train_worker.num_cpus=1")
        output = folder / f"model-{count}"
        done = gwm("train", folder / "flow", output, *words, "num_steps=16", "cache.max_bytes=0", cores=cores)
        first, *_, last = (each for each in done["news"] if 3 <= each.get("done", 0) < 16)
        rates[count] = 8 * count * (last["done"] - first["done"]) / (last["seconds"] - first["seconds"])
    details = rounded(one_frames_per_s=rates[1], two_frames_per_s=rates[2])
    report(
        "scale", "uncached training", "two workers against one", rates[2] / rates[1], at_least=1.7, **details
    )


@contextmanager
def cluster() -> Iterator[None]:
    """A Ray on this machine that claims to have 16 CPUs and 8 GPUs."""
    os.environ.setdefault("RAY_AUTH_TOKEN", secrets.token_hex(32))
    ray.init(address="local", num_cpus=16, num_gpus=8, log_to_driver=False, **NO_DASHBOARD)
    try:
        start_ray(PreparePlacement())
        yield
    finally:
        ray.shutdown()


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


def clips_per_s(num_workers: int, folder: Path) -> float:
    """Clips a second with so many logical GPUs, while each has some: from its first to its last."""
    (folder / str(num_workers)).mkdir()
    for number in range(num_workers):
        write_video(folder / f"{num_workers}/{number}.mp4", 1)
    place = StagePlacement(num_cpus=0, num_gpus=1, num_actors=num_workers)
    config = PrepareConfig(
        videos=str(folder / f"{num_workers}/*.mp4"),
        output=str(folder / f"flow-{num_workers}"),
        decode=DecodeConfig(height_px=48, clip_frames=4),
        estimate_flow=EstimateFlowConfig(estimator="dis"),
        placement=PreparePlacement(estimate_flow=place),
    )
    inputs = JobInputs(config)
    job = resolve("prepare", config, None, has_network=False).begin(inputs.root)
    stages = [PlanClips(job), DecodeClip(job), SleepingFlow(job), WriteFlowShard(job)]
    for _ in Executor(config.placement, on_ray=True).run(stages, inputs.to_do(job.output, Manifest([]))):
        pass
    logs = [log.read_text().split() for log in Path(f"{config.output}-times").iterdir()]
    done = [[float(time_s) for time_s in log] for log in logs]
    assert len(done) == num_workers
    began, ended = max(min(times) for times in done), min(max(times) for times in done)
    return sum(began < time_s <= ended for times in done for time_s in times) / (ended - began)


def workers(folder: Path) -> None:
    """Flow workers that sleep a fixed time for each clip, from one to eight."""
    with cluster():
        rates = {count: clips_per_s(count, folder) for count in (1, 2, 4, 8)}
    for count in (2, 4, 8):
        case, details = f"1 to {count} flow workers, {CLIP_S:g} s a clip", rounded(clips_per_s=rates[count])
        report("scale", case, "of linear", rates[count] / rates[1] / count, at_least=0.9, **details)


class PlanNothing(Stage[Input, Outcome]):
    """Plans units that need no work."""

    def work(self, unit: Input) -> Iterator[Outcome]:
        """One for each input."""
        yield Outcome(status="skipped", source=unit.name)


def videos(folder: Path) -> None:
    """A Parquet list of a million videos, until the first has passed a worker. None of them is opened."""
    paths = pa.table({"url": [f"s3://bucket/videos/{number:07d}.mp4" for number in range(1_000_000)]})
    pq.write_table(paths, listed := folder / "videos.parquet")
    with cluster():
        inputs = JobInputs(PrepareConfig(videos=str(listed), output="a")).to_do(Dataset(url=""), Manifest([]))
        began = time.perf_counter()
        units = Executor(on_ray=True).run([PlanNothing()], inputs)
        next(units)
        first_s = time.perf_counter() - began
        del units  # ends the dataset while its Ray still runs
    report("scale", "a list of 1,000,000 videos", "seconds to the first unit", first_s, at_most=60)


if __name__ == "__main__":
    run_cases(index, rows, tars, urls, ranks, workers, videos)
