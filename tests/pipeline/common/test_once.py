"""Threads that want the same result at the same time compute it once."""

import time
from concurrent.futures import ThreadPoolExecutor

from gwm.common.once import Once


def test_each_key_is_computed_once() -> None:
    computed = []

    def read(name: str) -> str:
        computed.append(name)
        time.sleep(0.02)
        return name.upper()

    with ThreadPoolExecutor(8) as threads:
        assert "".join(threads.map(Once(read, 2), "abababab")) == "ABABABAB"
    assert sorted(computed) == ["a", "b"]
