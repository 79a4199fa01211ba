"""A job takes the place of another only if it provably covers its inputs, and its parts need few requests."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from gwm.cli.status import output_status
from gwm.config import SegmentConfig
from gwm.engine import liveness
from gwm.engine.marking import JobMark, mark_of, marked
from gwm.formats.migrate import FORMAT_VERSION
from gwm.io import storage
from tests.helpers.released import restore_latest

FILES = (
    "ant.jpg",
    "bee.jpg",
    "owl.jpg",
    "day/fox.jpg",
    "day/elk.png",
    ".hidden/cat.jpg",
    "voc/JPEGImages/dog.jpg",
    "voc/Annotations/dog.png",
    "davis/JPEGImages/480p/walk/0.jpg",
    "davis/JPEGImages/1080p/walk/0.jpg",
    "../elsewhere/yak.jpg",
)


@pytest.fixture(autouse=True)
def _photos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(liveness, "HEARTBEAT_S", 3600.0)
    for name in FILES:
        storage.write_bytes(storage.absolute(f"photos/{name}"), b"image")
    storage.write_bytes("photos/lists/some.csv", b"path\n../../elsewhere/yak.jpg\n")
    record = {"kind": "masks", "schema_version": FORMAT_VERSION, "config": {}, "root": f"{tmp_path}/photos"}
    storage.write_json("masks/dataset.json", record)


@contextmanager
def running(images: str, part: str | None = None) -> Iterator[None]:
    with marked("segment", SegmentConfig(images=images, output="masks", model="builtin", part=part)):
        mark_of("masks").begin()
        yield


def finish(images: str, part: str | None = None) -> None:
    with running(images, part):
        pass


def interrupt(images: str, part: str | None = None) -> None:
    with suppress(KeyboardInterrupt), running(images, part):
        raise KeyboardInterrupt


def mark_for(inputs: str, part: str | None) -> JobMark:
    return JobMark(
        "segment", "masks", SegmentConfig(images=inputs, output="masks", model="builtin", part=part)
    )


def states(output: str = "masks") -> list[str]:
    return sorted(line["state"] for line in output_status(output))


@pytest.mark.parametrize(
    ("interrupted", "later", "is_covered"),
    [
        ("photos/[n-z]*", "photos/[a-m]*", False),
        ("photos", "photos/a*", False),
        ("photos", "photos/b*", False),
        ("photos", "photos/*e", False),
        ("photos/day", "photos/**/*.jpg", False),
        ("photos/**/*.jpg", "photos/*.jpg", False),
        ("photos/.hidden", "photos", False),
        ("photos/voc/Annotations", "photos", False),
        ("photos/davis/JPEGImages/1080p", "photos", False),
        ("photos/lists", "photos", False),
        ("photos/lists/some.csv", "photos", False),
        ("photos/day", "photos/lists/some.csv", False),
        ("elsewhere", "photos", False),
        ("photos/*.jpg", "photos/**/*.jpg", True),
        ("photos/[n-z]*.jpg", "photos/*.jpg", True),
        ("photos/day", "photos/d*", True),
        ("photos/day/*.png", "photos", True),
        ("photos/ant.jpg", "photos/{ant,bee}.jpg", True),
        ("photos/day/", "./photos/day", True),
    ],
)
def test_a_job_takes_over_only_one_whose_inputs_it_covers(
    interrupted: str, later: str, is_covered: bool
) -> None:
    interrupt(interrupted)
    finish(later)
    assert states() == (["finished"] if is_covered else ["finished", "interrupted"])


def test_a_job_whose_inputs_are_gone_is_taken_over_only_by_the_whole_folder() -> None:
    interrupt("photos/day")
    storage.delete_folder("photos/day")
    finish("photos/d*")
    assert states() == ["finished", "interrupted"]
    finish("photos")
    assert states() == ["finished", "finished"]


def test_a_job_that_went_on_meanwhile_keeps_all_its_parts() -> None:
    finish("photos/day", "1/2")
    with running("photos"):
        last_part = mark_for("photos/day", "2/2")
        last_part.begin()
        last_part.finish()
    assert states() == ["finished"] * 3


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("flow", ["finished"]),
        ("killed-flow", ["interrupted"]),
        ("shared", ["finished", "finished"]),
        ("parts", ["finished", "interrupted", "not started"]),
    ],
)
def test_the_states_of_a_closed_output_keep_their_meaning(
    name: str, expected: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gwm.cli.status.may_be_alive", lambda _: False)
    restore_latest(tmp_path, [name])
    assert states(name) == expected


def one_after_another(parts: list[str]) -> None:
    for part in parts:
        finish("photos", part)


def all_at_once(parts: list[str]) -> None:
    marks = [mark_for("photos", part) for part in parts]
    for step in (JobMark.start, JobMark.begin, JobMark.finish):
        for mark in marks:
            step(mark)


@pytest.mark.parametrize("run", [one_after_another, all_at_once])
def test_requests_grow_linearly_with_the_parts(
    run: Callable[[list[str]], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = Counter[int]()

    def counted(function: Callable[..., Any]) -> Callable[..., Any]:
        def request(url: str, *more: Any) -> Any:
            requests[num_parts] += ".gwm_files/jobs" in url
            return function(url, *more)

        return request

    for name in ("list_folder", "read_if_present", "write_bytes", "delete"):
        monkeypatch.setattr(storage, name, counted(getattr(storage, name)))
    for num_parts in (4, 16):
        storage.delete_folder("masks/.gwm_files")
        interrupt("photos/day")
        for _ in range(2):
            run([f"{number}/{num_parts}" for number in range(1, num_parts + 1)])
            assert states() == ["finished"] * num_parts
    assert 0 < requests[16] <= 4 * requests[4]
