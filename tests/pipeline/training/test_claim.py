"""A training's claim ends with the training."""

import threading
from typing import Any

import pytest

from gwm.common import local_ray
from gwm.engine import shares
from gwm.engine.waiting import Need
from gwm.training import claim
from tests.helpers.simulated_cluster import SimulatedCluster


def test_a_slow_renewal_leaves_no_claim_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    SimulatedCluster(monkeypatch).add("cpu", 1)
    monkeypatch.setattr(local_ray, "is_own", False)
    monkeypatch.setattr(claim, "shared_state", lambda: None)
    monkeypatch.setattr(claim, "SECONDS_BETWEEN_LOOKS", 0.01)
    is_asking, has_answer = threading.Event(), threading.Event()

    class SlowGroup:
        need, has_asked = Need("training", 1, 2.0, 0.0), True

        def is_placed(self) -> bool:
            is_asking.set()
            return has_answer.wait()

    group: Any = SlowGroup()
    with claim.claiming(group):
        is_asking.wait()
    (renewer,) = (thread for thread in threading.enumerate() if thread.name == "gwm-claim")
    has_answer.set()
    renewer.join()
    assert not shares._claims()
