"""Each folder here has small outputs of the commit that it is named after. These files never change."""

from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from tests.helpers.shortcuts import taking_shortcuts


@pytest.fixture(autouse=True, scope="module")
def _shortcuts(request: pytest.FixtureRequest) -> Iterator[None]:
    """The test of released signatures takes none, as they replace methods."""
    with nullcontext() if request.path.name == "test_programs.py" else taking_shortcuts():
        yield
