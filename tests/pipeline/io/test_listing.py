"""Listings of large buckets, of GCS and Azure, and the download of weights; all against stand-ins on this machine."""

import base64
import hashlib
import random
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
from fsspec.implementations.memory import MemoryFileSystem

from gwm.common.errors import GwmError
from gwm.io import storage
from gwm.io.listing import S3Listing
from gwm_model.flow import raft_weights
from gwm_model.networks import weights
from tests.web_server import web_server


@pytest.mark.parametrize("seed", range(30))
def test_prefixes_that_threads_list_give_every_key_once_and_in_order(seed: int) -> None:
    draw = random.Random(seed)
    names = ("/".join(draw.choices(["a", "a-1", "a.b", "b", "é"], k=draw.randint(1, 4))) for _ in range(200))
    keys = sorted(
        {*(f"in/{name}" for name in names), *(f"in/0/0/{number}" for number in range(draw.choice([1, 9])))}
    )

    def request(**named: Any) -> dict[str, Any]:
        prefix, start = named["Prefix"], int(named.get("ContinuationToken", 0))
        below = (key.removeprefix(prefix) for key in keys if key.startswith(prefix))
        found = [
            *dict.fromkeys("".join(key.partition("/")[:2]) if "Delimiter" in named else key for key in below)
        ]
        page = [prefix + each for each in found[start : start + 3]]
        return {
            "Contents": [{"Key": key, "Size": 1} for key in page if not key.endswith("/")],
            "CommonPrefixes": [{"Prefix": key} for key in page if key.endswith("/")],
            "IsTruncated": start + 3 < len(found),
            "NextContinuationToken": start + 3,
        }

    assert [file.url for file in S3Listing("b", request).files("in/", is_deep=True)] == [
        f"b/{key}" for key in keys
    ]


def test_s3_gives_odd_names_and_the_md5_of_each_object(s3: Any) -> None:
    contents = {
        f"{s3.url}/in/{name}": name.encode() for name in ("a b+c%20.jpg", "é&<>.jpg", "2024-1", "2025-1")
    }
    for url, content in contents.items():
        storage.write_bytes(url, content)
    listed = {file.url: file.version for file in storage.list_details(f"{s3.url}/in")}
    assert listed == {url: hashlib.md5(content).hexdigest() for url, content in contents.items()}
    assert [file.url for file in storage.list_details(f"{s3.url}/in", begins_with="2024")] == [
        f"{s3.url}/in/2024-1"
    ]
    assert storage.details(f"{s3.url}/in/2024-1").version == listed[f"{s3.url}/in/2024-1"]


class Cloud(MemoryFileSystem):  # type: ignore[misc]
    """Behaves like the clients of GCS and Azure, whose `find` reads everything first, and may ignore the depth."""

    cachable, root_marker = False, ""

    def __init__(self) -> None:
        super().__init__()
        self.store, self.pseudo_dirs, self.listed = {}, [""], list[str]()

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return path.rpartition("://")[2].strip("/")

    def ls(self, path: str, **named: Any) -> list[dict[str, Any]]:
        self.listed.append(path)
        return [each | {"md5Hash": base64.b64encode(b"x" * 16)} for each in super().ls(path, **named)]

    def find(self, *_: Any, **__: Any) -> None:
        raise AssertionError("it would hold all keys")


@pytest.mark.parametrize("protocol", ["gs", "az"])
def test_other_buckets_are_listed_folder_by_folder(protocol: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cloud, names = (
        Cloud(),
        sorted(["top", "07-1", *(f"{n:02d}/{k}" for n in range(60) for k in ("a", "b/c"))]),
    )
    for name in names:
        cloud.pipe_file(f"bucket/in/{name}", b"1")
    monkeypatch.setattr(storage, "_filesystem", lambda *_: cloud)
    root = f"{protocol}://bucket/in"
    (first,) = islice(storage.list_details(root), 1)
    assert (first, len(cloud.listed) < 30) == ((f"{root}/00/a", 1, "78" * 16), True)
    assert [*storage.list_files(root)] == [f"{root}/{name}" for name in names]
    assert storage.list_folder(root) == [f"{root}/07-1", f"{root}/top"]
    assert storage.list_folder(f"{root}/missing") == []


def test_an_azure_url_with_an_account_says_how_to_write_it() -> None:
    with pytest.raises(GwmError, match=r"^Write abfs://data/photos without the account, and set \w+=lab\.$"):
        storage.exists("abfs://data@lab.dfs.core.windows.net/photos")


def test_raft_is_downloaded_in_spite_of_a_busy_server_and_without_a_word_on_stdout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    torch.save(raft_weights.get_model("raft_small").state_dict(), file := tmp_path / "raft.pth")
    name = f"flaky-{hashlib.sha256(file.read_bytes()).hexdigest()[:8]}.pth"
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "torch"))
    monkeypatch.setattr(weights, "RETRY_WAITS_S", (0.0,))
    with web_server(file.read_bytes()) as server:
        monkeypatch.setattr(raft_weights, "_published_url", lambda *_: f"{server.url}/{name}")
        raft_weights.load_raft_network("raft_small", "pretrained")
        copy = raft_weights.downloaded_checkpoint("raft_small", "pretrained")
    assert (len(server.asked), capfd.readouterr().out) == (2, "")
    assert copy == tmp_path / "torch/hub/checkpoints" / name
