"""Servers that the tests start at the same moment never get the same port."""

import pytest

from tests.helpers.servers import free_port, ports_of


@pytest.mark.parametrize("num_workers", [1, 3, 64])
def test_no_two_workers_share_a_port(num_workers: int) -> None:
    ports = [port for worker in range(num_workers) for port in ports_of(worker, num_workers)]
    assert ports
    assert len(set(ports)) == len(ports)


def test_a_port_that_nobody_has_bound_yet_is_not_given_out_again() -> None:
    ports = [free_port() for _ in range(20)]
    assert len(set(ports)) == len(ports)
