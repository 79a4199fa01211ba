"""What all tests share: which process runs what, the test data, a Ray, and real S3 and MLflow servers on loopback.

Ray's workers inherit the environment of the moment Ray starts. So the S3 endpoint and credentials are set
before it, whether a test of the session needs the S3 server or not.
"""

import atexit
import gc
import os
import random
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

from tests.helpers.groups import FIRST, SLOW_GROUPS, holds_variants, slow_groups_of
from tests.helpers.paths import PROJECT
from tests.helpers.servers import (
    Bucket,
    answers,
    check_loopback,
    free_port,
    missing_download,
    running_server,
)

RAY_ON_LOOPBACK = """
import types, ray.scripts.scripts as cli
cli.ray_constants = types.SimpleNamespace(**vars(cli.ray_constants) | {"ENABLE_RAY_CLUSTER": True})
cli.main()
"""
"""The command `ray`, without the check that refuses a second node where Ray stays on loopback."""
YOUNG_OBJECTS = 50_000
"""With Python's 700, importing torch and Ray spends much of its time in the garbage collector."""
BYTES_OF_A_PROCESS = 4 * 2**30
"""The memory of a process of tests, with the servers and workers that it may start."""
SHARED_FIXTURES = ("ray_local", "mlflow_server", "photo_model")
"""Fixtures that take long to make. A test joins the group of the first one that it uses, which runs in one process."""
LAUNCHED_BY = "ray_bootstrap_config.yaml"
CPU_FEATURES = {"float32": (), "bfloat16": ("amx_bf16",), "int8": ("avx512_vnni",)}
"""The features of a CPU on which `precision=auto` chooses each precision."""

os.environ.setdefault("AWS_EC2_METADATA_DISABLED", "true")  # botocore would ask there for missing credentials
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # some tests import ONNX Runtime before gwm
os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")
os.environ.setdefault("RAY_AUTH_MODE", "token")
os.environ.setdefault("RAY_AUTH_TOKEN", secrets.token_hex(32))  # or Ray would write one into the home folder
os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # on Linux too, Ray then stays on loopback
os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
os.environ.setdefault("RAY_USAGE_STATS_REPORT_URL", "none")  # or `ray start` reports there that they are off
os.environ.setdefault("RAY_worker_niceness", "0")  # 15 by default: the other process would take their cores
os.environ.setdefault("LOKY_MAX_CPU_COUNT", "1")  # torch's threads would wait for cores that other tests use
os.environ.setdefault("MLFLOW_TRACKING_URI", "none")  # a store of its own takes ten seconds of each command
os.environ.pop("MLFLOW_EXPERIMENT_NAME", None)
os.environ.pop("MLFLOW_EXPERIMENT_ID", None)
os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
os.environ.setdefault("MLFLOW_SERVER_ENABLE_JOB_EXECUTION", "false")  # three processes that no test needs
os.environ.pop("GWM_RAFT_WEIGHTS", None)  # tests name their own


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--auto-precision",
        choices=CPU_FEATURES,
        help="what precision=auto chooses in the tests' own processes, whatever this CPU is",
    )
    parser.addoption(
        "--shift-seeds", type=int, help="what is added to the seeds of trainings in those processes"
    )


def pretend_cpu(precision: str) -> None:
    """Makes torch report the CPU features for which `auto` chooses this precision."""
    import torch

    deciding = {feature for features in CPU_FEATURES.values() for feature in features} | {
        "avx_vnni",
        "sse4a",
        "avx512_bf16",
    }
    features = {**torch.cpu.get_capabilities(), **dict.fromkeys(deciding, False)}
    features |= dict.fromkeys(CPU_FEATURES[precision], True)
    torch.cpu.get_capabilities = lambda: features


