"""The settings of property-based tests, and strategies that damage a valid input."""

import os
from collections.abc import Sequence
from typing import Any, AnyStr

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st

FUZZED = int(os.environ.get("GWM_FUZZ", "0"))
"""The number of random examples with which each property is fuzzed, instead of tested with a few seeded ones."""
ODD_WORDS = (
    "",
    "x",
    "0",
    "-1",
    "0.5",
    "1.2.3",
    "1e30",
    "1e999",
    "nan",
    "é",
    "\0",
    " ",
    "\n",
    ",",
    ":",
    "<",
    '"',
)
ODD_BYTES = (b"", b"\0", b"\1", b"\x7f", b"\xff", b"\xff" * 4, b"\0" * 4, b"7" * 7)
ODD_VALUES = st.recursive(
    st.sampled_from([None, True, "", "x", "7", -1, 0, 1, 2.5, 40, 1e30, 10**400, float("nan")]),
    lambda inner: (
        st.lists(inner, max_size=6) | st.dictionaries(st.sampled_from(["id", "size", "counts"]), inner)
    ),
    max_leaves=6,
)


def seeded(num_examples: int) -> settings:
    """The settings of a property that is tested with so many examples, unless it is fuzzed."""
    return settings(
        max_examples=FUZZED or num_examples,
        derandomize=not FUZZED,
        database=None,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
    )


SEEDED = seeded(25)


@st.composite
def spliced(draw: st.DrawFn, valid: AnyStr, pieces: Sequence[AnyStr]) -> AnyStr:
    """A text or bytes in which up to three short stretches are replaced, and which may be cut off."""
    for _ in range(draw(st.integers(1, 3))):
        start = draw(st.sampled_from(range(len(valid) + 1)))
        piece = draw(st.sampled_from(pieces))
        valid = valid[:start] + piece + valid[start + draw(st.sampled_from([len(piece), 0, 1, 4])) :]
    return valid[: draw(st.sampled_from([None, None, None, len(valid) // 2]))]


@st.composite
def with_odd_value(draw: st.DrawFn, content: Any) -> Any:
    """A copy of parsed JSON in which one value, at any depth, is missing or odd."""
    if not content or not isinstance(content, dict | list) or draw(st.sampled_from(range(6))) == 5:
        return draw(ODD_VALUES)
    changed = content.copy()
    key = draw(st.sampled_from([*content] if isinstance(content, dict) else range(len(content))))
    if draw(st.sampled_from(range(8))) == 7:
        del changed[key]
    else:
        changed[key] = draw(with_odd_value(content[key]))
    return changed
