"""Real faults in the decoding process, with small limits: it dies, and this process goes on."""

import ctypes
import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path

import cv2
import numpy as np
import pytest

from gwm.common.errors import GwmError, UnitError
from gwm.config import DecodeLimits
from gwm.inputs.kinds import Source
from gwm.inputs.sandbox import each_sandboxed, sandboxed
from gwm.io import storage
from gwm.io.retries import retried, seconds_to_wait
from gwm.media.images import read_image
from gwm.media.video import probe

LIMITS = DecodeLimits(timeout_s=60.0, max_bytes=64 * 2**20)
SHORT = DecodeLimits(timeout_s=0.5, max_bytes=64 * 2**20)


@pytest.fixture(autouse=True)
def _own_child(monkeypatch, tmp_path):
    """What a test lets its child import counts towards the small limit, so the next test needs another child."""
    monkeypatch.setenv("GWM_TEST", str(tmp_path))


@pytest.mark.parametrize(
    ("limits", "fault", "arguments", "reason"),
    [
        (LIMITS, ctypes.string_at, (0,), r"decoding crashed \(segmentation fault\)"),
        (LIMITS, os._exit, (3,), r"decoding ended early \(exit code 3\)"),
        # this one never lets another thread of its process run
        (
            SHORT,
            re.match,
            ("(a+)+$", "a" * 60 + "b"),
            r"decoding took longer than decode.timeout_s \(0.5 s\)",
        ),
        (LIMITS, np.ones, (2**27,), r"decoding needed more memory than decode.max_bytes \(67108864\)"),
        (
            LIMITS,
            exec,
            ("raise ImportError('libavcodec.so: failed to map segment from shared object')",),
            r"decoding needed more memory than decode.max_bytes",
        ),
    ],
)
def test_a_fault_is_a_failed_unit_after_two_attempts(limits, fault, arguments, reason):
    with pytest.raises(UnitError, match=f"^{reason}") as caught:
        sandboxed(limits, fault, *arguments)
    assert caught.value.attempts == 2
    assert sandboxed(LIMITS, os.getpid) != os.getpid()


def test_a_fault_that_happens_once_costs_nothing_but_a_new_process(tmp_path):
    first = sandboxed(LIMITS, os.getpid)
    assert sandboxed(LIMITS, os.getpid) == first
    mark = tmp_path / "tried"
    code = (
        f"import os, pathlib\nmark = pathlib.Path({str(mark)!r})\nmark.exists() or mark.touch() or os.abort()"
    )
    assert sandboxed(LIMITS, exec, code) is None
    assert mark.exists()
    assert sandboxed(LIMITS, os.getpid) != first


def test_errors_of_the_job_arrive_as_they_are(tmp_path):
    text = tmp_path / "text.mp4"
    text.write_text("no video")
    with pytest.raises(UnitError, match="is not a video") as caught:
        sandboxed(LIMITS, probe, Source(url=str(text), name="text.mp4", kind="video"))
    assert caught.value.attempts == 1
    assert "pipeline/gwm/media/video.py" in caught.value.__notes__[0]
    with pytest.raises(GwmError, match="unknown kind of URL"):
        sandboxed(LIMITS, storage.read_bytes, "nowhere://a.mp4")


def time_left_after_planning(source):
    probe(source)
    return signal.getitimer(signal.ITIMER_REAL)[0]


def test_planning_may_take_longer_where_all_of_a_long_file_is_read(make_video):
    path = make_video(container_options={"movflags": "frag_keyframe+empty_moov"})
    source = Source(url=str(path), name="v.mp4", kind="video")
    assert sandboxed(LIMITS, time_left_after_planning, source) < LIMITS.timeout_s + 1
    os.truncate(path, 10**10)
    assert sandboxed(LIMITS, time_left_after_planning, source) > 5000


def test_large_results_arrive_whole_and_can_be_changed():
    numbers = sandboxed(LIMITS, np.arange, 2**20 + 1)
    assert np.array_equal(numbers, np.arange(2**20 + 1))
    assert numbers.flags.writeable


