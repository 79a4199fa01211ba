"""The Ray that a command starts lets in only those who have its token."""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import psutil
import pytest

from gwm.media.pictures import encode_jpeg
from tests.helpers.web_server import web_server

COMMAND = """
import sys, {first}
from gwm.cli.main import main
from gwm.engine import workload
workload.FEW_PHOTOGRAPHS = 0  # so a single image starts Ray
sys.exit(main(sys.argv[1:]))
"""
VISITOR = (
    "import sys, ray._raylet as core; print(len(core.GcsClient(address=sys.argv[1]).get_all_node_info()))"
)
"""Asks the Ray at an address for its nodes, as every driver does first."""


def visit(address: str, environment: dict[str, str]) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", VISITOR, address]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.parametrize("first_import", ["gwm", "ray"])
def test_the_ray_of_a_command_refuses_a_process_without_its_token(
    first_import: str, tiny_model: str, tmp_path: Path
) -> None:
    (tmp_path / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    with (
        web_server(encode_jpeg(np.zeros((40, 60, 3), np.uint8))) as server,
        tempfile.TemporaryDirectory(dir="/tmp") as ray_folder,  # short enough for Ray's sockets
    ):
        server.wanted_at_once = 2  # the job waits for its only image
        (tmp_path / "list.txt").write_text(f"{server.url}/a.jpg")
        plain = {name: value for name, value in os.environ.items() if not name.startswith("RAY_AUTH")}
        plain |= {"HOME": str(tmp_path), "RAY_TMPDIR": ray_folder}
        words = [
            "segment",
            "list.txt",
            "masks",
            f"model={tiny_model}",
            "refine.method=none",
            "report.num_samples=0",
        ]
        words += ["decode.trust_lists=true", "decode.url_timeout_s=600"]
        program = [sys.executable, "-c", COMMAND.format(first=first_import)]
        with psutil.Popen([*program, *words], env=plain, cwd=tmp_path) as job:
            try:
                while not server.asked:
                    assert job.poll() is None
                    time.sleep(0.2)
                (gcs,) = (each for each in job.children() if each.name() == "gcs_server")
                (port,) = {
                    each.laddr.port for each in gcs.net_connections() if each.status == psutil.CONN_LISTEN
                }
                token, address = gcs.environ()["RAY_AUTH_TOKEN"], f"127.0.0.1:{port}"
                assert not any(token in " ".join(each.cmdline()) for each in job.children())
                without = visit(address, plain)
                with_token = visit(address, plain | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": token})
            finally:
                server.are_enough.set()
            assert job.wait() == 0
        assert (without.stdout, with_token.stdout) == ("", "1\n")
        assert "AuthenticationError" in without.stderr
        assert len(token) >= 32
        files = [
            path for folder in (tmp_path, Path(ray_folder)) for path in folder.rglob("*") if path.is_file()
        ]
        assert not [path for path in files if token.encode() in path.read_bytes()]
