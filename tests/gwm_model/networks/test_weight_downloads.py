"""Cached weights need no request, and no download waits for ever."""

from collections.abc import Callable, Iterator
from logging.handlers import BufferingHandler
from pathlib import Path

import numpy as np
import pytest
import timm
import torch
from huggingface_hub import constants
from safetensors.torch import save_file

from gwm_model.config import BackboneConfig
from gwm_model.networks import weights
from gwm_model.networks.backbone import load_backbone
from gwm_model.networks.hub import fetch_segmenter
from gwm_model.postprocessing.sam import QUICK_SIDE_PX, Sam, published_sam
from tests.helpers.hub_server import COMMIT, silent_server

WasAsked = Callable[[], bool]


@pytest.fixture
def silent_hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[WasAsked]:
    with silent_server() as (address, was_asked):
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, address)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", address)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 0.1)
        yield was_asked


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.delenv("GWM_BACKBONE_WEIGHTS", raising=False)
    return tmp_path


def cached_folder(cache: Path, repository: str) -> Path:
    """Makes the folder in which the cache has the files of a repository's main branch."""
    root = cache / f"models--{repository.replace('/', '--')}"
    (root / "refs").mkdir(parents=True)
    (root / "refs/main").write_text(COMMIT)
    (root / "snapshots" / COMMIT).mkdir(parents=True)
    return root / "snapshots" / COMMIT


@pytest.fixture(scope="module")
def _cached_sam() -> None:
    published_sam()


@pytest.mark.slow
@pytest.mark.usefixtures("_cached_sam")
def test_cached_sam_needs_no_request_and_runs_inside_autocast(silent_hub: WasAsked) -> None:
    sam = Sam("cpu", QUICK_SIDE_PX)
    assert not silent_hub()
    (embedding,) = sam.embed([np.zeros((64, 64, 3), np.uint8)])
    with torch.autocast("cpu", torch.bfloat16):
        logits, qualities = sam.decode(embedding, np.array([[0.5, 0.5]]))
    assert logits.dtype == qualities.dtype == np.float32


def test_a_cached_backbone_of_timm_needs_no_request(cache: Path, silent_hub: WasAsked) -> None:
    name = "vit_tiny_patch16_224"
    state = timm.create_model(name).state_dict()
    folder = cached_folder(cache, timm.get_pretrained_cfg(name).hf_hub_id)
    save_file(state, folder / "model.safetensors")
    backbone = load_backbone(BackboneConfig(name=name, blocks=(1,)))
    assert torch.equal(backbone.network.cls_token, state["cls_token"])
    assert not silent_hub()


@pytest.mark.usefixtures("cache", "silent_hub")
@pytest.mark.parametrize(
    "load",
    [
        published_sam,
        lambda: load_backbone(BackboneConfig()),
        lambda: load_backbone(BackboneConfig(name="vit_tiny_patch16_224", blocks=(1,))),
        lambda: fetch_segmenter("me/gwm"),
    ],
    ids=["sam", "dinov2", "timm", "segmenter"],
)
def test_a_silent_hub_ends_a_download(load: Callable[[], object]) -> None:
    with pytest.raises((OSError, ValueError), match="the hub does not answer"):
        load()


@pytest.mark.usefixtures("silent_hub")
def test_a_cached_model_serves_if_the_hub_is_silent(cache: Path) -> None:
    folder = cached_folder(cache, "me/gwm")
    (folder / "segmenter.json").touch()
    (folder / "segmenter.safetensors").touch()
    assert fetch_segmenter("me/gwm") == folder


def test_a_silent_web_server_ends_a_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(weights.LOGGER, "handlers", [messages := BufferingHandler(10)])
    monkeypatch.setattr(weights, "MAX_SILENCE_S", 0.1)
    monkeypatch.setattr(weights, "RETRY_WAITS_S", ())
    with silent_server() as (address, _), pytest.raises(OSError, match="timed out"):
        weights.download(f"{address}/raft.pth?token=secret", tmp_path / "raft.pth")
    assert [record.getMessage() for record in messages.buffer] == [
        "gwm: downloading raft.pth from 127.0.0.1."
    ]
