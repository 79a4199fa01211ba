"""What the driver of a large job needs: its peak memory, and its CPU time for each image or clip.

    python infra/benchmarks/driver.py WORK images 200000 2000000     gwm segment and its rerun, at each size
    python infra/benchmarks/driver.py WORK flat 200000 2000000       the same in one folder, and `folders` in 100
    python infra/benchmarks/driver.py WORK videos 30 120             gwm prepare of videos with 47 clips each
    python infra/benchmarks/driver.py WORK resumed 100000            the same, where all but five videos are done
    python infra/benchmarks/driver.py WORK keys 100000000            only the manifest of so many images

The commands run on a real Ray. Their inputs are the keys of a made-up S3 bucket on loopback, and stand-ins take the
place of decoding and of the network. With WITHOUT_RAY=1, the stages run in the driver's process: that is far
quicker, and measures only gwm's own memory. The time for an input is the difference between the first and the last
size, so that the start does not count.
"""

import json
import os
import subprocess
import sys
import time
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from itertools import chain, islice
from pathlib import Path
from threading import Event, Thread
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import numpy as np
import psutil
import pyarrow as pa

from gwm.engine.stage import LastStage, Stage
from gwm.formats import manifest
from gwm.formats.dataset import Dataset, unit_id
from gwm.inputs.kinds import Source
from gwm.resume.units import Outcome, Unit

VIDEO_CLIPS = 47
"""Of a minute at 25 frames a second."""
CHUNK_IMAGES = 256
FILE_BYTES, SHARD_BYTES = 500_000, 9
ROWS_OF_A_PART = 10_000
OF_IMAGES = ("images", "flat", "folders")
FULL_SIZE = dict.fromkeys((*OF_IMAGES, "keys"), 100_000_000) | {"videos": 100_000, "resumed": 100_000}
NEW_VIDEOS = 5
PROCESSES = ("driver", "gcs_server", "raylet", "all")


class Keys(Sequence[str]):
    """The sorted keys of a bucket, in folders of one size; their names do not look like those of frames."""

    def __init__(self, count: int, suffix: str, folder_size: int = 10_000) -> None:
        self._count, self._suffix, self._folder_size = count, suffix, folder_size

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, number: Any) -> Any:
        folder = f"{number // self._folder_size:05d}/" if self._folder_size else ""
        return f"in/{folder}{number:09d}-{number * 0x9E3779B97F4A7C15 % 2**64:016x}{self._suffix}"


