"""A week of a bucket that grows, on a cluster of three nodes; infra/guides/results.md tells it to people."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import cv2
import fsspec
import numpy as np
import pyarrow.dataset as pads
import pytest
import torch
from ray.cluster_utils import Cluster

from gwm.cli.main import main
from gwm.common.errors import DONE, PARTIAL
from gwm.engine import workers
from gwm.extras.demo.scenes import write_video
from gwm.formats.dataset import Dataset, unit_id
from gwm.formats.manifest import FOLDER, input_key, write_part
from gwm.inputs.animations import TRIED_ELSEWHERE
from gwm.io import storage
from gwm.io.s3 import PatientS3
from gwm.masks import job as masks_job
from gwm.masks.segment_images import SegmentImages
from tests.helpers.fault_proxy import Faults, fault_proxy
from tests.helpers.few_workers import WORDS

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("cluster")]

LOCKED = "locked.png"
NUM_FRAMES = 6
PATIENCE_S = 900.0
ALLOWED = re.compile(
    r"masks(/((dataset|summary|progress|validation|regions)\.json|ledger/.*|report\.html|to_correct\.txt)?)?"
    r"|masks/\.gwm_files/.*"
    r"|album/(dataset|segmenter)\.json"
)
"""What a job asks for where nothing is missing; the last two would say that the album is a dataset or a model."""


GWM = ("-m", "gwm")
ON_FRIDAY = ("-c", "from tests.pipeline.end_to_end.test_growing_bucket import on_friday; on_friday()")


class SegmentOnFaultyGpu(SegmentImages):
    """One node's GPU fails at every call."""

    @classmethod
    def name(cls) -> str:
        return SegmentImages.name()

    def load(self, device: str, num_threads: int) -> None:
        assert device == "cuda"
        super().load("cpu", num_threads)

    def work(self, unit: Any) -> Iterator[Any]:
        if "GPU_IS_FAULTY" in os.environ:
            raise torch.AcceleratorError("CUDA error: an illegal memory access was encountered")
        return super().work(unit)


class HurriedWorker(workers._NetworkWorker):
    """As the engine's own, but others need not wait long for it."""

    head_start_s = longest_wait_s = 1.0


def on_friday() -> None:
    """The command line, where the GPUs of the cluster are those of the test."""
    masks_job.SegmentImages = SegmentOnFaultyGpu  # type: ignore[misc]
    workers._NetworkWorker = HurriedWorker  # type: ignore[misc]
    sys.exit(main())


@dataclass(kw_only=True)
class World:
    """A bucket with photographs and videos, and a cluster that works on it."""

    url: str
    address: str
    model: str
    requests: list[tuple[str, str]] = field(default_factory=list)
    """Method and path of all that reached the server."""

    def start(
        self, output: str, *words: str, program: Sequence[str] = GWM, streams: int | None = None
    ) -> subprocess.Popen[str]:
        """Starts `gwm segment` on the whole bucket. Ask for pipes only to read them: a full one stalls the job."""
        places = [f"{self.url}/album", f"{self.url}/{output}", f"model={self.model}", "chunk_images=16"]
        place = [*WORDS["segment"], f"placement.address={self.address}"]
        command = [sys.executable, *program, "segment", *places, *place, *(words or ["device=cpu"])]
        return subprocess.Popen(command, text=True, stdout=streams, stderr=streams)

    def segment(self, output: str, *words: str, program: Sequence[str] = GWM) -> dict[str, Any]:
        """The summary of a run that ends, with the objects that cannot be done."""
        process = self.start(output, *words, program=program, streams=subprocess.PIPE)
        out, errors = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == PARTIAL, errors
        return json.loads(out.splitlines()[-1])  # type: ignore[no-any-return]

    def put(self, name: str, content: bytes) -> None:
        storage.write_bytes(f"{self.url}/album/{name}", content)

    def masks(self, output: str) -> dict[tuple[str, int | None], Any]:
        """What any reader of the shards finds: one row for each photograph and frame."""
        shards = list(Dataset(url=f"{self.url}/{output}").shards())
        table = pads.dataset(
            [shard.removeprefix("s3://") for shard in shards], filesystem=fsspec.filesystem("s3")
        )
        rows = {(row["source"], row["frame_index"]): row for row in table.to_table().to_pylist()}
        assert len(rows) == table.count_rows()
        return rows


