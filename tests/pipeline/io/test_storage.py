import errno
import os
import resource
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from threading import Barrier
from typing import Any

import pytest

from gwm.common.console import without_secrets
from gwm.common.errors import GwmError
from gwm.config import EstimateFlowConfig, PrepareConfig, SegmentConfig
from gwm.io import config_paths, storage
from gwm.io.listing import TEMPORARY_PREFIX
from gwm.io.s3 import PatientS3
from gwm.io.storage_errors import explain
from tests.helpers.fault_proxy import Faults, fault_proxy


@pytest.fixture(scope="module")
def bucket(make_bucket: Callable[[], Any]) -> str:
    return str(make_bucket().url)


@pytest.fixture(params=["local", "s3"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A folder on the disk, and a prefix in a bucket."""
    root = tmp_path if request.param == "local" else request.getfixturevalue("bucket")
    return f"{root}/{request.function.__name__}"


def test_a_file_is_written_read_measured_and_deleted(place: str) -> None:
    url = storage.join(place, "a b", "ü#1%20.bin")
    with pytest.raises(GwmError, match=r"There is no .*20\.bin\."):
        storage.read_bytes(url)
    assert storage.read_if_present(url) is None
    storage.write_bytes(url, b"")
    assert storage.read_if_present(url) == b""
    storage.write_bytes(url, b"first")
    storage.write_bytes(url, b"hello")
    assert storage.read_bytes(url) == storage.read_if_present(url) == b"hello"
    assert storage.size_bytes(url) == 5
    assert storage.exists(url)
    assert storage.exists(place)
    assert storage.is_folder(place)
    assert not storage.is_folder(url)
    with storage.open_read(url) as file:
        file.seek(2)
        assert file.read(2) == b"ll"
    storage.delete(url)
    storage.delete(url)
    assert not storage.exists(url)


def test_a_file_written_in_pieces_is_seen_whole_or_not_at_all(place: str) -> None:
    url = storage.join(place, "video.mp4")
    with storage.open_write(url) as file:
        file.write(b"one ")
        assert not storage.exists(url)
        file.write(b"two")
    with pytest.raises(ZeroDivisionError), storage.open_write(url) as file:
        file.write(b"half of ano") / 0
    assert storage.read_bytes(url) == b"one two"
    assert list(storage.list_files(place)) == [storage.absolute(url)]
    assert list(storage.list_temporary_files(place, older_than_s=-1.0)) == []
    if not storage.is_local(url):
        filesystem, path = storage.open_filesystem(url)
        assert filesystem.info(path)["ContentType"] == "video/mp4"  # so that a browser plays it


def test_of_many_writers_one_creates(place: str) -> None:
    url = storage.join(place, "once")
    with ThreadPoolExecutor(16) as threads:
        wins = list(threads.map(lambda number: storage.create_bytes(url, b"%d" % number), range(16)))
    assert wins.count(True) == 1
    assert storage.read_bytes(url) == b"%d" % wins.index(True)


def test_a_disk_without_hard_links_has_one_creator_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)  # as on exFAT
    test_of_many_writers_one_creates(str(tmp_path))
    assert [path.name for path in tmp_path.iterdir()] == ["once"]
    begun = tmp_path / "begun"
    begun.touch()  # by another writer, who ends while we wait
    monkeypatch.setattr("time.sleep", lambda _: begun.write_bytes(b"whole"))
    assert storage.create_bytes(str(begun), b"whole")
    assert not storage.create_bytes(str(begun), b"other")


def test_listing_is_recursive_and_complete(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    names = sorted(["b/2", "b/1", "a", "b.txt", "b-1", "c/d/e", "c/d.e"])
    for name in (*names, f"b/{TEMPORARY_PREFIX}half-written"):
        storage.write_bytes(storage.join(place, name), name.encode())
    call = PatientS3.call_s3
    monkeypatch.setattr(
        PatientS3, "call_s3", lambda *given, **request: call(*given, **request, MaxKeys=2)
    )  # pages
    found = {storage.relative(url, place): size for url, size in storage.list_file_sizes(place)}
    assert found == {name: len(name) for name in names}
    if storage.is_local(
        place
    ):  # SeaweedFS sorts a folder's entries by name; AWS whole keys, as we do on a disk
        assert list(found) == names
    assert [storage.relative(url, place) for url in storage.list_folder(place)] == ["a", "b-1", "b.txt"]
    assert list(storage.list_files(storage.join(place, "b"))) == [f"{place}/b/1", f"{place}/b/2"]
    assert list(storage.list_files(storage.join(place, "none"))) == []


def test_symbolic_links_are_followed_but_not_in_circles(tmp_path: Path) -> None:
    """As in the cache of a model hub; one that leads nowhere stays in the list, so that somebody hears of it."""
    inside, elsewhere = tmp_path / "in", tmp_path / "elsewhere"
    for folder in (inside, elsewhere):
        folder.mkdir()
        (folder / "plain.jpg").write_bytes(b"12345")
    (inside / "file.jpg").symlink_to(elsewhere / "plain.jpg")
    (inside / "folder").symlink_to(elsewhere)
    (inside / "gone.jpg").symlink_to(tmp_path / "nothing.jpg")
    (elsewhere / "back").symlink_to(inside)
    found = {storage.relative(url, str(inside)): size for url, size in storage.list_file_sizes(str(inside))}
    assert found == {"file.jpg": 5, "folder/plain.jpg": 5, "gone.jpg": 0, "plain.jpg": 5}
    assert [Path(url).name for url in storage.list_folder(str(inside))] == [
        "file.jpg",
        "gone.jpg",
        "plain.jpg",
    ]


@contextmanager
def small_disk() -> Iterator[None]:
    """The kernel stops each writer of this process after 1000 bytes of a file."""
    usual = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, usual[1]))
    yield
    resource.setrlimit(resource.RLIMIT_FSIZE, usual)


def test_a_disk_without_room_keeps_the_old_file(tmp_path: Path) -> None:
    url = str(tmp_path / "x.parquet")
    storage.write_bytes(url, b"old")
    for write in (storage.write_bytes, storage.create_bytes):
        with (
            small_disk(),
            pytest.raises(GwmError, match=f"Cannot write {url}: the file is larger than this disk"),
        ):
            write(url, bytes(5000))
    assert [(path.name, path.read_bytes()) for path in tmp_path.iterdir()] == [("x.parquet", b"old")]


def test_a_full_disk_under_a_download_is_named(bucket: str, tmp_path: Path) -> None:
    storage.write_bytes(f"{bucket}/model/a.bin", bytes(5000))
    with small_disk(), pytest.raises(GwmError, match=f"Cannot write {tmp_path}/a.bin: the file is larger"):
        storage.download(f"{bucket}/model/a.bin", tmp_path / "a.bin")


def test_a_file_in_the_way_of_a_folder_is_an_error_not_an_existing_file(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(GwmError, match="a part of the path is a file"):
        storage.create_bytes(str(tmp_path / "file" / "x"), b"")


def test_relative_paths_become_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert storage.absolute("a/b/") == str(tmp_path / "a" / "b")
    assert storage.absolute("s3://bucket/a/") == "s3://bucket/a"
    assert storage.relative(str(tmp_path / "a" / "b"), "a") == "b"
    with pytest.raises(ValueError, match="not below"):
        storage.relative("/elsewhere/b", "a")


def test_workers_get_absolute_paths_and_urls_stay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "raft.pth").touch()
    config = PrepareConfig(videos="*.mp4", output="out", estimate_flow=EstimateFlowConfig(files="gap{gap}"))
    for weights, expected in (
        ("raft.pth", f"{tmp_path}/raft.pth"),
        ("pretrained", "pretrained"),
        ("s3://bucket/raft.pth", "s3://bucket/raft.pth"),
    ):
        given = replace(config, estimate_flow=replace(config.estimate_flow, weights=weights))
        flow = EstimateFlowConfig(files=f"{tmp_path}/gap{{gap}}", weights=expected)
        wanted = replace(config, videos=f"{tmp_path}/*.mp4", output=f"{tmp_path}/out", estimate_flow=flow)
        assert config_paths.with_absolute_paths(given) == wanted
    masks = SegmentConfig(images="in", model="model", output="s3://bucket/masks")
    assert config_paths.with_absolute_paths(masks) == replace(
        masks, images=f"{tmp_path}/in", model=f"{tmp_path}/model"
    )


@pytest.mark.parametrize(
    ("environment", "said"),
    [
        ({"AWS_ACCESS_KEY_ID": "nobody"}, "does not know the access key"),
        ({"AWS_SECRET_ACCESS_KEY": "wrong-secret"}, "The secret key used for .* is wrong"),
        ({"AWS_ENDPOINT_URL": "http://127.0.0.1:1"}, "Cannot reach the storage server"),
        ({"AWS_ENDPOINT_URL": "nonsense"}, "AWS_ENDPOINT_URL is not a valid address"),
        ({"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": ""}, "No credentials for"),
    ],
)
def test_storage_that_does_not_let_us_in(
    bucket: str, environment: dict[str, str], said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gwm.io.retries.FIRST_CONTACT_S", 0.0)
    monkeypatch.setattr("gwm.io.retries._answered", set())  # as in a process that begins
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", "/nonexistent")
    for name, value in environment.items():
        monkeypatch.setenv(name, value) if value else monkeypatch.delenv(name)
    PatientS3.clear_instance_cache()
    with pytest.raises(GwmError, match=said) as raised:
        storage.write_bytes(f"{bucket}/x", b"")
    PatientS3.clear_instance_cache()
    assert "wrong-secret" not in str(raised.value)
    assert f"{bucket}/x" in str(raised.value)


@pytest.mark.usefixtures("s3_server")
def test_a_missing_bucket_is_named() -> None:
    url = "s3://no-such-bucket-here/x"
    # Writing is left out: some versions of SeaweedFS create the bucket then.
    for attempt in (lambda: list(storage.list_files(url)), lambda: storage.read_bytes(url)):
        with pytest.raises(GwmError, match=f"There is no bucket for {url}"):
            attempt()


def test_sentences_hold_no_secrets() -> None:
    url = "s3://key:secret@bucket/a?token=secret"
    assert without_secrets(url) == "s3://bucket/a"
    assert explain(PermissionError(), url) == "Access denied to s3://bucket/a."
    assert explain(RuntimeError("other"), url) is None
    with pytest.raises(GwmError, match="unknown kind of URL 'abc://'"):
        storage.read_bytes("abc://bucket/x")


def test_all_readers_of_a_training_have_a_connection_at_once(
    bucket: str, s3_server: str, use_server: Callable[..., None]
) -> None:
    from gwm.training.batches import READERS

    all_have_asked = Barrier(READERS)

    def wait_for_all(_method: str, target: str) -> None:
        if target.endswith("/frame"):
            all_have_asked.wait(timeout=120)

    storage.write_bytes(f"{bucket}/frame", b"pixels")
    with fault_proxy(s3_server, Faults(refuse=wait_for_all)) as proxy, ThreadPoolExecutor(READERS) as threads:
        use_server(AWS_ENDPOINT_URL=proxy.endpoint)
        storage.exists(f"{bucket}/other")  # the threads then find a client
        assert set(threads.map(storage.read_bytes, [f"{bucket}/frame"] * READERS)) == {b"pixels"}
