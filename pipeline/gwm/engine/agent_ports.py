"""Lets a local Ray start on a busy machine, by choosing the ports of its agents beforehand.

Otherwise its node waits for the agents to choose them, and crashes if they take more than 15 s. Ray has no setting
for that time.
"""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from gwm.engine import ray_hooks

PORTS = ("metrics_agent_port", "metrics_export_port", "runtime_env_agent_port")
"""The parameters of a node for the ports that it uses."""
DASHBOARDS_PORT, NO_SERVICE = "dashboard_agent_listen_port", -1
"""The port that only a dashboard uses. The node always reads it from a file, in which -1 means that there is none."""


@contextmanager
def without_waiting_for_agents() -> Iterator[None]:
    """Gives each node that this process starts within this context its agents' ports."""
    if not ray_hooks.OF_START.are_there():
        yield
        return
    node_class = import_module("ray._private.node").Node
    start_raylet, persist_port = node_class.start_raylet, import_module("ray._raylet").persist_port

    def start_with_ports(node: Any, *arguments: Any, **options: Any) -> None:
        if ray_hooks.OF_START.are_there(node):
            node._ray_params.update(**{name: _unused_port() for name in PORTS})
            persist_port(node.get_session_dir_path(), node.node_id, DASHBOARDS_PORT, NO_SERVICE)
        start_raylet(node, *arguments, **options)

    node_class.start_raylet = start_with_ports
    try:
        yield
    finally:
        node_class.start_raylet = start_raylet


def _unused_port() -> int:
    """Returns a free port. A closed connection keeps the system from giving it to anybody else for a minute."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()
        return int(server.getsockname()[1])