def test_the_environment_of_the_call_counts(monkeypatch):
    monkeypatch.setenv("GWM_ANY", "new")
    assert sandboxed(LIMITS, os.getenv, "GWM_ANY") == "new"
    monkeypatch.delenv("GWM_ANY")
    assert sandboxed(LIMITS, os.getenv, "GWM_ANY") is None


def test_files_of_the_current_folder_are_not_executed(tmp_path, monkeypatch):
    for name in ("gwm", "pipeline", "config", "types"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit(3)")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GWM_ANY", "a new process")
    assert sandboxed(LIMITS, os.getcwd) == str(tmp_path)


def test_the_limit_is_what_a_picture_may_need(tmp_path):
    url = str(tmp_path / "large.png")
    cv2.imwrite(url, np.zeros((4000, 5000), np.uint8))
    assert sandboxed(DecodeLimits(max_bytes=2**30), read_image, url).shape == (4000, 5000, 3)
    with pytest.raises(UnitError, match=r"more pixels than decode\.max_bytes allows"):
        sandboxed(LIMITS, read_image, url)


def test_a_library_that_does_not_fit_within_the_limit_is_no_bug():
    with pytest.raises(UnitError, match=r"needed more memory than decode\.max_bytes \(1000\)"):
        sandboxed(DecodeLimits(max_bytes=1000), ctypes.CDLL, find_spec("av._core").origin)
    with pytest.raises(ModuleNotFoundError):
        sandboxed(LIMITS, exec, "import no_such_module")


def test_a_forked_process_has_its_own():
    mine = sandboxed(LIMITS, os.getpid)
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        os.write(writer, str(sandboxed(LIMITS, os.getpid)).encode())
        os._exit(0)
    os.waitpid(child, 0)
    assert os.read(reader, 100) != str(mine).encode()
    assert sandboxed(LIMITS, os.getpid) == mine


ORPHAN = """
import os, re, signal, threading
from gwm.config import DecodeLimits
from gwm.inputs.sandbox import each_sandboxed, sandboxed

limits = DecodeLimits()
print(sandboxed(limits, os.getpid), flush=True)
threading.Thread(target=sandboxed, args=(limits, re.match, "(a+)+$", "a" * 60 + "b")).start()
input()
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.skipif(not Path("/proc").is_dir(), reason="looks processes up in /proc")
def test_the_process_ends_with_its_parent_also_amid_an_endless_loop():
    parent = subprocess.Popen(
        [sys.executable, "-c", ORPHAN], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    status = Path(f"/proc/{int(parent.stdout.readline())}/status")
    assert "State:" in status.read_text()
    parent.communicate("now\n")
    deadline = time.monotonic() + 60
    while status.exists() and "State:\tZ" not in status.read_text() and time.monotonic() < deadline:
        time.sleep(0.02)
    assert not status.exists() or "State:\tZ" in status.read_text()


def test_a_child_is_as_patient_with_a_server_as_the_command_that_has_reached_it():
    retried("s3://known", int)
    of_its_own = DecodeLimits(max_bytes=65 * 2**20)  # a child that begins now
    for server, is_tried_again in (("s3://known", True), ("s3://silent", False)):
        delay_s = sandboxed(of_its_own, seconds_to_wait, server, ConnectionError("refused"), 0, 60.0)
        assert (delay_s is not None) == is_tried_again


def test_many_calls_are_answered_in_order_by_several_children(tmp_path):
    for number in range(16):
        cv2.imwrite(str(tmp_path / f"{number}.png"), np.full((2, 3), number, np.uint8))
    paths = [str(tmp_path / f"{number}.png") for number in range(17)]
    *found, missing = each_sandboxed(LIMITS, read_image, paths, num_threads=3)
    assert [image.max() for image in found] == [*range(16)]
    assert isinstance(missing, UnitError)


def test_threads_keep_their_own_children_and_with_them_their_open_videos():
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other:
        together = [each.submit(sandboxed, LIMITS, time.sleep, 1) for each in (one, other)]
        assert [each.result() for each in together] == [None, None]
        pids = [each.submit(sandboxed, LIMITS, os.getpid).result() for each in (one, other) * 2]
    assert pids[0] == pids[2] != pids[1] == pids[3]