def pytest_configure(config: pytest.Config) -> None:
    """A terminated test run ends its servers, as an interrupted one does; its Rays ask nobody where they run."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # In a shell's background, the tests and their child processes would ignore the interrupts that they send.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for group in SLOW_GROUPS:
        config.addinivalue_line("markers", f"{group}: the slow tests that `infra/scripts/test {group}` runs")
    gc.set_threshold(YOUNG_OBJECTS)
    if precision := config.getoption("--auto-precision"):
        pretend_cpu(precision)
    if shift := config.getoption("--shift-seeds"):
        from tests.helpers.seeds import shift_seeds

        shift_seeds(shift)
    # Without this file of Ray's cluster launcher, every dashboard asks the metadata addresses of clouds.
    if not (Path.home() / LAUNCHED_BY).exists():
        home = tempfile.TemporaryDirectory(prefix="gwm-home-")
        config.add_cleanup(home.cleanup)
        for entry in Path.home().glob("*"):
            Path(home.name, entry.name).symlink_to(entry)
        Path(home.name, LAUNCHED_BY).write_text("provider: {type: local}\n")
        os.environ["HOME"] = home.name  # processes of pytest-xdist inherit it


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """One process for each core, as far as the memory allows. Two cores get three, since tests often wait."""
    num_cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return max(2, min(max(num_cores, 3), psutil.virtual_memory().total // BYTES_OF_A_PROCESS))


@pytest.hookimpl(tryfirst=True)  # before `-m` and pytest-xdist read the markers
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Gives each slow test and variant its group, and keeps tests that share a server or a file in one process.

    Tests of the session's Ray, MLflow or learned model begin first, and then the long files: so all processes end at
    about the same time. Tests on a cluster are slow.
    """
    order = {}
    for item in items:
        file = item.path.relative_to(PROJECT / "tests").as_posix()
        fixtures = set(getattr(item, "fixturenames", ()))
        shared = next((name for name in SHARED_FIXTURES if name in fixtures), None)
        if "ray_cluster" in fixtures:
            item.add_marker("slow")
            item.add_marker(pytest.mark.xdist_group("cluster"))
        elif not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(shared or file))
        if holds_variants(file) and not item.get_closest_marker("smoke"):
            item.add_marker("variant")
        is_in_a_group = item.get_closest_marker("slow") or item.get_closest_marker("variant")
        if is_in_a_group and not item.get_closest_marker("by_hand"):
            groups = {*slow_groups_of(file), *filter(item.get_closest_marker, SLOW_GROUPS)}
            if len(groups) != 1:
                raise pytest.UsageError(
                    f"{item.nodeid} must be in exactly one group of tests/helpers/groups.py."
                )
            item.add_marker(*groups)
        order[item] = shared is None, "ray_local" not in fixtures, not file.startswith(FIRST)
    items.sort(key=order.__getitem__)


def pytest_collection_finish() -> None:
    """What has been imported stays, so no garbage collection needs to search it again."""
    gc.freeze()
    # Extensions of torch would report frozen objects as leaked. If these thawed earlier, pytest's last collection
    # could outlast the five seconds after which xdist interrupts a worker.
    atexit.register(gc.unfreeze)


@pytest.hookimpl(trylast=True)  # after the test's own fixtures, which may hide Ray
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Ends the session's Ray when its tests are over: idle, it takes CPU time, and small commands would use it."""
    is_needed = "ray_local" in getattr(nextitem, "fixturenames", ())
    if "ray_local" in getattr(item, "fixturenames", ()) and not is_needed:
        _end_ray()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Starts the session's Ray again, if a later test needs it after all."""
    if "ray_local" in getattr(item, "fixturenames", ()) and _ray_state == "ended":
        _start_ray()


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup() -> None:
    """The process that decodes serves all tests: with another environment it would be started anew, as for a user.

    pytest names the test in a variable, which it sets before it makes fixtures and before it calls the test.
    """
    os.environ.pop("PYTEST_CURRENT_TEST", None)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call() -> None:
    """So too in the test itself."""
    os.environ.pop("PYTEST_CURRENT_TEST", None)


