"""Restores the outputs that released versions have written, which tests/released keeps by commit.

Large files are stored with xz. A model with a published backbone keeps only its other weights, as `head.safetensors`.
"""

import json
import lzma
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

from safetensors.torch import load, save
from torch import Tensor

from gwm.io import storage
from gwm_model.config import CONFIG_FILE, WEIGHTS_FILE, BackboneConfig
from gwm_model.networks.backbone import load_backbone
from tests.helpers.paths import TESTS

RELEASED = TESTS / "released"
LATEST = RELEASED / "3b078746"
LATEST_ROOT = "/tmp/released-3b078746"
"""The folder in which that commit made its outputs."""
HEAD = "head.safetensors"


def restore(stored: Path, url: str, *, made_in: str, root: str) -> None:
    """Copies a stored file or folder to a path or URL. Its records then name `root` where they named `made_in`."""
    for path, content in _contents(stored):
        if path.name == "dataset.json":
            content = content.replace(made_in.encode(), root.encode())
        if path.name == HEAD:
            content = _with_backbone(content, path.with_name(CONFIG_FILE))
            path = path.with_name(WEIGHTS_FILE)
        storage.write_bytes(url + str(path).removeprefix(str(stored)), content)


def restore_latest(root: Path | str, names: Iterable[str]) -> None:
    """Puts these inputs and outputs of commit 3b078746 into a folder or bucket, as if it had made them there."""
    for name in names:
        restore(LATEST / name, f"{root}/{name}", made_in=LATEST_ROOT, root=str(root))


def _contents(stored: Path) -> Iterator[tuple[Path, bytes]]:
    """Yields the original path and content of a stored file, or of each file in a stored folder."""
    files = [stored] if stored.is_file() else sorted(filter(Path.is_file, stored.rglob("*")))
    assert files, f"{stored} is not stored"
    for file in files:
        if file.suffix == ".xz":
            yield file.with_suffix(""), lzma.decompress(file.read_bytes())
        else:
            yield file, file.read_bytes()


def _with_backbone(head: bytes, description: Path) -> bytes:
    """Returns a model's whole file of weights, with the bytes that it had: masks know their model by its hash."""
    backbone = json.loads(description.read_text())["segmenter"]["backbone"]
    return save(_backbone_weights(tuple(backbone["blocks"]), backbone["features"]) | load(head))


@cache
def _backbone_weights(blocks: tuple[int, ...], features: str) -> dict[str, Tensor]:
    weights = load_backbone(BackboneConfig(blocks=blocks, features=features)).state_dict()
    return {f"backbone.{name}": each.contiguous() for name, each in weights.items()}
