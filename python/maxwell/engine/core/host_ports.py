"""Chooses and binds the host's loopback ports that jobs publish."""

from __future__ import annotations

import errno
import os
import re
import secrets
import socket
from contextlib import ExitStack
from itertools import chain
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.runtimes.command.job_listeners import BACKLOG

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.config import NodeConfig, ProcessConfig

CHOSEN_PORTS: Final = range(61_000, 65_536)
"""Above Linux's default ephemeral range, from which gateways and `maxwell up --port 0` get theirs.

A client that still has the address of such a server would send its token to the job.
"""
WEB_UI_PORT: Final = 7654
"""A page from this port could read the login that a browser has stored for the web UI."""


def listen_on(host_port: int, port: int) -> socket.socket:
    """Binds `host_port` for the sandbox's `port`, or raises `ConfigError`."""
    hint = f"choose another host port with HOST_PORT:{port}, or any free one with 0:{port}"
    if host_port == WEB_UI_PORT:
        raise ConfigError(f"publish: port {host_port} is reserved for the node's API", hint=hint)
    try:
        return _listen(host_port)
    except OSError as error:
        raise ConfigError(
            f"publish: failed to listen on 127.0.0.1:{host_port}: {os.strerror(error.errno or 0)}",
            hint=hint,
        ) from error


def listen_on_free_port(node: NodeConfig, preferred: int | None) -> socket.socket:
    """Binds one of `CHOSEN_PORTS`, or raises `ConfigError`."""
    # A provider, collector or node that is down leaves its port free, but still gets credentials.
    addresses = " ".join((*os.environ.values(), *node.tenant_hosts))
    configured = set(map(int, re.findall(r":([0-9]{5})\b", addresses)))
    start = secrets.randbelow(len(CHOSEN_PORTS))
    reason = f"all ports from {CHOSEN_PORTS[0]} to {CHOSEN_PORTS[-1]} are in use"
    for port in chain([preferred or 0], CHOSEN_PORTS[start:], CHOSEN_PORTS[:start]):
        if port in CHOSEN_PORTS and port not in configured:
            try:
                return _listen(port)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    reason = os.strerror(error.errno or 0)
                    break
    raise ConfigError(
        f"publish: failed to listen on a free port: {reason}",
        hint="try again after some jobs have exited",
    )


def check_ports(processes: Iterable[ProcessConfig]) -> None:
    """Raises `ConfigError` unless the processes that start at once can all bind their ports."""
    owners: dict[int, str] = {}
    with ExitStack() as stack:
        for process in processes:
            for mapping in () if process.is_tenant or process.start_after_ns else process.publish:
                if not (host_port := mapping.fixed_port):
                    continue
                if (owner := owners.setdefault(host_port, process.name)) != process.name:
                    raise ConfigError(
                        f"publish: {owner!r} and {process.name!r} both use host port {host_port}",
                        code="MX1009",
                        hint=f"use 0:{mapping.port}, which gives each job a free port",
                    )
                stack.enter_context(listen_on(host_port, mapping.port))


def _listen(port: int) -> socket.socket:
    listener = socket.create_server(("127.0.0.1", port), backlog=BACKLOG)
    listener.setblocking(False)
    return listener
