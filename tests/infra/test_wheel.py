"""What an installation gives: built from a source distribution, installed and used far from the checkout."""

import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import venv
from email import message_from_string
from pathlib import Path
from zipfile import ZipFile

import pytest

from gwm.cli.schema import schema_json
from tests.helpers.paths import PROJECT

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("wheel")]

NAME = "guess_what_moves"
VERSION = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]["version"]
BUILD = "import sys; from setuptools import build_meta; getattr(build_meta, sys.argv[1])(sys.argv[2])"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A wheel, made from a source distribution that is made from a copy of the checkout."""
    folder = tmp_path_factory.mktemp("wheel")
    source, unpacked = folder / "checkout", folder / f"{NAME}-{VERSION}"
    for name in ("gwm_model", "pipeline", "conf", "infra", "tests"):
        shutil.copytree(PROJECT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("README.md", "pyproject.toml", "LICENSE", "NOTICE"):
        shutil.copy(PROJECT / name, source)
    build = [sys.executable, "-c", BUILD]  # as pip does, with the setuptools that is here
    subprocess.run([*build, "build_sdist", folder], cwd=source, capture_output=True, check=True)
    with tarfile.open(folder / f"{NAME}-{VERSION}.tar.gz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.4 has it, 3.11.2 not
        archive.extractall(folder)
    subprocess.run([*build, "build_wheel", folder], cwd=unpacked, capture_output=True, check=True)
    (built,) = folder.glob("*.whl")
    return built


def test_the_wheel_holds_the_packages_their_values_and_the_licence_and_nothing_else(wheel: Path) -> None:
    names = ZipFile(wheel).namelist()
    for package in (PROJECT / "gwm_model", PROJECT / "pipeline" / "gwm"):
        files = (path for path in package.rglob("*") if path.is_file() and path.suffix not in (".md", ".pyc"))
        assert {str(path.relative_to(package.parent)) for path in files} <= set(names)
    packed = {name.partition("/share/gwm/")[2] for name in names if "/share/gwm/" in name}
    values = (path for path in (PROJECT / "conf").rglob("*") if path.is_file())
    assert packed == {str(path.relative_to(PROJECT)) for path in values}
    about, data = f"{NAME}-{VERSION}.dist-info", f"{NAME}-{VERSION}.data"
    assert f"{about}/licenses/LICENSE" in names
    notice = ZipFile(wheel).read(f"{about}/licenses/NOTICE").decode()
    assert all(name in notice for name in names if name.endswith(".safetensors"))
    assert {name.split("/")[0] for name in names} == {"gwm_model", "gwm", about, data}
    inside = {Path(name).suffix for name in names if about not in name}
    assert inside == {".py", ".yaml", ".typed", ".html", ".css", ".js", ".md", ".safetensors"}
    metadata = message_from_string(ZipFile(wheel).read(f"{about}/METADATA").decode())
    described = [metadata[key] for key in ("Version", "License-Expression", "Requires-Python")]
    assert described == [VERSION, "Apache-2.0", "!=3.14.1,<3.15,>=3.11"]


def test_the_installed_commands_need_no_checkout(wheel: Path, tmp_path: Path) -> None:
    """In a fresh environment, whose dependencies are those of this one."""
    folder = tmp_path / "venv"
    venv.create(folder, with_pip=False)
    install = [sys.executable, "-m", "pip", "--python", folder / "bin" / "python", "install", "--quiet"]
    subprocess.run([*install, "--no-deps", "--no-index", "--disable-pip-version-check", wheel], check=True)
    (packages,) = (folder / "lib").glob("python*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

    def run(program: str, *words: str) -> str:
        command = [folder / "bin" / program, *words]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True
        )
        assert done.stderr == ""
        return done.stdout

    where = run("python", "-c", "import gwm_model, gwm; print(gwm_model.__file__, gwm.__file__)")
    assert all(str(folder) in path for path in where.split())
    assert run("gwm", "--version") == f"gwm {VERSION}\n"
    values_page = Path(run("gwm", "--help").splitlines()[-1])
    assert values_page.is_file()
    assert folder in values_page.parents
    assert run("gwm", "schema", "train") == schema_json("train")
    assert "short_side_px: 160" in run(
        "gwm", "prepare", "--config", "conf/demo/prepare.yaml", "--print-config"
    )
    assert "instance_steps: 0" in run("gwm", "train", "--config", "conf/demo/train.yaml", "--print-config")
    examples = [
        shutil.copy(PROJECT / "infra/examples" / name, tmp_path)
        for name in ("whole_chain.py", "own_network.py", "own_flow.py")
    ]
    assert run("python", "-m", "mypy", *examples).startswith("Success")
