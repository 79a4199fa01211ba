"""Each folder here has small outputs of the commit that it is named after. These files never change."""

from collections.abc import Iterator

import pytest

from tests.helpers.shortcuts import taking_shortcuts


@pytest.fixture(autouse=True, scope="module")
def _shortcuts() -> Iterator[None]:
    with taking_shortcuts():
        yield
