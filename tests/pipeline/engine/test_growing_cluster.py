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


ASKS = """
import json, pathlib, time
import ray
from ray.autoscaler.v2.sdk import get_cluster_resource_state
from ray.cluster_utils import Cluster
from gwm.common.placement import ClusterPlacement, SegmentPlacement, StagePlacement
from gwm.engine import feed, pool_resizing
from gwm.engine.executor import Executor
from gwm.engine.ray_start import using_ray
from gwm.engine.stage import Stage
from threading import Event, Thread

class SegmentImages(Stage):
    has_network = True

    def __init__(self):
        self.hurry = pathlib.Path("hurry").absolute()

    def work(self, unit):
        while unit >= 12 and not self.hurry.exists():
            time.sleep(0.1)
        yield unit

def demands():
    state = get_cluster_resource_state(ray._private.worker.global_worker.gcs_client)
    asked = [each for limit in state.cluster_resource_constraints for each in limit.resource_requests]
    single = [each.request for each in [*asked, *state.pending_resource_requests] for _ in range(each.count)]
    gangs = [gang.bundle_selectors[0].resource_requests for gang in state.pending_gang_resource_requests]
    return [*single, *(each for gang in gangs for each in gang)]

def gpus_asked():
    return sum(each.resources_bundle.get("GPU", 0) for each in demands())

def wait_until(is_so):
    while not is_so():
        time.sleep(0.2)

def inputs():
    yield from range(12)
    has_more.wait()
    yield from range(12, 24)
    has_no_more.wait()

memory = {"object_store_memory": 100 * 2**20}
head = {"num_cpus": 4, "num_gpus": 2, "include_dashboard": False, **memory}
cluster = Cluster(initialize_head=True, head_node_args=head)
ray.init(address=cluster.address, log_to_driver=False)
pool_resizing.LOOKS_WATCHED, feed.PAGE_S = 8, 0.0
has_more, has_no_more, done, seen = Event(), Event(), [], {}
with using_ray(ClusterPlacement()):
    executor = Executor(SegmentPlacement(segment_images=StagePlacement(num_gpus=1)), on_ray=True)
    job = Thread(target=lambda: done.extend(executor.run([SegmentImages()], inputs())), daemon=True)
    job.start()
    wait_until(lambda: len(done) == 12)
    wait_until(lambda: not demands())
    seen["idle"] = 0
    while ray.available_resources().get("GPU") != 1:  # until a worker is given back
        seen["idle"] = max(seen["idle"], len(demands()))
        time.sleep(0.2)
    has_more.set()
    wait_until(lambda: not ray.available_resources().get("GPU") and gpus_asked() == 2)
    seen["excluded"] = [[*each.label_selectors[0].label_constraints[0].label_values] for each in demands()]
    pathlib.Path("hurry").touch()
    wait_until(lambda: len(done) == 24 and not demands())
    has_no_more.set()
    job.join()
print(json.dumps(seen | {"node": ray.get_runtime_context().get_node_id()}))
ray.shutdown()
cluster.shutdown()
"""


@pytest.mark.slow
def test_ray_records_no_demand_for_a_job_that_waits_for_inputs_and_one_for_new_machines_while_tasks_queue(
    tmp_path: Path,
) -> None:
    done = subprocess.run(
        [sys.executable, "-c", ASKS], capture_output=True, text=True, check=False, timeout=600, cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout.splitlines()[-1])
    assert (seen["idle"], seen["excluded"]) == (0, [[seen["node"]]] * 2)
    assert "gwm: warning" not in done.stderr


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
    found = of_training(
        {"start": 30, "features": 240, "segmenter_steps": 20, "instance_steps": 10}, on_gpu=True
    )
    assert (found["bottleneck"], found["network_busy"]) == ("features", 0.1)
    assert "waited 90 % of the time" in found["advice"]
