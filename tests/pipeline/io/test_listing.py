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
from gwm.io import s3_listing, storage
from gwm.io.s3 import PatientS3
from gwm.io.s3_listing import S3Listing
from gwm_model.flow import raft_weights
from gwm_model.networks import weights
from tests.helpers.web_server import web_server


def bucket_of(
    keys: list[str], requests: list[Any], *, can_skip: bool = True, page_keys: int = 3
) -> S3Listing:
    """A listing of these sorted keys, which notes its requests."""

    def request(**named: Any) -> dict[str, Any]:
        requests.append(named)
        prefix, after = (
            named["Prefix"],
            named.get("ContinuationToken") or named.get("StartAfter", "") * can_skip,
        )
        below = (key.removeprefix(prefix) for key in keys if key.startswith(prefix))
        entries = ("".join(key.partition("/")[:2]) if "Delimiter" in named else key for key in below)
        found = [prefix + each for each in dict.fromkeys(entries) if prefix + each > after]
        page = found[: named.get("MaxKeys", page_keys)]
        return {
            "Contents": [{"Key": key, "Size": 1} for key in page if not key.endswith("/")],
            "CommonPrefixes": [{"Prefix": key} for key in page if key.endswith("/")],
            "IsTruncated": len(page) < len(found),
            "NextContinuationToken": max(page, default=""),
        }

    return S3Listing("b", request)


def tangled_keys(seed: int) -> list[str]:
    draw = random.Random(seed)
    names = ("/".join(draw.choices(["a", "a-1", "a.b", "b", "é"], k=draw.randint(1, 4))) for _ in range(200))
    return sorted(
        {*(f"in/{name}" for name in names), *(f"in/0/0/{n}" for n in range(draw.choice([1, 9, 120])))}
    )


@pytest.mark.parametrize("seed", range(30))
def test_ranges_that_threads_list_give_every_key_once_and_in_order(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s3_listing, "PAGES_AHEAD", 1 + seed % 3)
    keys = tangled_keys(seed)
    pages = bucket_of(keys, [], can_skip=seed % 5 > 0).pages("in/", is_deep=True)
    assert [key for page in pages for key in page.urls] == keys


@pytest.mark.parametrize("name", ["{number:06d}.jpg", "{hashed}.jpg", "{folder}/{hashed}.jpg"])
def test_few_requests_of_a_long_listing_wait_for_each_other(name: str) -> None:
    """Only the first of each range does. Nor are there many more requests than pages."""
    hashes = (hashlib.md5(b"%d" % number).hexdigest() for number in range(6000))
    keys = sorted(
        "in/" + name.format(number=n, folder=n // 3000, hashed=each) for n, each in enumerate(hashes)
    )
    requests: list[Any] = []
    pages = bucket_of(keys, requests, page_keys=20).pages("in/", is_deep=True)
    assert [key for page in pages for key in page.urls] == keys
    assert sum(each["Prefix"].endswith("/") for each in requests) < 300 / 2
    assert len(requests) < 300 * 1.5


def test_a_real_server_lists_in_ranges(s3: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"{key.removeprefix('in/')}.jpg" for key in tangled_keys(1)[-40:]]
    names = sorted(
        [*names, *(f"{n:03d}{end}" for n in range(60) for end in [".jpg", "/1.jpg"][: 1 + (n % 7 == 6)])]
    )
    for name in names:
        storage.write_bytes(f"{s3.url}/in/{name}", b"1")
    list_page, requests = PatientS3.list_page, list[Any]()

    def in_small_pages(filesystem: PatientS3, **named: Any) -> Any:
        requests.append(named)
        return list_page(filesystem, **{"MaxKeys": 4, **named})

    monkeypatch.setattr(PatientS3, "list_page", in_small_pages)
    monkeypatch.setattr(s3_listing, "PAGES_AHEAD", 1)
    assert sorted(storage.list_files(f"{s3.url}/in")) == [f"{s3.url}/in/{name}" for name in names]
    assert any(each.get("StartAfter", "").endswith(s3_listing.LAST_CHARACTER) for each in requests)
    requests.clear()
    assert [storage.is_folder(s3.url + path) for path in ("", "/in", "/i", f"/in/{names[0]}")] == [1, 1, 0, 0]
    assert [each["MaxKeys"] for each in requests] == [1] * 4, "no folder is listed to see that it is one"


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (['<Key>a+b%2B</Key><ETag>"1-2"</ETag><Size>3</Size>'], [("a b+", 3, "1-2")]),
        (["<Size>3</Size><Key>a</Key><ETag>&#34;f&#34;</ETag>"] * 2, [("a", 3, "f")] * 2),
        (["<Key>a&amp;b</Key><ETag>f</ETag><Size>3</Size>"], None),
        (["<Key>a</Key><Size>3</Size>", "<Key>b</Key><ETag>f</ETag><Size>3</Size>"], None),
    ],
)
def test_a_page_that_is_not_plain_is_left_to_the_full_parser(entries: list[str], expected: Any) -> None:
    rest = "<Result><EncodingType>url</EncodingType>{}</Result>"
    body = rest.format("".join(f"<Contents>{entry}</Contents>" for entry in entries))
    parsed = s3_listing.split_off_keys(body.encode())
    assert (parsed and ([*parsed[0]], parsed[1].decode())) == (expected and (expected, rest.format("")))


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


def test_an_empty_page_does_not_make_a_file_missing() -> None:
    pages = [{"IsTruncated": True, "NextContinuationToken": "1"}, {"Contents": [{"Key": "a", "Size": 1}]}]
    listing = S3Listing("b", lambda **named: pages[int(named.get("ContinuationToken", 0))])
    assert [*listing.versions(["a"])] == ["a"]


def test_a_directory_bucket_is_listed_by_whole_folders_and_sorted(
    s3: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    urls = [f"{s3.url}/in/{name}" for name in ("a-1", "a/1", "a/2", "b")]
    for url in urls:
        storage.write_bytes(url, b"1")
    call = PatientS3._call_s3

    async def as_directory_bucket(filesystem: PatientS3, method: str, *given: Any, **named: Any) -> Any:
        assert named.get("Prefix", "")[-1:] in ("", "/")
        assert "StartAfter" not in named
        return await call(filesystem, method, *given, **named)

    ls = storage._list_one
    monkeypatch.setattr(storage, "_list_one", lambda *given: ls(*given)[::-1])
    monkeypatch.setattr(PatientS3, "_call_s3", as_directory_bucket)
    monkeypatch.setattr(storage, "DIRECTORY_BUCKET", s3.name)
    assert [url for page in storage.list_pages(f"{s3.url}/in", begins_with="a") for url in page.urls] == urls
    assert not [*storage.list_details(f"{s3.url}/new", is_deep=False, begins_with="progress")]
    assert storage.versions_on_s3([urls[0], f"{s3.url}/in/c"]) == {urls[0]: hashlib.md5(b"1").hexdigest()}


def test_a_listing_names_the_payer_whatever_s3fs_adds(monkeypatch: pytest.MonkeyPatch) -> None:
    async def echo(_filesystem: PatientS3, _method: str, **named: Any) -> Any:
        return named

    monkeypatch.setattr(PatientS3, "_call_s3", echo)
    assert PatientS3(requester_pays=True).list_page(Bucket="b")["RequestPayer"] == "requester"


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
