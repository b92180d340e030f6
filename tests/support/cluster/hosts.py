"""Simulates separate hosts with temporary network namespaces.

Each host links to two bridges: one for NATS traffic and one for node-to-node traffic. The bridges
have their own namespace and no route to the outside.
"""

from __future__ import annotations

import ctypes
import json
import os
import subprocess
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from types import MappingProxyType
from typing import Final, Literal

import pytest

from maxwell.cluster.transport.local_nats_server import find_server
from support.cluster.nodes import Member, cluster
from support.cluster.replicated_cluster import await_heartbeats, await_replicated
from support.program import HANG_S

NETWORK: Final = "192.0.2"
"""Reserved for documentation by RFC 5737."""
PORT: Final = 4222
ROUTE_PORT: Final = 6222
CLONE_NEWNET: Final = 0x4000_0000
_numbers: Final = count()

Link = Literal["engine", "nodes"]


class Hosts:
    """Simulated hosts connected to two bridges."""

    def __init__(self) -> None:
        self._name = f"mx{os.getpid()}-{next(_numbers)}"
        self._bridge_namespace = f"{self._name}-net"
        self.addresses: dict[str, str] = {}

    def create_bridges(self) -> None:
        """Creates the bridges, or skips the test if that is not permitted."""
        try:
            _ip("netns", "add", self._bridge_namespace)
        except (OSError, subprocess.CalledProcessError) as error:
            output = getattr(error, "stderr", "") or error
            pytest.skip(f"no network namespaces here: {str(output).strip()}")
        for bridge in ("engine", "nodes"):
            self._bridge_ip("link", "add", bridge, "type", "bridge")
            self._bridge_ip("link", "set", bridge, "up")

    def add(self, name: str) -> None:
        """Creates a host's network namespace and links it to both bridges."""
        namespace, number = self.namespace(name), len(self.addresses) + 1
        own = f"{NETWORK}.{number}"
        _ip("netns", "add", namespace)
        self.addresses[name] = own
        _ip("-n", namespace, "link", "set", "lo", "up")
        for link in ("engine", "nodes"):
            veth = _veth_name(name, link)
            _ip("-n", namespace, "link", "add", link, "type", "veth", "peer", veth, "netns",
                self._bridge_namespace)  # fmt: skip
            self._bridge_ip("link", "set", veth, "master", link, "up")
            _ip("-n", namespace, "link", "set", link, "up")
        _ip("-n", namespace, "address", "add", f"{own}/24", "dev", "engine")

    def add_peer_routes(self, *names: str) -> None:
        """Routes traffic between the named hosts over the node-to-node bridge."""
        for name in names:
            for other in names:
                if other != name:
                    to, own = self.addresses[other], self.addresses[name]
                    _ip("-n", self.namespace(name), "route", "add", to, "dev", "nodes", "src", own)

    def disconnect(self, name: str, *links: Link) -> None:
        """Takes a host's links down."""
        for link in links:
            self._bridge_ip("link", "set", _veth_name(name, link), "down")

    def reconnect(self, name: str, *links: Link) -> None:
        """Brings a host's links back up."""
        for link in links:
            self._bridge_ip("link", "set", _veth_name(name, link), "up")

    def namespace(self, name: str) -> str:
        """Returns the name of a host's network namespace."""
        return f"{self._name}-{name}"

    def command_prefix(self, name: str) -> tuple[str, ...]:
        """Returns the command prefix that runs a program on a host."""
        return ("nsenter", f"--net=/run/netns/{self.namespace(name)}", "--")

    def call(self, name: str, function: Callable[[], object]) -> None:
        """Calls a function on a thread that is in a host's network namespace."""

        def enter_and_call() -> None:
            with Path("/run/netns", self.namespace(name)).open("rb") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0
            function()

        with ThreadPoolExecutor(1) as thread:
            thread.submit(enter_and_call).result()

    def remove(self) -> None:
        """Deletes all of the namespaces."""
        for namespace in (*map(self.namespace, self.addresses), self._bridge_namespace):
            with suppress(OSError, subprocess.CalledProcessError):
                _ip("netns", "delete", namespace)

    def _bridge_ip(self, *args: str) -> None:
        _ip("-n", self._bridge_namespace, *args)


def _veth_name(name: str, link: str) -> str:
    return f"{link}-{name}"


def _ip(*args: str) -> None:
    subprocess.run(["ip", *args], check=True, capture_output=True, text=True)


class Server:
    """A NATS server in its own network namespace."""

    def __init__(self, hosts: Hosts, directory: Path, name: str, names: list[str]) -> None:
        self.name = name
        self.store = directory / name
        self.url = f"nats://{hosts.addresses[name]}:{PORT}"
        self._log = directory / f"{name}.log"
        self._file = directory / f"{name}.conf"
        routes = json.dumps([f"nats://{hosts.addresses[one]}:{ROUTE_PORT}" for one in names])
        self._file.write_text(
            f'server_name: "{name}"\nlisten: "{hosts.addresses[name]}:{PORT}"\n'
            f"jetstream {{ store_dir: {json.dumps(str(self.store))}, sync_interval: always }}\n"
            f'cluster {{ name: "maxwell", listen: "{hosts.addresses[name]}:{ROUTE_PORT}"\n'
            f"  routes: {routes} }}\n"
        )
        self._argv = [*hosts.command_prefix(name), str(find_server()), "-c", str(self._file)]

    def start(self) -> None:
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(self._argv, stdout=log, stderr=log, process_group=0)

    def kill(self) -> None:
        """Kills the server to simulate a crash."""
        self.process.kill()
        self.process.wait(HANG_S)


class NamespacedCluster:
    """Three servers and three nodes, each in its own network namespace."""

    def __init__(self, hosts: Hosts, servers: list[Server], members: list[Member]) -> None:
        self.hosts, self.servers, self.members = hosts, servers, members

    def await_replicated(self) -> None:
        """Waits until every server has caught up."""
        url = ",".join(server.url for server in self.servers)
        self.hosts.call("a", lambda: await_replicated(url))

    def await_heartbeats(self) -> None:
        """Waits until every node has a fresh lease."""
        url = ",".join(server.url for server in self.servers)
        self.hosts.call("a", lambda: await_heartbeats(url, [one.name for one in self.members]))


@contextmanager
def namespaced_cluster(
    directory: Path, options_of: Mapping[str, tuple[str, ...]] = MappingProxyType({})
) -> Iterator[NamespacedCluster]:
    """Runs servers `s1` to `s3` and nodes `a`, `b` and `c`, and cleans up on exit."""
    hosts = Hosts()
    with ExitStack() as stack:
        stack.callback(hosts.remove)
        hosts.create_bridges()
        names = ["s1", "s2", "s3"]
        nodes = ["a", "b", "c"]
        for name in (*names, *nodes):
            hosts.add(name)
        hosts.add_peer_routes(*nodes)
        servers = [Server(hosts, directory, name, names) for name in names]
        for server in servers:
            server.start()
            stack.callback(server.kill)
        url = ",".join(server.url for server in servers)
        inside = {name: hosts.command_prefix(name) for name in nodes}
        members = stack.enter_context(
            cluster(directory, *nodes, options_of=options_of, url=url, inside=inside)
        )
        yield NamespacedCluster(hosts, servers, members)
