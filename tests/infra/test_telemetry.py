"""The telemetry of libraries is off when they are imported. They are never really imported here, so nothing is sent."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.helpers.paths import PROJECT

VARIABLES = {"onnxruntime": "ORT_DISABLE_TELEMETRY", "huggingface_hub": "HF_HUB_DISABLE_TELEMETRY"}
"""The variable that turns off each library's telemetry."""


def value_at_import(library: str, program: str, folder: Path, **given: str) -> str:
    """Runs a program until it imports a stand-in for the library, and returns what the library's variable is then."""
    for name, variable in VARIABLES.items():
        stand_in = f"import os; print('{name}', os.environ.get('{variable}'), flush=True); os._exit(0)"
        (folder / f"{name}.py").write_text(stand_in)
    environment = {name: value for name, value in os.environ.items() if name not in VARIABLES.values()}
    environment |= {"PYTHONPATH": str(folder), **given}
    printed = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    imported, value = printed.split()
    assert imported == library
    return value


@pytest.mark.parametrize("library", VARIABLES)
@pytest.mark.parametrize("package", ["gwm", "gwm_model"])
def test_either_package_turns_it_off(package: str, library: str, tmp_path: Path) -> None:
    assert value_at_import(library, f"import {package}, {library}", tmp_path) == "1"


@pytest.mark.parametrize("library", VARIABLES)
def test_the_users_own_value_stands(library: str, tmp_path: Path) -> None:
    assert value_at_import(library, f"import gwm, {library}", tmp_path, **{VARIABLES[library]: "0"}) == "0"


def test_a_worker_that_imports_only_the_light_network_has_it_off(tmp_path: Path) -> None:
    program = "import gwm.extras.distill.detector.onnx_network"
    assert value_at_import("onnxruntime", program, tmp_path) == "1"


def test_the_images_have_it_off_for_every_program() -> None:
    base = (PROJECT / "infra/docker/Dockerfile").read_text().split("\nFROM ")[1]
    for variable in VARIABLES.values():
        assert f"{variable}=1" in base
