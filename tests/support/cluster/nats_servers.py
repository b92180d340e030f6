"""Local NATS servers that form one cluster."""

import socket
from pathlib import Path

from maxwell.cluster.transport.local_nats_server import LocalServer


def local_servers(directory: Path, count: int) -> list[LocalServer]:
    """Returns unstarted servers configured as one NATS cluster."""
    ports = [_free_port() for _ in range(count)]
    return [
        LocalServer(
            directory / f"nats-{index}", name=f"s{index}", ports=[*ports[index:], *ports[:index]]
        )
        for index in range(count)
    ]


def _free_port() -> int:
    """Returns an unused port. Servers need each other's ports before they start."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]
