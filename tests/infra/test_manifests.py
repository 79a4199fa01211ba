"""The manifests against the schemas of what reads them, and every command in them by our own command line."""

import json
import os
import re
import shlex
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import ray
import yaml
from ray._private import ray_constants
from ray.scripts import scripts as ray_scripts

from gwm.common.load_config import load_config
from gwm.config import EvaluateConfig, PrepareConfig, SegmentConfig, TrainConfig
from gwm.engine.resources import _workers_of_a_gpu
from tests.helpers.guide_blocks import blocks
from tests.helpers.paths import PROJECT

KUBERAY = PROJECT / "infra" / "kuberay"
JOBS = sorted(KUBERAY.glob("job-*.yaml"))
CONFIGS = {
    "prepare": PrepareConfig,
    "train": TrainConfig,
    "segment": SegmentConfig,
    "evaluate": EvaluateConfig,
}


def read(path: Path) -> Any:
    return yaml.load(path.read_text(), Loader=yaml.CSafeLoader)  # the schemas are long


@cache
def schema(data: Path, plural: str) -> dict[str, Any]:
    """The v1 schema of a custom resource, as JSON Schema that refuses unknown fields."""
    definition = read(data / "kuberay" / f"ray.io_{plural}.yaml")
    versions = {version["name"]: version for version in definition["spec"]["versions"]}
    return strict(versions["v1"]["schema"]["openAPIV3Schema"])


def strict(node: Any) -> Any:
    """Kubernetes' dialect in JSON Schema's words: structural objects are closed, int-or-string and null as meant."""
    if isinstance(node, list):
        return [strict(inner) for inner in node]
    if not isinstance(node, dict):
        return node
    closed = {key: strict(value) for key, value in node.items() if not key.startswith("x-kubernetes-")}
    if node.get("x-kubernetes-int-or-string"):
        closed.pop("type", None)
    if isinstance(node.get("properties"), dict) and "additionalProperties" not in node:
        # metadata's own fields are the API server's; it is checked by the names that we use
        closed["additionalProperties"] = node.get("x-kubernetes-preserve-unknown-fields", False)
    if node.get("nullable"):
        closed = {"anyOf": [closed, {"type": "null"}]}
    return closed


@pytest.mark.parametrize("path", [KUBERAY / "cluster.yaml", *JOBS], ids=lambda path: path.name)
def test_kuberay_takes_the_manifest(path: Path, test_data: Path) -> None:
    plural, manifest = "rayclusters" if path.stem == "cluster" else "rayjobs", read(path)
    validator = jsonschema.Draft202012Validator(schema(test_data, plural))
    assert [f"{error.json_path}: {error.message}" for error in validator.iter_errors(manifest)] == []
    assert not validator.is_valid(manifest | {"spec": manifest["spec"] | {"imag": "x"}})


