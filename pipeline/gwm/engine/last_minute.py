"""Turns running totals into the figures of the last minute, which `gwm status` and MLflow show."""

import time
from collections import deque
from collections.abc import Mapping

RECENT_S = 60.0

Totals = Mapping[str, float]


class Window:
    """Tells how much some running totals have grown in the last minute."""

    def __init__(self) -> None:
        self._seen = deque[tuple[float, Totals]]()

    def growth(self, totals: Totals) -> tuple[dict[str, float], float]:
        """Takes the current totals; returns their growth, and the seconds that it took. The first call has neither."""
        now_s = time.monotonic()
        self._seen.append((now_s, totals))
        while len(self._seen) > 2 and self._seen[1][0] <= now_s - RECENT_S:
            self._seen.popleft()
        then_s, earlier = self._seen[0]
        return {
            name: max(0.0, each - earlier.get(name, 0.0)) for name, each in totals.items()
        }, now_s - then_s