@pytest.fixture(autouse=True)
def _seeded() -> None:
    random.seed(0)
    np.random.seed(0)  # noqa: NPY002  libraries still draw from the global generator
    if "torch" in sys.modules:
        sys.modules["torch"].manual_seed(0)


@pytest.fixture(autouse=True)
def _with_denormals() -> None:
    """Undoes the flushing of denormals by an earlier test's training, with which Hypothesis draws no floats."""
    if "torch" in sys.modules:
        sys.modules["torch"].set_flush_denormal(False)


@pytest.fixture(scope="session")
def test_data() -> Path:
    """The folder of real material; tests that need it are skipped where it is missing."""
    folder = Path(os.environ.get("GWM_TEST_DATA", PROJECT / "../shared/data"))
    if not folder.is_dir():
        pytest.skip(f"test data not found in {folder}; set GWM_TEST_DATA")
    return folder.resolve()


@pytest.fixture(scope="session")
def dinov2_weights() -> str:
    """The path of the published DINOv2."""
    from gwm_model.config import BackboneConfig
    from gwm_model.networks.hub import published_dinov2

    try:
        return published_dinov2(BackboneConfig().name)
    except OSError as error:
        missing_download(f"the published DINOv2 cannot be downloaded: {error}")


@pytest.fixture(scope="session")
def photo_model(dinov2_weights: str, test_data: Path, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The folder of a default model that `gwm adapt` has learned from eight real photographs."""
    from gwm.cli.main import main

    folder = str(tmp_path_factory.mktemp("photo") / "model")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "ray", None)
        assert (
            main(
                [
                    "adapt",
                    str(test_data / "ECSSD/images"),
                    folder,
                    "max_photographs=8",
                    "report.num_samples=0",
                ]
            )
            == 0
        )
    return folder


@pytest.fixture(scope="session")
def s3_environment() -> Iterator[str]:
    """The endpoint that the S3 server of this session will have, set in the environment with credentials."""
    values = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{free_port()}",
        "AWS_ACCESS_KEY_ID": "gwm-tests",
        "AWS_SECRET_ACCESS_KEY": "gwm-tests-secret",
        "AWS_REGION": "us-east-1",
    }
    with pytest.MonkeyPatch.context() as patch:
        for name in ("AWS_SESSION_TOKEN", "AWS_PROFILE", "AWS_ENDPOINT_URL_S3"):
            patch.delenv(name, raising=False)
        for name, value in values.items():
            patch.setenv(name, value)
        yield values["AWS_ENDPOINT_URL"]


@pytest.fixture(scope="session")
def ray_local(s3_environment: str) -> Iterator[None]:
    """A Ray with two CPUs, which consecutive tests share; the commands find it running and use it."""
    _start_ray()
    yield
    _end_ray()


_ray_state = "unused"


def _start_ray() -> None:
    global _ray_state
    import ray

    from gwm.common import local_ray
    from gwm.engine import ray_start
    from gwm.engine.agent_ports import without_waiting_for_agents
    from gwm.engine.failures import LOCAL_ENVIRONMENT

    for name, value in LOCAL_ENVIRONMENT.items():
        os.environ.setdefault(name, value)
    memory = {"object_store_memory": 300 * 2**20}
    with without_waiting_for_agents():
        ray.init(address="local", num_cpus=2, log_to_driver=False, **ray_start.NO_DASHBOARD, **memory)
    local_ray.is_own = True  # as a command's own
    # Nobody reads the logs, and it looks through all of them ten times a second.
    ray._private.worker._global_node.kill_log_monitor()
    check_loopback(os.getpid())
    _ray_state = "running"


def _end_ray() -> None:
    global _ray_state
    if _ray_state == "running":
        import ray

        from gwm.common import local_ray

        ray.shutdown()
        local_ray.is_own = False
        _ray_state = "ended"


@dataclass(frozen=True, slots=True, kw_only=True)
class RayCluster:
    """A Ray of two nodes on this machine, whose processes must know its token."""

    address: str
    """Of the dashboard, where jobs are submitted."""
    gcs: str
    """The address at which a driver joins."""
    environment: dict[str, str]
    """Of a process that may use it."""
    metrics: tuple[str, ...]
    """Where each node's agent exports metrics."""
    replace_node: Callable[[], None]
    """Kills all processes of the node with the CPUs, as the loss of its machine would, and starts another."""


@pytest.fixture(scope="module")
def ray_cluster(s3_environment: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RayCluster]:
    """A head without CPUs and a node with two, as on a real cluster; both inherit the S3 credentials."""
    folder = tmp_path_factory.mktemp("cluster")
    python = Path(sys.executable).parent
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith("RAY_")},
        "PATH": f"{python}{os.pathsep}{os.environ.get('PATH', '')}",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
        "RAY_USAGE_STATS_REPORT_URL": "none",
    }
    gcs, dashboard, client, *metrics = [free_port() for _ in range(5)]
    common = [
        *(sys.executable, "-c", RAY_ON_LOOPBACK, "start", "--block"),
        *("--disable-usage-stats", "--object-store-memory=100000000"),
        *("--min-worker-port=0", "--max-worker-port=0", "--dashboard-agent-listen-port=0"),
        "--include-log-monitor=false",  # it brings workers' output to drivers, and gwm's drivers want none
    ]
    head = [
        *("--head", f"--port={gcs}", f"--ray-client-server-port={client}", "--num-cpus=0"),
        *("--dashboard-host=127.0.0.1", f"--dashboard-port={dashboard}"),
    ]
    node = [f"--address=127.0.0.1:{gcs}", "--num-cpus=2"]
    with ExitStack() as nodes:
        # Jobs run on the Ray that was last started in this folder, whatever RAY_ADDRESS says. In the usual folder,
        # that can be another test's. pytest's folders are too long for Ray's sockets.
        own_folder = nodes.enter_context(tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True))
        started_with = environment | {"RAY_TMPDIR": own_folder}

        def start(words: list[str], port: int) -> psutil.Process:
            log = folder / f"node-{port}.log"
            command = [*common, *words, f"--metrics-export-port={port}"]
            return psutil.Process(
                nodes.enter_context(running_server(command, log, partial(_says_started, log), started_with))
            )

        def replace_node() -> None:
            for process in (started[-1], *started[-1].children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            started.append(start(node, free_port()))

        started = [*map(start, (head, node), metrics)]
        exported = tuple(f"http://127.0.0.1:{port}/metrics" for port in metrics)
        yield RayCluster(
            address=f"http://127.0.0.1:{dashboard}",
            gcs=f"127.0.0.1:{gcs}",
            environment=environment,
            metrics=exported,
            replace_node=replace_node,
        )


@pytest.fixture(scope="session")
def s3_server(s3_environment: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A real SeaweedFS on loopback that speaks S3: its endpoint."""
    folders = (Path(sys.prefix, "seaweedfs/bin"), os.environ.get("PATH", ""), Path(sys.executable).parent)
    weed = shutil.which("weed", path=os.pathsep.join(map(str, folders)))
    if weed is None:
        missing_download("SeaweedFS is not installed: infra/scripts/test installs it")
    folder = tmp_path_factory.mktemp("seaweedfs")
    usage = subprocess.run([weed, "server", "-h"], capture_output=True, text=True, check=False)
    newer = ("s3.port.iceberg=0", "s3.port.lance=0", "s3.autoCreateBucket=false")
    command = [
        # `weed mini` of some versions opens its admin ports on all interfaces.
        *(weed, "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"),
        *("-s3", f"-s3.port={s3_environment.rpartition(':')[2]}"),
        *(f"-{flag}" for flag in newer if flag.partition("=")[0] in usage.stdout + usage.stderr),
        *("-master.volumeSizeLimitMB=64", "-volume.max=4000", "-volume.preStopSeconds=0"),
        *(f"-{server}.port={free_port()}" for server in ("master", "filer", "volume")),
        # With its default gRPC port, the master of 4.18 makes its clients reconnect, and may then spin on a whole core.
        f"-master.port.grpc={free_port()}",
    ]
    # It has no children, and its data is thrown away: so nobody waits for it to end in good order.
    with running_server(
        command, folder / "weed.log", lambda: _takes_objects(s3_environment), seconds_to_end=0
    ):
        yield s3_environment


@pytest.fixture(scope="session", autouse=True)
def _early_s3_server(request: pytest.FixtureRequest) -> None:
    """Starts the S3 server first if any test needs it: for 15 seconds it makes writes wait, and other tests can run."""
    if any("s3_server" in getattr(item, "fixturenames", ()) for item in request.session.items):
        with suppress(pytest.skip.Exception, pytest.fail.Exception):  # its own tests get these again
            request.getfixturevalue("s3_server")


@pytest.fixture(scope="session")
def make_bucket(s3_server: str) -> Callable[[], Bucket]:
    """Makes fresh buckets; the environment already holds the server's endpoint and credentials."""

    def make() -> Bucket:
        name = f"test-{uuid.uuid4().hex[:12]}"
        _s3_client(s3_server).create_bucket(Bucket=name)
        return Bucket(name)

    return make


@pytest.fixture
def s3(make_bucket: Callable[[], Bucket]) -> Bucket:
    """A fresh bucket for one test."""
    return make_bucket()


@pytest.fixture(scope="session")
def mlflow_store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder in which the MLflow server keeps everything."""
    return tmp_path_factory.mktemp("mlflow")


@pytest.fixture(scope="session")
def mlflow_server(mlflow_store: Path) -> Iterator[str]:
    """A real MLflow server on loopback: its address."""
    address = f"http://127.0.0.1:{free_port()}"
    command = [
        *(
            sys.executable,
            "-m",
            "mlflow",
            "server",
            "--host=127.0.0.1",
            f"--port={address.rpartition(':')[2]}",
        ),
        *(f"--backend-store-uri=sqlite:///{mlflow_store}/mlflow.db", "--workers=1"),
        f"--artifacts-destination={mlflow_store}/artifacts",
    ]
    environment = {name: value for name, value in os.environ.items() if name != "MLFLOW_TRACKING_URI"}
    with running_server(
        command, mlflow_store / "mlflow.log", lambda: answers(f"{address}/health"), environment
    ):
        yield address


def _s3_client(endpoint: str) -> Any:
    import botocore.session

    region = os.environ["AWS_REGION"]
    return botocore.session.get_session().create_client("s3", endpoint_url=endpoint, region_name=region)


def _takes_objects(endpoint: str) -> bool:
    """Whether the S3 server keeps an object: its port opens before its parts have found each other."""
    from botocore.exceptions import BotoCoreError, ClientError

    host, _, port = endpoint.removeprefix("http://").partition(":")
    with socket.socket() as probe:
        if probe.connect_ex((host, int(port))) != 0:
            return False
    client, name = _s3_client(endpoint), f"ready-{uuid.uuid4().hex[:12]}"
    try:
        client.create_bucket(Bucket=name)
        client.put_object(Bucket=name, Key="ready", Body=b"ready")
    except (BotoCoreError, ClientError):
        return False
    return True


def _says_started(log: Path) -> bool:
    """Whether a `ray start` has said that it is up."""
    return "Ray runtime started" in log.read_text(errors="replace")


@pytest.fixture
def without_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands do everything in this process, as where Ray is not installed: its workers take seconds to start."""
    monkeypatch.setitem(sys.modules, "ray", None)  # as Python has a module that is not there
