import itertools
import threading

import pytest
import torch

from gwm_model.cores import MOST_AT_ONCE, chained_on_all_cores, on_all_cores


@pytest.fixture
def four_threads():
    before = torch.get_num_threads()
    torch.set_num_threads(4)
    yield
    torch.set_num_threads(before)


@pytest.mark.usefixtures("four_threads")
def test_each_core_has_its_own():
    together = threading.Barrier(4, timeout=60)

    def compute(number: int) -> tuple[int, int]:
        together.wait()  # breaks unless four are at work at a time
        return number, torch.get_num_threads()

    assert list(on_all_cores(compute, range(8))) == [(number, 1) for number in range(8)]
    assert torch.get_num_threads() == 4


@pytest.mark.usefixtures("four_threads")
def test_few_share_all_cores():
    assert list(on_all_cores(lambda _: torch.get_num_threads(), range(2))) == [2, 2]
    assert list(on_all_cores(lambda _: torch.get_num_threads(), range(1))) == [4]


def test_memory_has_a_bound():
    before, at_work, most = torch.get_num_threads(), 0, 0
    lock, together = threading.Lock(), threading.Barrier(MOST_AT_ONCE, timeout=60)

    def compute(_: int) -> None:
        nonlocal at_work, most
        with lock:
            at_work += 1
            most = max(most, at_work)
        together.wait()  # on a busy machine, each could else end before the next begins
        with lock:
            at_work -= 1

    torch.set_num_threads(3 * MOST_AT_ONCE)
    try:
        list(on_all_cores(compute, range(12 * MOST_AT_ONCE)))
    finally:
        torch.set_num_threads(before)
    assert most == MOST_AT_ONCE


@pytest.mark.usefixtures("four_threads")
def test_what_one_raises_ends_the_others_and_gives_the_threads_back():
    def compute(number: int) -> int:
        return 1 // (number - 1)

    with pytest.raises(ZeroDivisionError):
        list(on_all_cores(compute, range(3)))
    assert torch.get_num_threads() == 4


@pytest.mark.usefixtures("four_threads")
def test_overlapping_callers_give_all_threads_back():
    first, second = on_all_cores(str, range(2)), on_all_cores(str, range(2))
    assert [next(first), next(second), *first, *second] == ["0", "0", "1", "1"]
    assert torch.get_num_threads() == 4


@pytest.mark.usefixtures("four_threads")
def test_long_items_give_their_results_on_the_way_and_stop_when_nobody_listens():
    def compute(name: str):
        return ((name, number) for number in itertools.count())

    made = chained_on_all_cores(compute, "ab")
    assert [next(made), next(made)] == [("a", 0), ("a", 1)]
    made.close()  # it waits for both endless items
    assert torch.get_num_threads() == 4
    assert [*chained_on_all_cores(range, [2, 0, 3])] == [0, 1, 0, 1, 2]
