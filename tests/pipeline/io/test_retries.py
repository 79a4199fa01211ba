"""Storage through a proxy that breaks requests, in front of a real S3 server."""

import errno
import os
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pyarrow.fs
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.inputs.files import present
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import sandboxed
from gwm.io import retries, s3, storage
from gwm.io.arrow import arrow_filesystem
from gwm.media.frames import all_frames
from gwm.media.video import decode_frames, probe
from tests.helpers.fault_proxy import FaultProxy, Faults, fault_proxy

PAYLOAD = os.urandom(7 * 2**20 + 1)  # more than a range of reading, more than a part of an upload

Through = Callable[[Faults], Any]


@pytest.fixture(scope="module")
def bucket(make_bucket: Any) -> str:
    return str(make_bucket().url)


@pytest.fixture
def through(s3_server: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Through]:
    """Puts a proxy with these faults between the S3 clients of this process and the server."""

    @contextmanager
    def put_between(faults: Faults) -> Iterator[FaultProxy]:
        with fault_proxy(s3_server, faults) as proxy, monkeypatch.context() as patch:
            patch.setenv("AWS_ENDPOINT_URL", proxy.endpoint)
            s3.PatientS3.clear_instance_cache()
            yield proxy

    monkeypatch.setattr(retries, "LONGEST_DELAY_S", 0.5)
    monkeypatch.setattr(retries, "FIRST_CONTACT_S", 60.0)  # on a busy machine
    yield put_between
    s3.PatientS3.clear_instance_cache()


def everything(place: str) -> dict[str, Any]:
    """What every operation of storage says below `place`."""
    url = storage.join(place, "a")
    storage.write_bytes(url, b"first")
    storage.write_bytes(url, b"again")
    storage.write_bytes(storage.join(place, "large"), PAYLOAD)
    filesystem, path = arrow_filesystem(storage.join(place, "by arrow"))
    with filesystem.open_output_stream(path) as stream:  # as Ray Train uploads a checkpoint
        stream.write(PAYLOAD)
    with storage.open_write(storage.join(place, "by pieces")) as file:
        file.write(PAYLOAD[:100])
        file.write(PAYLOAD[100:])
    created = [storage.create_bytes(storage.join(place, "once"), text) for text in (b"mine", b"yours")]
    with storage.open_read(storage.join(place, "large")) as file:
        file.seek(6 * 2**20)
        tail = file.read()
    with storage.local_copy(storage.join(place, "large")) as copy:
        copied = copy.read_bytes()
    storage.delete(url)
    for name in ("one", "two", "three"):
        storage.write_bytes(storage.join(place, "folder", name), b"gone soon")
    storage.delete_folder(storage.join(place, "folder"))
    return {
        "created": created,
        "once": storage.read_bytes(storage.join(place, "once")),
        "tail": tail,
        "copied": copied,
        "large": storage.read_bytes(storage.join(place, "large")),
        "deleted": not storage.exists(url),
        "sizes": {storage.relative(name, place): size for name, size in storage.list_file_sizes(place)},
        "listed": [storage.relative(name, place) for name in storage.list_folder(place)],
        "folder": storage.is_folder(place),
        "by arrow": filesystem.open_input_file(path).read(),
        "type": filesystem.get_file_info(path).type == pyarrow.fs.FileType.File,
    }


EXPECTED = {
    "created": [True, False],
    "once": b"mine",
    "tail": PAYLOAD[6 * 2**20 :],
    "copied": PAYLOAD,
    "large": PAYLOAD,
    "deleted": True,
    "sizes": {"by arrow": len(PAYLOAD), "by pieces": len(PAYLOAD), "large": len(PAYLOAD), "once": 4},
    "listed": ["by arrow", "by pieces", "large", "once"],
    "folder": True,
    "by arrow": PAYLOAD,
    "type": True,
}


def test_every_operation_survives_every_fault(through: Through, make_bucket: Any) -> None:
    with through(Faults(slow_down=0.1, reset=0.1, lost_answer=0.1, cut_short=0.2)) as proxy:
        assert everything(f"{make_bucket().url}/data") == EXPECTED
    assert min(proxy.counts[kind] for kind in ("slow_down", "reset", "lost_answer", "cut_short")) > 1


