"""Jobs on a cluster that starts without workers: they say what they wait for, and take up the machines that join."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from gwm.engine.bottleneck import Clocks, of_stages, of_training
from gwm.engine.waiting import Need

GROWS = """
import json, sys, time
from concurrent.futures import ThreadPoolExecutor
import ray
from ray.cluster_utils import Cluster
from gwm.common.errors import GwmError
from gwm.common.placement import ClusterPlacement, SegmentPlacement
from gwm.config import SegmentConfig
from gwm.engine.executor import Executor
from gwm.engine.ray_start import using_ray
from gwm.engine.resources import with_devices
from gwm.engine.waiting import Need, saying_what_is_missing
from gwm.engine.stage import Stage

class SegmentImages(Stage):
    has_network = True

    def load(self, device, num_threads):
        self.device = device

    def work(self, unit):
        time.sleep(0.1)
        yield self.device, ray.get_runtime_context().get_node_id()

memory = {"object_store_memory": 100 * 2**20}
cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 0, "include_dashboard": False, **memory})
ray.init(address=cluster.address, log_to_driver=False)
try:
    placement = SegmentPlacement(no_progress_timeout_s=1)
    with_devices(SegmentConfig(images="i", output="o", device="cuda", placement=placement))
except GwmError as error:
    print(error, file=sys.stderr)
with saying_what_is_missing(lambda: [Need("training", 3, 1, 1)]):
    time.sleep(2)

def add_node():
    cluster.add_node(num_cpus=2, num_gpus=1, **memory)

with ThreadPoolExecutor() as threads:  # only the main thread can add a node
    waiting = threads.submit(with_devices, SegmentConfig(images="i", output="o"))
    time.sleep(2)
    add_node()
    config, seen = waiting.result(), set()

with using_ray(ClusterPlacement()):
    results = Executor(config.placement, on_ray=True).run([SegmentImages()], iter(range(2000)))
    seen.add(next(results))
    add_node()
    for result in results:
        seen.add(result)
        if len(seen) == 2:
            break
    results.close()
ray.shutdown()
cluster.shutdown()
print(json.dumps([*seen]))
"""


@pytest.mark.slow
def test_a_job_that_starts_without_workers_uses_both_gpu_nodes_that_join(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", GROWS], capture_output=True, text=True, check=False, timeout=400, cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    devices, nodes = zip(*json.loads(done.stdout.splitlines()[-1]), strict=True)
    assert (devices, len({*nodes})) == (("cuda", "cuda"), 2)
    assert "did not get a machine with a GPU within 1 s" in done.stderr
    assert (
        "training needs 3 workers with 1 CPU and 1 GPU each, and the Ray cluster has room for 0"
        in done.stderr
    )
    assert "waiting for a machine with a GPU or else a CPU" in done.stderr


def test_a_worker_needs_its_cpus_and_gpus_on_one_machine() -> None:
    assert Need("training", 2, 4, 1).room_on([{"CPU": 64}, {"CPU": 2, "GPU": 8}, {"CPU": 9, "GPU": 4}]) == 2


@pytest.mark.parametrize(
    ("seconds", "clocks", "bottleneck", "advice"),
    [
        ({"waiting": 20}, {}, "segment_images", None),
        ({"waiting": 300}, {}, "load_chunk", "placement.load_chunk.num_cpus"),
        (
            {"waiting": 300, "write_mask_shard": 900},
            {},
            "write_mask_shard",
            "placement.write_mask_shard.num_cpus",
        ),
        ({"waiting": 300}, {"cpu_s": 95}, "driver", "raise chunk_images"),
        ({"waiting": 300}, {"cpu_s": 95, "listing_s": 99}, "listing", "into tars"),
    ],
)
def test_the_bottleneck_is_named_with_the_option_to_change(
    seconds: dict[str, float], clocks: dict[str, float], bottleneck: str, advice: str | None
) -> None:
    given = (
        {"load_chunk": 400.0, "segment_images": 100.0} | seconds,
        "segment_images",
        Clocks(wall_s=100, **clocks),
    )
    found = of_stages(*given, on_gpu=True)
    assert (found["bottleneck"], found["busy_workers"]["load_chunk"]) == (bottleneck, 4)
    assert advice in found["advice"] if advice else "advice" not in found
    assert "advice" not in of_stages(*given, on_gpu=False)


def test_a_training_that_waits_for_data_says_so() -> None:
    found = of_training([{"step": 1000, "step_s": 0.03, "data_wait_s": 0.27}], on_gpu=True)
    assert (found["bottleneck"], found["network_busy"]) == ("data", 0.1)
    assert "waited 90 % of the time" in found["advice"]
