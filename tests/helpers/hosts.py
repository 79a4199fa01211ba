"""Hosts on this machine, each with its own network, name, processes and home. Their network leads nowhere else."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

UNSHARE = ("unshare", "--net", "--uts", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
INIT = "while true; do sleep 3600 & wait; done"
"""A host's first process, which reaps the others."""
NETWORK = "10.0.0"


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """One host. All have their home at the same path, and none sees another's there."""

    pid: int
    files: Path
    """Its home, as the test sees it."""
    environment: dict[str, str]

    def start(self, script: str, log: str) -> subprocess.Popen[bytes]:
        """Starts a shell script in the host's home. Its output is added to a file, which daemons may keep open."""
        command = ["nsenter", f"--target={self.pid}", "--net", "--uts", "--mount", "--pid", "bash", "-ec"]
        with (self.files / log).open("ab") as output:
            return subprocess.Popen(
                [*command, f"cd\n{script}"],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    def run(self, script: str, log: str = "commands.log") -> str:
        """Runs a shell script, which must succeed; returns its output."""
        (self.files / log).touch()
        before = (self.files / log).stat().st_size
        code = self.start(script, log).wait()
        output = (self.files / log).read_bytes()[before:].decode(errors="replace")
        assert code == 0, output[-4000:]
        return output

    def is_running(self, title: str) -> bool:
        """Whether one of the host's processes has this in its command line."""
        for process in psutil.Process(self.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if title in " ".join(process.cmdline()):
                    return True
        return False

    def crash(self) -> None:
        """Kills all of the host's programs at once, as a loss of power would."""
        self.run("kill -KILL -1")


def can_make_hosts() -> bool:
    """Whether this user may make namespaces and virtual networks."""
    if not all(map(shutil.which, ("unshare", "nsenter", "ip"))):
        return False
    probe = "ip link add name switch type bridge && ip link add near type veth peer name far"
    return subprocess.run([*UNSHARE, "sh", "-c", probe], capture_output=True, check=False).returncode == 0


@contextmanager
def hosts(folder: Path, count: int) -> Iterator[list[Host]]:
    """Yields hosts with the addresses 10.0.0.1, 10.0.0.2 and so on, and then ends all their processes."""
    names = "".join(f"{NETWORK}.{number} host{number}\n" for number in range(1, count + 1))
    (folder / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
    with ExitStack() as stack:
        home = stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp"))  # short enough for Ray's sockets
        made = [stack.enter_context(_host(folder, number, home)) for number in range(1, count + 1)]
        _connect(made)
        yield made


@contextmanager
def _host(folder: Path, number: int, home: str) -> Iterator[Host]:
    files = folder / f"host{number}"
    (files / "tmp").mkdir(parents=True)
    (files / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    holder = subprocess.Popen([*UNSHARE, "bash", "-c", INIT])
    try:
        while not (children := psutil.Process(holder.pid).children()) or not children[0].children():
            time.sleep(0.05)
        host = Host(pid=children[0].pid, files=files, environment=_environment(home))
        host.run(
            f"hostname host{number}; mount --bind '{folder}/hosts' /etc/hosts; mount -t tmpfs shm /dev/shm; "
            f"mount --bind '{files}' {home}; ip link set lo up"
        )
        yield host
    finally:
        holder.kill()
        holder.wait()


def _environment(home: str) -> dict[str, str]:
    """Returns the variables of a fresh machine that has gwm and SeaweedFS installed, but no weights."""
    programs = (Path(sys.executable).parent, Path(sys.prefix, "seaweedfs/bin"), os.environ["PATH"])
    return {
        "PATH": os.pathsep.join(map(str, programs)),
        "HOME": home,
        "TMPDIR": f"{home}/tmp",
        "HF_HUB_OFFLINE": "1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false",
        "ORT_DISABLE_TELEMETRY": "1",
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_worker_niceness": "0",
    }


def _connect(all_hosts: list[Host]) -> None:
    """Plugs the other hosts into a switch that the first one has."""
    first, *others = all_hosts
    first.run(
        f"ip link add name switch type bridge; ip address add {NETWORK}.1/24 dev switch; ip link set switch up"
    )
    for number, host in enumerate(others, start=2):
        cable = f"ip link add port{number} type veth peer name eth0 netns {host.pid}"
        subprocess.run(["nsenter", f"--target={first.pid}", "--net", *cable.split()], check=True)
        first.run(f"ip link set port{number} master switch up")
        host.run(f"ip address add {NETWORK}.{number}/24 dev eth0; ip link set eth0 up")
