"""A cache for threads that often want the same result at the same time."""

from collections.abc import Callable, Hashable
from functools import lru_cache
from threading import Lock
from typing import Generic, TypeVar

Key = TypeVar("Key", bound=Hashable)
Result = TypeVar("Result")


class Once(Generic[Key, Result]):
    """A thread-safe LRU cache of a function. Concurrent calls with the same key compute the result only once."""

    def __init__(self, function: Callable[[Key], Result], maxsize: int) -> None:
        self._function = function
        self._lock = Lock()
        self._cell = lru_cache(maxsize=maxsize)(lambda _: (Lock(), list[Result]()))

    def __call__(self, key: Key) -> Result:
        """Returns the function's result for `key`, computing it unless it is cached."""
        with self._lock:
            lock, result = self._cell(key)
        with lock:
            if not result:
                result.append(self._function(key))
        return result[0]
