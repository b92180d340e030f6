"""Local addresses for the hosts of a cluster's bundles."""

from __future__ import annotations

import secrets
import socket
from contextlib import ExitStack, suppress
from pathlib import Path


def local_hosts(*names: str, host: str = "127.0.0.1") -> list[str]:
    """Returns a `NAME=HOST:PORT` for each name, whose two ports are free.

    They are not ephemeral, because any connection could take such a port while a server is down.
    """
    first_ephemeral = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    hosts: list[str] = []
    with ExitStack() as stack:
        while len(hosts) < len(names):
            port = secrets.choice(range(first_ephemeral // 2, first_ephemeral - 1, 2))
            with suppress(OSError):
                stack.enter_context(socket.create_server((host, port)))
                stack.enter_context(socket.create_server((host, port + 1)))
                hosts.append(f"{names[len(hosts)]}={host}:{port}")
    return hosts
