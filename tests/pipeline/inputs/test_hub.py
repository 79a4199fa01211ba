"""Files on the Hugging Face hub, through its own client, from a server on loopback that answers as the hub does."""

import cv2
import numpy as np
import pytest
from huggingface_hub import HfFileSystem, constants

from gwm.common.errors import GwmError
from gwm.formats.dataset import Dataset
from gwm.inputs.sources import find_images, find_videos, frame_urls
from gwm.io import storage
from gwm.media.images import read_image
from tests.helpers.hub_server import hub_server

ROOT = "hf://datasets/me/davis"


def connect(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """What HF_ENDPOINT does in a new process."""
    monkeypatch.setenv("HF_ENDPOINT", address)
    monkeypatch.setattr(constants, "ENDPOINT", address)
    template = f"{address}/{{repo_id}}/resolve/{{revision}}/{{filename}}"
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
    HfFileSystem.clear_instance_cache()


def test_images_and_videos_of_a_dataset_on_the_hub_are_found_and_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    jpeg = cv2.imencode(".jpg", np.full((20, 30, 3), 120, np.uint8))[1].tobytes()
    frames = {f"JPEGImages/480p/bear/{number:05d}.jpg": jpeg for number in range(4)}
    photos = {"photos/a.jpg": jpeg, "photos/b.jpg": jpeg, "README.md": b"text"}
    with hub_server({"datasets/me/davis": frames | photos}) as (address, _):
        connect(address, monkeypatch)
        (bear,) = find_videos(f"{ROOT}/JPEGImages/480p")
        assert (bear.name, bear.kind, len(frame_urls(bear))) == ("bear", "frames", 4)
        assert read_image(frame_urls(bear)[2]).shape == (20, 30, 3)
        assert [source.name for source in find_images(f"{ROOT}/photos/*.jpg")] == ["a.jpg", "b.jpg"]
        with storage.open_read(f"{ROOT}/photos/a.jpg") as file:
            file.seek(2)
            assert file.read(1) == b"\xff"
        assert storage.size_bytes(f"{ROOT}/photos/a.jpg") == len(jpeg)
        assert not storage.exists(f"{ROOT}/none.jpg")


def test_files_that_others_add_are_seen_and_repositories_take_no_outputs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    files = {"photos/a.jpg": b"a"}
    with hub_server({"datasets/me/davis": files}) as (address, _):
        connect(address, monkeypatch)
        assert [*storage.list_files(f"{ROOT}/photos")] == [f"{ROOT}/photos/a.jpg"]
        assert not storage.exists(f"{ROOT}/photos/b.jpg")
        files["photos/b.jpg"] = b"b"
        assert len([*storage.list_files(f"{ROOT}/photos")]) == 2
        assert storage.exists(f"{ROOT}/photos/b.jpg")
        with pytest.raises(GwmError, match=f"{ROOT}/masks cannot be an output"):
            Dataset.open(f"{ROOT}/masks", kind="masks", values={})


def test_without_the_hub_there_is_one_sentence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gwm.io.retries.GIVE_UP_AFTER_S", 0.0)
    monkeypatch.setattr("gwm.io.retries.FIRST_CONTACT_S", 0.0)
    connect("http://127.0.0.1:9", monkeypatch)
    with pytest.raises(GwmError, match=f"Cannot reach the storage server of {ROOT}/a"):
        storage.exists(f"{ROOT}/a")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(GwmError, match="is on the Hugging Face hub, and HF_HUB_OFFLINE is set"):
        storage.exists(f"{ROOT}/a")