def photograph(number: int, height_px: int = 30) -> bytes:
    noise = np.random.default_rng(number).integers(0, 255, (height_px, 40, 3), np.uint8)
    return cv2.imencode(".png", noise)[1].tobytes()


def fill(folder: Path) -> None:
    """300 photographs, ten of them a phone's and one that may not be read, and 20 videos, one of which is text."""
    (folder / "DCIM").mkdir(parents=True)
    for number in range(289):
        (folder / f"{number * 7919 % 1000:03d}-{number}.png").write_bytes(photograph(number))
    for number in range(10):
        (folder / "DCIM" / f"IMG_{1000 + number}.PNG").write_bytes(photograph(number, 30 + 2 * (number % 3)))
    (folder / LOCKED).write_bytes(photograph(1000))
    (folder / "text.mp4").write_text("not a video")
    for number in range(19):
        frames = np.random.default_rng(number).integers(0, 255, (NUM_FRAMES, 48, 64, 3)).astype(np.uint8)
        write_video(folder / f"v{number}.mp4", frames)


@pytest.fixture(scope="module")
def world(
    s3_server: str, make_bucket: Any, tiny_model: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[World]:
    """All requests pass a proxy, which notes them and refuses to give one photograph out."""
    album = tmp_path_factory.mktemp("inputs") / "album"
    fill(album)
    made = World(url=make_bucket().url, address="", model=tiny_model)
    fsspec.filesystem("s3").put(f"{album}/", f"{made.url}/album/", recursive=True)

    def note(method: str, target: str) -> tuple[int, str] | None:
        made.requests.append((method, unquote(target)))
        return (403, "AccessDenied") if target.endswith(LOCKED) else None

    node = {"num_cpus": 1, "object_store_memory": 100 * 2**20}
    with fault_proxy(s3_server, Faults(refuse=note)) as proxy, pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", proxy.endpoint)
        cluster = Cluster(
            initialize_head=True,
            connect=False,
            head_node_args=node | {"num_cpus": 2, "include_dashboard": False},
        )
        for variables in ({}, {"GPU_IS_FAULTY": "1"}):
            cluster.add_node(**node, num_gpus=1, env_vars=variables)
        made.address = cluster.address
        yield made
        cluster.shutdown()
    PatientS3.clear_instance_cache()  # or later tests would get a client of the proxy


@pytest.mark.timeout(3600)  # a dozen commands on a cluster
def test_a_week_of_a_bucket_that_grows(world: World) -> None:
    """One test, as each day begins where the last one ended."""
    # Monday: everything comes.
    first = world.segment("masks")
    masks = world.masks("masks")
    photographs = {source for source, frame in masks if frame is None}
    assert len(photographs) == 300
    assert len(masks) == 300 + 19 * NUM_FRAMES
    assert {source: row["error"] for (source, _), row in masks.items() if row["error"]}.keys() == {LOCKED}
    assert "access denied" in masks[LOCKED, None]["error"]
    (record,) = Dataset(url=f"{world.url}/masks").quarantined()
    assert record["source"] == "text.mp4"
    assert (first["units"]["quarantined"], first["errors"]) == (1, 1)

    # Tuesday: three photographs join, one is replaced and one deleted.
    for name in ("000-a.png", "500-b.png", "DCIM/IMG_1010.PNG"):
        world.put(name, photograph(2000))
    changed, deleted = sorted(photographs)[100:102]
    world.put(changed, photograph(2001, height_px=50))
    storage.delete(f"{world.url}/album/{deleted}")
    second = world.segment("masks")
    assert (second["images"], second["units"]["done"], second["gone"]) == (4, 1, 1)
    masks = world.masks("masks")
    assert len(masks) == 303 + 19 * NUM_FRAMES
    assert masks[changed, None]["height_px"] == 50

    # Wednesday: nothing.
    world.requests.clear()
    third = world.segment("masks")
    assert third["units"]["done"] == 0
    asked = {target.partition("?")[0] for _, target in world.requests if "list-type=2" not in target}
    paths = {target.partition(f"/{world.url.removeprefix('s3://')}/")[2] for target in asked}
    (failure,) = storage.list_files(f"{world.url}/masks/quarantine")  # the summary quotes its reason
    read = {path for path in paths if not ALLOWED.fullmatch(path)}
    first_names = sorted(source for source, frame in masks if frame is None)[:TRIED_ELSEWHERE]
    inputs = [LOCKED, *first_names]  # the one may have become readable, and the others may be animations
    assert read == {storage.relative(failure, world.url), *(f"album/{name}" for name in inputs)}

    # Thursday: two jobs share the work, and one of them is killed.
    one, other = (world.start("shared", f"part={part}/2", "device=cpu") for part in (1, 2))
    deadline = time.monotonic() + PATIENCE_S
    while not list(Dataset(url=f"{world.url}/shared").shards()):
        assert time.monotonic() < deadline
        time.sleep(0.1)
    one.kill()
    assert one.wait() == -signal.SIGKILL
    one = world.start("shared", "part=1/2", "device=cpu")
    assert {process.wait(PATIENCE_S) for process in (one, other)} <= {DONE, PARTIAL}
    masks.pop((deleted, None))
    assert world.masks("shared") == masks

    # Friday: one of two GPUs fails at every call.
    words = [f"placement.segment_images.{word}" for word in ("num_gpus=1", "num_actors=2")]
    friday = world.segment("friday", *words, program=ON_FRIDAY)
    assert (friday["units"]["quarantined"], friday["errors"]) == (1, 1)  # as on Monday
    assert world.masks("friday") == masks

    # Saturday: somebody deletes the manifest.
    storage.delete_folder(f"{world.url}/masks/{FOLDER}")
    rebuilt = world.segment("masks")
    # Only the locked photograph is tried again, because no checksum shows that it is unchanged.
    assert (rebuilt["images"], rebuilt["errors"], rebuilt["units"]["done"]) == (1, 1, 1)
    assert world.segment("masks", "prune=true", "device=cpu")["gone"] == 1
    assert world.masks("masks") == masks

    # Sunday: all is well, and the videos' motion teaches a model.
    place = ["device=cpu", f"placement.address={world.address}"]
    unet = ("architecture=unet", "num_masks=2", "height_px=32", "width_px=48", "hidden_channels=8")
    words = {
        "verify": [f"{world.url}/masks"],
        "prepare": [
            f"{world.url}/album",
            f"{world.url}/flow",
            *WORDS["prepare"],
            "estimate_flow.estimator=dis",
            *place,
        ],
        "train": [f"{world.url}/flow", f"{world.url}/model", "num_steps=2", "batch_size=2", *place[:1]]
        + [f"segmenter.{word}" for word in unet],
    }
    commands = [[sys.executable, *GWM, command, *given] for command, given in words.items()]
    assert [subprocess.run(command, check=False).returncode for command in commands] == [DONE, PARTIAL, DONE]


def test_a_rerun_over_a_thousand_finished_videos_needs_few_requests(
    s3_server: str, s3: Any, make_video: Any
) -> None:
    """One of them is real; of the others there are the names, and shards that the manifest knows."""
    video = make_video(num_frames=6).read_bytes()
    words = [f"{s3.url}/videos", f"{s3.url}/flow", "estimate_flow.estimator=dis", *WORDS["prepare"]]
    command = [sys.executable, *GWM, "prepare", *words]
    storage.write_bytes(f"{s3.url}/videos/0.mp4", video)
    subprocess.run(command, check=True, capture_output=True)
    dataset = Dataset(url=f"{s3.url}/flow")
    (entry,) = dataset.entries()
    shard = storage.read_bytes(dataset.shard_url(entry.unit))
    with ThreadPoolExecutor(32) as threads:
        names = [f"{number}.mp4" for number in range(1, 1000)]
        others = [replace(entry, unit=unit_id(name), keys=input_key(name, len(video))) for name in names]
        list(threads.map(lambda name: storage.write_bytes(f"{s3.url}/videos/{name}", video), names))
        list(threads.map(lambda other: storage.write_bytes(dataset.shard_url(other.unit), shard), others))
    write_part(dataset.url, others)
    with fault_proxy(s3_server, Faults()) as proxy:
        environment = os.environ | {"AWS_ENDPOINT_URL": proxy.endpoint}
        done = subprocess.run(command, check=True, capture_output=True, text=True, env=environment)
    assert json.loads(done.stdout.splitlines()[-1])["units"] == {"done": 0, "skipped": 1000, "quarantined": 0}
    # No request is made per video. About 20 check that no file of the user would be replaced, and the job's
    # mark takes about 15, and one more every ten seconds.
    assert proxy.requests <= 100, proxy.requests