def test_an_outage_is_waited_for_and_said(
    through: Through, bucket: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(retries, "SAY_AFTER_S", 0.0)
    with through(Faults(outage_after=3, outage_s=1.0)) as proxy:
        for number in range(5):
            storage.write_bytes(f"{bucket}/outage/{number}", b"x")
        assert len(list(storage.list_files(f"{bucket}/outage"))) == 5
    assert proxy.counts["outage"] == 1
    (said,) = capsys.readouterr().err.splitlines()
    assert f"{proxy.endpoint} is unavailable (" in said


def _wait_loudly() -> str:
    retries._answered.add("s3://videos")
    retries.seconds_to_wait("s3://videos", TimeoutError(), 0, 2 * retries.SAY_AFTER_S)
    return "decoded"


def test_a_decoding_process_says_that_it_waits(capsys: pytest.CaptureFixture[str]) -> None:
    assert sandboxed(DecodeLimits(), _wait_loudly) == "decoded"
    assert "s3://videos is unavailable (TimeoutError)" in capsys.readouterr().err


def test_an_upload_that_the_server_forgot_begins_anew(through: Through, bucket: str) -> None:
    """Some servers answer so when they are asked again to finish one, because the first answer was lost."""
    answers = iter([(404, "NoSuchUpload")])
    refuse = Faults(refuse=lambda method, _: next(answers, None) if method == "PUT" else None)
    with through(refuse) as proxy:
        storage.write_bytes(f"{bucket}/forgotten", b"data")
        assert storage.read_bytes(f"{bucket}/forgotten") == b"data"
    assert proxy.counts["NoSuchUpload"] == 1


def test_a_file_is_read_with_one_request(through: Through, bucket: str) -> None:
    storage.write_bytes(f"{bucket}/photo", b"content")
    with through(Faults()) as proxy:
        assert storage.read_bytes(f"{bucket}/photo") == b"content"
    assert proxy.requests == 1


def test_of_many_writers_one_creates_though_answers_are_lost(through: Through, bucket: str) -> None:
    with through(Faults(lost_answer=0.5)) as proxy, ThreadPoolExecutor(8) as threads:
        wins = list(
            threads.map(lambda number: storage.create_bytes(f"{bucket}/one", b"%d" % number), range(8))
        )
        assert wins.count(True) == 1
        assert storage.read_bytes(f"{bucket}/one") == b"%d" % wins.index(True)
    assert proxy.counts["lost_answer"] > 1


@pytest.mark.parametrize("condition", ["If-None-Match", ""])
def test_both_answers_to_a_conditional_put_are_understood(
    condition: str, through: Through, bucket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where another writer comes between the question whether the file exists, and the put."""
    url = f"{bucket}/once{condition}"
    monkeypatch.setattr(storage, "read_if_present", lambda _: None)
    with through(Faults(condition=condition)) as proxy:
        assert storage.create_bytes(url, b"first")
        assert not storage.create_bytes(url, b"second")
        assert storage.read_bytes(url) == b"first"
    assert proxy.counts["412"] == 1


@pytest.mark.parametrize(
    ("refusal", "said"),
    [((403, "AccessDenied"), "Access denied to"), ((404, "NoSuchBucket"), "There is no bucket for")],
)
def test_a_permanent_fault_is_one_sentence_at_once(
    refusal: tuple[int, str], said: str, through: Through, bucket: str
) -> None:
    with through(Faults(refuse=lambda method, _: refusal if method == "PUT" else None)) as proxy:
        for write in (storage.write_bytes, storage.create_bytes):
            with pytest.raises(GwmError, match=f"{said} {bucket}/x"):
                write(f"{bucket}/x", b"data")
        assert not storage.exists(f"{bucket}/x")
    assert proxy.counts[refusal[1]] == 2


def test_a_video_that_its_storage_refuses_is_not_called_broken(
    through: Through, bucket: str, make_video: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server refuses in the middle of the file, and its error passes through the decoder."""
    monkeypatch.setitem(s3.OPTIONS, "default_block_size", 2**13)
    url, reads = f"{bucket}/video.mp4", iter(range(1000))
    storage.write_bytes(url, make_video(height_px=240, width_px=320, options={"crf": "1"}).read_bytes())
    video = Source(url=url, name="video.mp4", kind="video")
    frames = all_frames(video, probe(video))
    refuse = Faults(
        refuse=lambda method, _: (403, "AccessDenied") if method == "GET" and next(reads) > 5 else None
    )
    with through(refuse), pytest.raises(UnitError, match=f"access denied to {url}"):
        decode_frames(url, frames.pts, seek_pts=frames.seek_pts, timed=True, size_px=(48, 64))
    assert next(reads) > 6


def test_where_a_server_ignores_conditions_what_is_there_stays(through: Through, bucket: str) -> None:
    with through(Faults(ignores_conditions=True)):
        assert storage.create_bytes(f"{bucket}/settings", b"first")
        assert not storage.create_bytes(f"{bucket}/settings", b"second")
        assert storage.read_bytes(f"{bucket}/settings") == b"first"


def test_a_session_that_expires_is_no_fault_of_a_video(
    through: Through, bucket: str, make_video: Any
) -> None:
    """Servers answer 400, and say why only where the answer may have a body."""
    storage.write_bytes(f"{bucket}/old.mp4", make_video().read_bytes())
    video = Source(url=f"{bucket}/old.mp4", name="old.mp4", kind="video")
    with through(Faults(refuse=lambda *_: (400, "ExpiredToken"))):
        for ask in (
            probe,
            lambda source: storage.read_bytes(source.url),
            lambda source: storage.exists(source.url),
        ):
            with pytest.raises(GwmError, match=f"{video.url}.*expired.*[sS]ign in again"):
                ask(video)


def test_what_is_replaced_while_it_is_read_is_left_for_the_next_run(
    bucket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(s3.OPTIONS, "default_block_size", 2**13)
    s3.PatientS3.clear_instance_cache()
    url = f"{bucket}/replaced"
    storage.write_bytes(url, PAYLOAD)
    with storage.open_read(url) as file:
        file.read(10)
        storage.write_bytes(url, PAYLOAD[::-1])
        file.seek(len(PAYLOAD) // 2)
        with pytest.raises(UnitError, match=f"{url} was replaced while it was read") as raised, present(url):
            file.read()
    assert raised.value.is_passing
    s3.PatientS3.clear_instance_cache()


def test_other_kinds_of_storage_are_retried(clock: list[float], monkeypatch: pytest.MonkeyPatch) -> None:
    storage.write_bytes("memory://retried/a", b"content")
    read, errors = MemoryFileSystem.cat_file, [TimeoutError(), ConnectionResetError()]

    def read_at_last(*arguments: Any, **words: Any) -> bytes:
        if errors:
            raise errors.pop()
        return bytes(read(*arguments, **words))

    monkeypatch.setattr(MemoryFileSystem, "cat_file", read_at_last)
    assert storage.read_bytes("memory://retried/a") == b"content"
    assert len(clock) == 2


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The waits so far; time passes only while somebody waits."""
    waits: list[float] = []
    monkeypatch.setattr(time, "monotonic", lambda: sum(waits))
    monkeypatch.setattr(time, "sleep", waits.append)
    return waits


def out() -> None:
    raise ConnectionResetError(errno.ECONNRESET, "reset")


def test_waits_are_random_and_their_bound_doubles(
    clock: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConnectionResetError):
        retries.retried("random", out)
    assert len(set(clock)) == len(clock)
    clock.clear()
    monkeypatch.setattr(random, "uniform", lambda low, high: high)
    monkeypatch.setenv("RAY_RAYLET_PID", "1")
    with pytest.raises(ConnectionResetError):
        retries.retried("doubling", out)
    assert clock[:8] == [0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 10.0, 10.0]


def test_patience_ends(clock: list[float], monkeypatch: pytest.MonkeyPatch) -> None:
    """After 3 minutes; after 5 seconds where the server never answered, as its address may be wrong."""
    with pytest.raises(ConnectionResetError):
        retries.retried("somewhere", out)
    assert 5 < sum(clock) < 10
    clock.clear()
    assert retries.retried("somewhere", lambda: "an answer") == "an answer"
    with pytest.raises(ConnectionResetError):
        retries.retried("somewhere", out)
    assert 180 < sum(clock) < 190


@pytest.mark.parametrize(
    "error",
    [FileNotFoundError(), PermissionError(), OSError(errno.ENOSPC, "full"), ValueError(), KeyError("x")],
)
def test_what_will_not_change_is_not_tried_again(error: Exception, clock: list[float]) -> None:
    def fail() -> None:
        raise error

    with pytest.raises(type(error)):
        retries.retried("server", fail)
    assert clock == []
