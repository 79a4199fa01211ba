"""Frames are made once and kept on the disk, as long as the run lives and the disk has room."""

import multiprocessing
import os
import shutil
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from io import FileIO
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch.distributed

from gwm.common.errors import GwmError
from gwm.training.sample_cache import CachedFrame, SampleCache, nameless_file, shared_by_machine


def sample_of(frame_id: int) -> CachedFrame:
    generator = np.random.default_rng(frame_id)
    return CachedFrame(
        image=generator.integers(0, 255, (3, 8, 8), dtype=np.uint8),
        features=[generator.normal(size=(4, 2, 2)).astype(np.float16) for _ in range(2)],
        flow=generator.normal(size=(2, 2, 4, 4)).astype(np.float16),
        has_flow=np.array([True, frame_id > 0]),
    )


def made_by(caches: list[SampleCache], wanted: list[int]) -> list[int]:
    """Which of the wanted frames were made, when the caches are asked in turn."""
    made: list[int] = []

    def make(frame_id: int) -> CachedFrame:
        made.append(frame_id)
        return sample_of(frame_id)

    for number, frame_id in enumerate(wanted):
        found = caches[number % len(caches)].get(frame_id, make)
        for expected, array in zip(sample_of(frame_id).arrays(), found.arrays(), strict=True):
            assert np.array_equal(array, expected)
    return made


def exit_code(work: Callable[..., None], *arguments: object) -> int | None:
    """That of a process that does the work."""
    process = multiprocessing.get_context("fork").Process(target=work, args=arguments)
    process.start()
    process.join()
    return process.exitcode


def test_frames_beyond_the_limit_are_made_each_time(tmp_path: Path) -> None:
    frame_bytes = sum(array.nbytes for array in sample_of(0).arrays()) + 1
    two, none = (SampleCache(nameless_file(str(tmp_path)), limit) for limit in (2 * frame_bytes, 0))
    assert made_by([two], [0, 1, 4, 0, 1, 4]) == [0, 1, 4, 4]
    assert made_by([none], [1, 1]) == [1, 1]


def test_a_disk_without_room_keeps_no_more_frames(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert made_by([SampleCache(FileIO("/dev/full", "r+"), 10**6)], [1, 2, 1, 2]) == [1, 2, 1, 2]
    cache = SampleCache(nameless_file(str(tmp_path)), 10**6)
    assert made_by([cache], [1, 1]) == [1]
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=512))
    assert made_by([cache], [2, 2, 1]) == [2, 2]


class SlowToSeek(FileIO):
    """A file that lets other threads run between a seek and what follows it."""

    def seek(self, offset: int, whence: int = 0) -> int:
        """Seeks, and waits."""
        position = super().seek(offset, whence)
        time.sleep(0.001)
        return position


def test_two_threads_get_and_keep_the_right_frames(tmp_path: Path) -> None:
    """As on a GPU, where one makes the next batch while the other validates."""
    cache = SampleCache(SlowToSeek(tmp_path / "cache", "w+"), 10**6)
    wanted = [[*range(20)], [*range(20, 40)]]
    with ThreadPoolExecutor(2) as threads:
        assert [*threads.map(lambda own: made_by([cache], own * 2), wanted)] == wanted
    assert made_by([cache], [*range(40)]) == []


def train_as_rank(number: int, folder: Path) -> None:
    torch.distributed.init_process_group(
        "gloo", init_method=f"file://{folder}/store", rank=number, world_size=2
    )
    cache = SampleCache(shared_by_machine(nameless_file(str(folder / "cache")), machine=0), 10**6)
    assert made_by([cache], [number]) == [number]
    torch.distributed.barrier()
    assert made_by([cache], [0, 1, 2 + number]) == [2 + number]
    torch.distributed.barrier()


def test_a_kept_frame_is_never_made_again_by_any_rank_of_the_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    context = multiprocessing.get_context("fork")
    ranks = [context.Process(target=train_as_rank, args=(number, tmp_path)) for number in range(2)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
    assert [rank.exitcode for rank in ranks] == [0, 0]
    assert not list((tmp_path / "cache").iterdir())


def killed_while_writing(cache: SampleCache) -> None:
    """The first half of frame 1 reaches the disk."""
    write, written = cache.file.write, []

    def write_half(array: memoryview) -> int:
        if len(written) == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        written.append(write(array))
        return written[-1]

    cache.file.write = write_half
    cache.get(1, sample_of)


def test_a_killed_process_leaves_neither_half_a_frame_nor_a_file(tmp_path: Path) -> None:
    cache, other = (SampleCache(nameless_file(str(tmp_path)), 10**6) for _ in range(2))
    assert made_by([cache], [3]) == [3]
    assert exit_code(killed_while_writing, cache) == -signal.SIGKILL
    assert made_by([cache], [2, 1, 3]) == [2, 1]
    assert made_by([other], [3, 3]) == [3]  # another run, which sees the same frames
    cache.file.close()
    assert made_by([other], [3]) == []
    assert not list(tmp_path.iterdir())


def keep_frames_as_another_user() -> None:
    if os.getuid() == 0:
        os.setuid(65534)
    assert made_by([SampleCache(nameless_file(None), 10**6)], [1, 1]) == [1]


def test_a_user_who_may_not_write_the_cache_folder_keeps_frames_elsewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    nameless_file(None).close()
    (tmp_path / "gwm").chmod(0o500)
    assert exit_code(keep_frames_as_another_user) == 0
    (tmp_path / "file").touch()
    with pytest.raises(GwmError, match="not a folder"):
        nameless_file(str(tmp_path / "file"))
