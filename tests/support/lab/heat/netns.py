"""Gives each test process a network namespace if permitted, otherwise a loopback port.

A bridge in a separate namespace connects them. Each namespace is held open by a sleeping process,
so nothing remains on the host. Packet loss uses `tc netem` if available, otherwise the node's
transport.
"""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Generator
from contextlib import contextmanager
from typing import NamedTuple

PORT = 7_411
LOSS_PERCENT = 10


class Endpoint(NamedTuple):
    """The network configuration of one test process."""

    prefix: tuple[str, ...]
    """Command prefix that enters the network namespace."""
    address: str
    loss: str
    """Value for `--loss`; 0 if the kernel drops packets instead."""


def free_ports(count: int) -> list[int]:
    """Returns currently unused loopback UDP ports."""
    sockets = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(count)]
    for s in sockets:
        s.bind(("127.0.0.1", 0))
    ports = [int(s.getsockname()[1]) for s in sockets]
    for s in sockets:
        s.close()
    return ports


def permitted() -> bool:
    """Whether this process may make network namespaces with a bridge."""
    line = "ip link add dev bridge0 type bridge && ip link add name veth0 type veth peer name veth1"
    try:
        return _run("unshare", "-n", "sh", "-c", line)
    except OSError:
        return False


@contextmanager
def endpoints(count: int) -> Generator[list[Endpoint]]:
    """Creates network endpoints for `count` processes."""
    if not permitted():
        yield [Endpoint((), f"127.0.0.1:{port}", f"0.{LOSS_PERCENT}") for port in free_ports(count)]
        return
    holders = [subprocess.Popen(["unshare", "-n", "sleep", "3600"]) for _ in range(count + 1)]
    try:
        yield _connect([holder.pid for holder in holders])
    finally:
        for holder in holders:
            holder.kill()
        for holder in holders:
            holder.wait(10)


def _connect(pids: list[int]) -> list[Endpoint]:
    hub, *nodes = pids
    for pid in pids:
        _await_namespace(pid)
    _run_in_namespace(hub, "ip", "link", "add", "dev", "bridge0", "type", "bridge")
    _run_in_namespace(hub, "ip", "link", "set", "dev", "bridge0", "up")
    found: list[Endpoint] = []
    for i, pid in enumerate(nodes, start=1):
        outer, inner = f"hub{i}", f"node{i}"
        _run_in_namespace(
            hub, "ip", "link", "add", "name", outer, "type", "veth", "peer", "name", inner
        )
        _run_in_namespace(hub, "ip", "link", "set", "dev", inner, "netns", str(pid))
        _run_in_namespace(hub, "ip", "link", "set", "dev", outer, "master", "bridge0", "up")
        _run_in_namespace(pid, "ip", "addr", "add", f"10.77.0.{i}/24", "dev", inner)
        _run_in_namespace(pid, "ip", "link", "set", "dev", inner, "up")
        enter = ("nsenter", "-t", str(pid), "-n")
        lossy = _run(
            *enter, "tc", "qdisc", "add", "dev", inner, "root", "netem", "loss", f"{LOSS_PERCENT}%"
        )
        found.append(Endpoint(enter, f"10.77.0.{i}:{PORT}", "0" if lossy else f"0.{LOSS_PERCENT}"))
    return found


def _await_namespace(pid: int) -> None:
    """Waits until process `pid` has entered its new network namespace."""
    here, there = "$(readlink /proc/self/ns/net)", f"$(readlink /proc/{pid}/ns/net)"
    line = f'until [ "{here}" != "{there}" ]; do :; done'
    assert _run("timeout", "20", "sh", "-c", line), "failed to create the namespace"


def _run_in_namespace(pid: int, *command: str) -> None:
    assert _run("nsenter", "-t", str(pid), "-n", *command), command


def _run(*command: str) -> bool:
    return subprocess.run(command, capture_output=True, check=False).returncode == 0