class Bucket(BaseHTTPRequestHandler):
    """Answers listings of `keys`, and has nothing else."""

    protocol_version, keys = "HTTP/1.1", Keys(0, "")

    def do_GET(self) -> None:
        """A page of keys, or 404."""
        query = dict(parse_qsl(urlsplit(self.path).query))
        content = self._page(query).encode() if "list-type" in query else b""
        self.send_response(200 if content else 404)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_HEAD = do_GET  # noqa: N815

    def _page(self, query: dict[str, str]) -> str:
        prefix, entries = query.get("prefix", ""), list[str]()
        first = max(bisect_left(self.keys, prefix), bisect_right(self.keys, query.get("start-after", "")))
        at = int(query.get("continuation-token") or first)
        stop = bisect_right(self.keys, f"{prefix}~")
        while at < stop and len(entries) < int(query.get("max-keys", 1000)):
            folder, slash, _ = self.keys[at].removeprefix(prefix).partition("/")
            if slash and query.get("delimiter"):
                entries.append(f"<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
                at = bisect_right(self.keys, f"{prefix}{folder}/~")
                continue
            entries.append(
                f"<Contents><Key>{self.keys[at]}</Key><LastModified>2025-01-01T00:00:00.000Z</LastModified><ETag>"
                f"&quot;{at:032x}&quot;</ETag><Size>{FILE_BYTES}</Size><StorageClass>STANDARD</StorageClass></Contents>"
            )
            at += 1
        return (
            f'<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><KeyCount>{len(entries)}</KeyCount>'
            f"<IsTruncated>{str(at < stop).lower()}</IsTruncated><NextContinuationToken>{at}</NextContinuationToken>"
            f"{''.join(entries)}</ListBucketResult>"
        )

    def log_message(self, *_: Any) -> None:
        """Nothing."""


class PlanClips(Stage[Any, list[Unit]]):
    """Plans clips without opening their video."""

    def work(self, unit: Any) -> Iterator[list[Unit]]:
        """Each clip by itself, with a checksum: a rerun tries a video without one again."""
        keys = manifest.input_key(unit.name, unit.sources[0].size_bytes)
        versions = manifest.input_versions([1], unit.sources)
        for number in range(VIDEO_CLIPS):
            first = VIDEO_CLIPS * (number == 0)
            yield [
                Unit(
                    unit=unit_id(unit.name, number),
                    source=unit.name,
                    keys=keys,
                    versions=versions,
                    video_units=VIDEO_CLIPS,
                    input_units=first,
                )
            ]


class Load(Stage[Any, Any]):
    """Stands for decoding."""

    def __init__(self, placed_as: str) -> None:
        vars(self)["placed_as"] = placed_as

    def work(self, unit: Any) -> Iterator[Any]:
        """The unit, with the checksums that its images would have."""
        if hasattr(unit, "inputs"):
            unit.versions = manifest.input_versions([1] * len(unit.inputs), unit.inputs)
        yield unit


class Network(Stage[Any, Any]):
    """Stands for the network."""

    has_network = True

    def __init__(self, placed_as: str) -> None:
        vars(self)["placed_as"] = placed_as

    def work(self, unit: Any) -> Iterator[Any]:
        """The unit as it is."""
        yield unit


class Write(LastStage[Any]):
    """Writes a shard that has only the names of its rows."""

    def __init__(self, output: Dataset, placed_as: str) -> None:
        super().__init__(output)
        vars(self)["placed_as"] = placed_as

    def work(self, unit: Any) -> Iterator[Outcome]:
        """The unit's outcome."""
        inputs = manifest.shard_metadata(unit.keys, unit.video_units, unit.versions)
        metadata = {b"source": unit.source, **inputs}
        table = pa.table({"source": getattr(unit, "names", [unit.source])}).replace_schema_metadata(metadata)
        yield Outcome.of(unit, "done", self.output.write_shard(unit.unit, table))


def run_command(kind: str, output: str, model: str) -> None:
    """Runs a whole command in this process, with stand-ins for its stages."""
    from gwm.cli.main import main

    if os.environ.get("WITHOUT_RAY"):
        sys.modules["ray"] = None  # type: ignore[assignment]
        vars(import_module("gwm.engine.executor"))["UNITS_COUNTED"] = 256  # as many as wait on Ray
    else:  # as on a cluster, even a small rerun is connected to Ray
        vars(import_module("gwm.engine.run"))["uses_ray"] = lambda *_: True
    if kind in OF_IMAGES:
        job = import_module("gwm.masks.job")
        real = vars(job)["stages_of"]
        vars(job)["stages_of"] = lambda job, *given, **named: [
            real(job, *given, **named)[0],
            Load("load_chunk"),
            Network("segment_images"),
            Write(job.output, "write_mask_shard"),
        ]
        words = [
            "segment",
            f"model={model}",
            "write_files=false",
            "report.num_samples=0",
            "placement.segment_images.num_actors=2",
            # Or two cores would run one task of each stage at a time, and the driver would mostly wait.
            # With the 0.25 CPUs of the planning stage, Ray would fuse the two.
            "placement.load_chunk.num_cpus=0.3",
            "placement.write_mask_shard.num_cpus=0.25",
        ]
    else:
        stand_ins = {
            "PlanClips": lambda _: PlanClips(),
            "DecodeClip": lambda _: Load("decode_clip"),
            "EstimateFlow": lambda _: Network("estimate_flow"),
            "WriteFlowShard": lambda job: Write(job.output, "write_flow_shard"),
        }
        vars(import_module("gwm.flow.job")).update(stand_ins)
        words = [
            "prepare",
            "estimate_flow.estimator=dis",
            "decode.value_range=[0,255]",
            "placement.estimate_flow.num_actors=2",
            "placement.decode_clip.num_cpus=0.3",
            "placement.write_flow_shard.num_cpus=0.25",
        ]
    stage = "segment_images" if kind in OF_IMAGES else "estimate_flow"
    assert (
        main([*words, "s3://bucket/in", output, f"placement.{stage}.num_cpus=0.2", "tracking.uri=none"]) == 0
    )


def made_up_unit(number: int) -> str:
    """The name of a shard that has no file; these names are as unordered as real ones."""
    return f"{number * 0x9E3779B1 % 2**32:08x}-0000-5000-8000-000000000000"


def finished_clips(num_videos: int) -> Iterator[manifest.ShardEntry]:
    """Manifest rows for all videos of the bucket but the first and the NEW_VIDEOS last."""
    for video in range(num_videos - 1 - NEW_VIDEOS):
        name = Keys(num_videos, ".mp4")[1 + video].removeprefix("in/")
        listed = Source(url=name, name=name, kind="video", version=f"{1 + video:032x}")
        versions = manifest.input_versions([1], [listed])
        own: dict[str, Any] = {"keys": manifest.input_key(name, FILE_BYTES), "versions": versions}
        for number in range(video * VIDEO_CLIPS, (video + 1) * VIDEO_CLIPS):
            yield made_up_entry(number, source=name, video_units=VIDEO_CLIPS, **own)


def made_up_entry(number: int, **own: Any) -> manifest.ShardEntry:
    """The manifest row of a shard that has no file."""
    return manifest.ShardEntry(
        unit=made_up_unit(number), num_rows=32, num_bytes=SHARD_BYTES, sha256=f"{number:064x}", **own
    )


def write_manifest(output: str, entries: Iterator[manifest.ShardEntry]) -> None:
    """Adds these rows in many parts, as a long job does."""
    while part := [*islice(entries, ROWS_OF_A_PART)]:
        manifest.write_part(output, part)


def list_made_up_shards(count: int) -> None:
    """Lets every dataset of this process list so many shards besides its real ones."""
    real = Dataset.shard_sizes

    def shard_sizes(self: Dataset, folder: str = "shards") -> Iterator[tuple[str, int]]:
        numbers = range(count if folder == "shards" else 0)
        made_up = ((f"{self.url}/shards/{made_up_unit(number)}.parquet", SHARD_BYTES) for number in numbers)
        return chain(real(self, folder), made_up)

    Dataset.shard_sizes = shard_sizes  # type: ignore[method-assign]


def read_keys(count: int, output: str) -> None:
    """Writes a manifest of so many images, or if there is one, reads it as a rerun and a summary do."""
    num_chunks, random = count // CHUNK_IMAGES, np.random.default_rng(0)
    if not Path(output).exists():
        own: dict[str, Any] = {"source": Keys(count, ".jpg")[0], "versions": bytes(8 * CHUNK_IMAGES)}
        chunks = (
            made_up_entry(number, keys=random.bytes(12 * CHUNK_IMAGES), **own) for number in range(num_chunks)
        )
        write_manifest(output, chunks)
        return
    list_made_up_shards(num_chunks)
    assert len(Dataset(url=output).take_up()) == num_chunks * CHUNK_IMAGES
    assert len(Dataset(url=output).table()) == num_chunks


@contextmanager
def watching_processes() -> Iterator[dict[int, tuple[str, float]]]:
    """Yields the name and the CPU seconds of each process below this one, as last seen while it ran."""
    seen: dict[int, tuple[str, float]] = {}
    is_over = Event()

    def watch() -> None:
        while not is_over.wait(0.5):
            for process in psutil.Process().children(recursive=True):
                with suppress(psutil.Error):
                    seen[process.pid] = process.name(), sum(process.cpu_times()[:2])

    watcher = Thread(target=watch)
    watcher.start()
    try:
        yield seen
    finally:
        is_over.set()
        watcher.join()


def measured(*words: object, endpoint: str) -> dict[str, float]:
    """The peak memory and CPU seconds of a process that plays the driver, and the seconds of Ray's processes."""
    folders = [os.environ.get("PYTHONPATH", ""), str(Path(__file__).parent)]
    environment = {
        "PYTHONPATH": os.pathsep.join(folders),
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    environment |= dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "none")
    command = [sys.executable, "-P", "-c", "import driver; driver.child()", *map(str, words)]
    with watching_processes() as seen:
        lines = subprocess.check_output(command, env=os.environ | environment, text=True).splitlines()
    *_, result = (line for line in lines if line.startswith('{"gb"'))  # Ray may print more as it ends
    found = dict(json.loads(result))
    seen.pop(found.pop("pid"), None)
    for server in ("gcs_server", "raylet"):
        found[server] = sum(cpu_s for name, cpu_s in seen.values() if name == server)
    return found | {"all": found["driver"] + sum(cpu_s for _, cpu_s in seen.values())}


def child() -> None:
    """Does what its arguments say, and prints what that took."""
    kind, count, output, model = sys.argv[1:]
    if kind == "keys":
        read_keys(int(count), output)
    else:
        if kind == "resumed":
            list_made_up_shards(VIDEO_CLIPS * max(0, int(count) - 1 - NEW_VIDEOS))
        run_command(kind, output, model)
    peak = next(
        line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith("VmHWM")
    )
    print(
        json.dumps(
            {"gb": int(peak.split()[1]) * 1024 / 1e9, "driver": time.process_time(), "pid": os.getpid()}
        )
    )


def main() -> None:
    """Prints the measurements of each size, and their straight line's value at the full size."""
    work, kind, sizes = Path(sys.argv[1]).absolute(), sys.argv[2], [*map(int, sys.argv[3:])]
    model = Path(__file__).parents[2] / "tests/released/fb2ae98/model"
    server = ThreadingHTTPServer(("127.0.0.1", 0), Bucket)
    Thread(target=server.serve_forever, daemon=True).start()
    endpoint, found = f"http://127.0.0.1:{server.server_port}", {}
    for count in sizes:
        output = work / f"{kind}-{count}"
        if kind == "resumed":
            Bucket.keys = Keys(1, ".mp4")
            measured(kind, 1, output, model, endpoint=endpoint)
            write_manifest(str(output), finished_clips(count))
        folder_size = {"flat": 0, "folders": count // 100}.get(kind, 10_000)
        Bucket.keys = Keys(count, ".jpg" if kind in OF_IMAGES else ".mp4", folder_size)
        for run in ("first run", "rerun"):
            own = found[count, run] = measured(kind, count, output, model, endpoint=endpoint)
            seconds = ", ".join(f"{name} {own[name]:.1f}" for name in PROCESSES)
            print(f"{count:,} {kind}, {run}: {own['gb']:.3f} GB; CPU s: {seconds}", flush=True)
    for run in ("first run", "rerun")[kind == "keys" :] if sizes[1:] else ():
        line = np.polyfit(sizes, [found[count, run]["gb"] for count in sizes], 1)
        print(f"extrapolated to {FULL_SIZE[kind]:,}, {run}: {np.polyval(line, FULL_SIZE[kind]):.2f} GB")
        first, last = found[sizes[0], run], found[sizes[-1], run]
        what, count = ("a clip", VIDEO_CLIPS) if kind in ("videos", "resumed") else ("an image", 1)
        count *= sizes[-1] - sizes[0]
        each = ", ".join(f"{name} {1e6 * (last[name] - first[name]) / count:.1f}" for name in PROCESSES)
        print(f"CPU µs for {what}, {run}: {each}")


if __name__ == "__main__":
    main()
