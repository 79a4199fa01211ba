"""The image cannot be built here: its lines against the files and versions that they name."""

import re
import shlex
import subprocess
import sys
import tomllib
import zipfile
from importlib.util import find_spec
from pathlib import Path

import pytest
import yaml

from tests.helpers.paths import PROJECT

DOCKER = PROJECT / "infra" / "docker"
DOCKERFILE = (DOCKER / "Dockerfile").read_text()
INSTRUCTIONS = re.sub(r"\\\n\s*", "", re.sub(r"^#.*\n", "", DOCKERFILE, flags=re.MULTILINE)).splitlines()


def instructions(kind: str) -> list[str]:
    return [line.removeprefix(f"{kind} ") for line in INSTRUCTIONS if line.startswith(f"{kind} ")]


def test_stages_follow_from_each_other_and_copy_what_exists_and_is_sent() -> None:
    known = {"python:${PYTHON}"}
    for line in instructions("FROM"):
        source, _, name = line.partition(" AS ")
        assert source in known
        known.add(name)
    ignored = (DOCKER / "Dockerfile.dockerignore").read_text().splitlines()
    sent = {line[1:] for line in ignored if line[0] == "!"}
    copied = [line.split() for line in instructions("COPY")]
    assert {words[0].removeprefix("--from=") for words in copied if words[0].startswith("--from=")} <= known
    assert {path for words in copied if not words[0].startswith("--from=") for path in words[:-1]} == sent
    assert all((PROJECT / path).exists() for path in sent)
    assert instructions("USER") == ["ray", "ray"]  # in both images; nobody is root


def test_every_dependency_is_installed_in_its_tested_version(tmp_path: Path) -> None:
    pip = [
        shlex.split(line.split("pip install", 1)[1]) for line in instructions("RUN") if "pip install" in line
    ]
    installs = [words for words in pip if "/wheels/*.whl" not in words]
    assert len(installs) == 4
    for words in installs:
        assert words[words.index("--constraint") + 1] == "constraints.txt"
        assert "requirements.txt" in words or words[-2:] == ["torch", "torchvision"]
    (listing,) = [line for line in instructions("RUN") if "tomllib" in line]
    project = (PROJECT / "pyproject.toml").read_text()
    (tmp_path / "pyproject.toml").write_text(project)
    list_them = [sys.executable, "-c", shlex.split(listing)[2]]
    done = subprocess.run(list_them, capture_output=True, text=True, check=True, cwd=tmp_path)
    assert done.stdout.splitlines() == tomllib.loads(project)["project"]["dependencies"]


def test_both_images_download_the_weights_to_where_the_manifests_expect_them() -> None:
    downloads = [line for line in instructions("RUN") if "python -m gwm_model.download" in line]
    assert len(downloads) == 2
    assert find_spec("gwm_model.download")
    (folder,) = {*re.findall(r"(?:HF|TORCH)_HOME=(\S+)/\w+", DOCKERFILE)}
    assert f"mountPath: {folder}," in (PROJECT / "infra/kuberay/cluster.yaml").read_text()


def test_the_user_of_the_image_owns_the_folders_on_which_compose_mounts_volumes() -> None:
    """Docker gives a new volume the owner of the image's folder, and root if the image has none."""
    services = yaml.safe_load((DOCKER / "compose.yaml").read_text())["services"]
    of_gwm = [service for service in services.values() if service["image"].startswith("gwm:")]
    mounted = {volume.split(":")[1] for service in of_gwm for volume in service.get("volumes", ())}
    runtime_stage = DOCKERFILE.partition(" AS runtime\n")[2].partition("\nFROM ")[0]
    owned = re.findall(
        r"^RUN install --directory --owner ray --group ray (\S+)$", runtime_stage, re.MULTILINE
    )
    assert mounted == {"/home/ray/mlflow"}
    assert mounted <= {*owned}


def write_wheel(folder: Path, name: str, version: str, needs: str = "") -> None:
    info = f"{name}-{version}.dist-info"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{info}/METADATA", metadata + (needs and f"Requires-Dist: {needs}\n"))
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


@pytest.mark.slow
@pytest.mark.parametrize("file", ["docker/Dockerfile", "guides/installing.md"])
def test_torch_is_installed_from_an_index_that_lacks_the_tested_setuptools(file: str, tmp_path: Path) -> None:
    """PyTorch's index has an older setuptools than the constraints, and torch depends on it."""
    constraints = PROJECT / "infra/constraints.txt"
    pinned = dict(re.findall(r"^(\S+)==(\S+)", constraints.read_text(), re.MULTILINE))
    write_wheel(tmp_path, "torch", pinned["torch"], "setuptools>=77.0.3")
    write_wheel(tmp_path, "torchvision", pinned["torchvision"], "torch")
    write_wheel(tmp_path, "setuptools", "78.1.0")
    (line,) = re.findall(r"pip (install .*--index-url.*)", (PROJECT / "infra" / file).read_text())
    line = re.sub(r"--index-url \S+", "--dry-run --ignore-installed --no-index --find-links .", line)
    words = [str(constraints) if word.endswith("constraints.txt") else word for word in line.split()]
    pip = [sys.executable, "-m", "pip", *words]
    own = {"PIP_CONFIG_FILE": "/dev/null"}  # so that only these wheels are found
    done = subprocess.run(pip, capture_output=True, text=True, check=False, cwd=tmp_path, env=own)
    assert f"Would install torch-{pinned['torch']} torchvision" in done.stdout, done.stderr


def test_the_images_of_all_files_are_the_ones_that_are_built() -> None:
    version = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]["version"]
    texts = [path.read_text() for path in (PROJECT / "infra").rglob("*.yaml")]
    named = {image for text in texts for image in re.findall(r"\bgwm:[\w.-]+", text)}
    built = {line.split()[-2] for line in DOCKERFILE.splitlines() if line.startswith("#   docker build")}
    assert named == built == {f"gwm:{version}-cpu", f"gwm:{version}-gpu"}
    build = yaml.safe_load((DOCKER / "compose.yaml").read_text())["services"]["ray"]["build"]
    assert (DOCKER / build["context"] / build["dockerfile"]).resolve() == DOCKER / "Dockerfile"
    assert any(line.endswith(f" AS {build['target']}") for line in instructions("FROM"))