def test_each_command_has_its_job_on_the_same_cluster() -> None:
    cluster = read(KUBERAY / "cluster.yaml")["spec"]
    assert {path.stem.removeprefix("job-") for path in JOBS} == set(CONFIGS)
    for path in JOBS:
        job = read(path)
        assert job["spec"]["rayClusterSpec"] == cluster
        assert job["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "gwm"
        assert job["spec"]["ttlSecondsAfterFinished"] > 0
    assert cluster["headGroupSpec"]["rayStartParams"]["num-cpus"] == "0"
    assert cluster["rayVersion"] == ray.__version__


@pytest.mark.parametrize("path", JOBS, ids=lambda path: path.name)
def test_our_own_command_line_takes_each_entrypoint(path: Path) -> None:
    program, command, *words = shlex.split(read(path)["spec"]["entrypoint"])
    assert (program, command) == ("gwm", path.stem.removeprefix("job-"))
    load_config(CONFIGS[command], None, words)


def test_no_manifest_holds_a_secret() -> None:
    for path in (PROJECT / "infra").rglob("*.yaml"):
        for name, value in re.findall(r"(\w*(?:SECRET|TOKEN|KEY)\w*):[ \t]*(\S.*)", path.read_text()):
            assert value.startswith("${"), f"{name} in {path.name}"


def test_the_cluster_launcher_takes_its_file() -> None:
    launcher = read(PROJECT / "infra" / "ray" / "aws.yaml")
    ray_schema = json.loads((Path(ray.__file__).parent / "autoscaler" / "ray-schema.json").read_text())
    jsonschema.validate(launcher, ray_schema)
    assert all("ImageId" in node["node_config"] for node in launcher["available_node_types"].values())
    installed = (
        (PROJECT / "infra/docker/Dockerfile").read_text().partition("apt-get install")[2].splitlines()[0]
    )
    assert {"rsync", "openssh-client"} <= {*installed.split()}  # Ray calls both in the container
    for command in launcher["head_start_ray_commands"] + launcher["worker_start_ray_commands"]:
        check_ray_words(command)


def test_gpu_workers_see_their_gpus_and_the_driver() -> None:
    for node in read(PROJECT / "infra/ray/aws.yaml")["available_node_types"].values():
        options = node.get("docker", {}).get("worker_run_options", [])
        assert ("--env=NVIDIA_VISIBLE_DEVICES=all" in options) == ("GPU" in node["resources"])
    image = (PROJECT / "infra/docker/Dockerfile").read_text().partition("FROM runtime AS gpu")[2]
    variables = dict(re.findall(r"(\w+)=(\S+)", image))
    assert variables["NVIDIA_DRIVER_CAPABILITIES"] == "compute,utility,video"
    assert "/usr/local/nvidia/lib64" in variables["LD_LIBRARY_PATH"].split(":")
    assert "NVIDIA_VISIBLE_DEVICES" not in variables


def test_no_aws_worker_has_the_role_of_the_head() -> None:
    nodes = read(PROJECT / "infra/ray/aws.yaml")["available_node_types"]
    roles = {name: node["node_config"]["IamInstanceProfile"]["Name"] for name, node in nodes.items()}
    assert roles == {"head": "gwm", "cpu": "gwm-worker", "gpu": "gwm-worker"}


def test_the_guide_to_a_first_cluster_draws_secrets_that_only_their_owner_reads(tmp_path: Path) -> None:
    guide = blocks(PROJECT / "infra/guides/cluster.md")
    writing, reading = (block.text for block in guide if "gwm.env" in block.text)
    script = f"{writing}{reading}printenv RAY_AUTH_TOKEN AWS_SECRET_ACCESS_KEY\n" * 2
    drawn = subprocess.check_output(["bash", "-ec", script], env=os.environ | {"HOME": str(tmp_path)}).split()
    assert len({*drawn}) == 4
    assert min(map(len, drawn)) >= 32
    assert (tmp_path / "gwm.env").stat().st_mode & 0o777 == 0o600


def test_compose_starts_ray_and_its_ports_are_on_this_machine() -> None:
    services = read(PROJECT / "infra" / "docker" / "compose.yaml")["services"]
    check_ray_words(shlex.join(services["ray"]["command"]))
    assert all(port.startswith("127.0.0.1:") for service in services.values() for port in service["ports"])


def check_ray_words(command: str) -> None:
    """Parses a `ray start` or `ray stop` with Ray's own parser, without running it."""
    words = shlex.split(command.removeprefix("RAY_AUTH_MODE=token "))
    assert words[0] == "ray"
    ray_scripts.cli.commands[words[1]].make_context(words[1], words[2:])


def test_a_gpu_worker_has_a_disk_for_a_full_feature_cache() -> None:
    groups = {
        group["groupName"]: group for group in read(KUBERAY / "cluster.yaml")["spec"]["workerGroupSpecs"]
    }
    (container,) = groups["gpu"]["template"]["spec"]["containers"]
    assert container["volumeMounts"] == [{"name": "feature-cache", "mountPath": "/home/ray/.cache"}]
    machine = read(PROJECT / "infra/ray/aws.yaml")["available_node_types"]["gpu"]["node_config"]
    sizes_gib = (
        int(container["resources"]["requests"]["ephemeral-storage"].removesuffix("Gi")),
        machine["BlockDeviceMappings"][0]["Ebs"]["VolumeSize"],
    )
    assert min(sizes_gib) * 2**30 >= 2 * TrainConfig(flow="", output="").cache.max_bytes


def test_a_gpu_pod_has_the_cores_for_all_workers_of_its_gpu() -> None:
    (group,) = (
        each
        for each in read(KUBERAY / "cluster.yaml")["spec"]["workerGroupSpecs"]
        if each["groupName"] == "gpu"
    )
    resources = group["template"]["spec"]["containers"][0]["resources"]
    assert group["rayStartParams"]["num-cpus"] == resources["requests"]["cpu"]
    assert "cpu" not in resources["limits"]
    machines = [{"CPU": float(resources["requests"]["cpu"]), "GPU": 1.0}]
    assert (_workers_of_a_gpu(4, 1, machines), _workers_of_a_gpu(2, 2, machines)) == (4, 2)


def test_ray_drains_a_spot_worker_for_nearly_its_whole_notice() -> None:
    name = "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"
    assert hasattr(ray_constants, name)
    for group in read(KUBERAY / "cluster.yaml")["spec"]["workerGroupSpecs"]:
        pod = group["template"]["spec"]
        variables = {each["name"]: each["value"] for each in pod["containers"][0]["env"]}
        assert 0 < pod["terminationGracePeriodSeconds"] - float(variables[name]) <= 10


@pytest.mark.parametrize("command", ["prepare", "segment"])
def test_a_few_broken_inputs_do_not_fail_a_job(command: str) -> None:
    words = shlex.split(read(KUBERAY / f"job-{command}.yaml")["spec"]["entrypoint"])[2:]
    assert 0 < load_config(CONFIGS[command], None, words).max_failed_share <= 0.01
