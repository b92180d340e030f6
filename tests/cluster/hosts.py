"""Simulates separate hosts with temporary network namespaces.

Each host links to two bridges: one for NATS traffic and one for node-to-node traffic. The bridges
have their own namespace and no route to the outside.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final, Literal

import pytest

from cluster.nodes import Member, cluster
from maxwell.cluster.transport.local_server import find_server

NETWORK: Final = "192.0.2"
"""Reserved for documentation by RFC 5737."""
PORT: Final = 4222
ROUTES: Final = 6222
_numbers: Final = count()

Cable = Literal["engine", "nodes"]


class Hosts:
    """Simulated hosts connected to two bridges."""

    def __init__(self) -> None:
        self._name = f"mx{os.getpid()}-{next(_numbers)}"
        self._switches = f"{self._name}-net"
        self.addresses: dict[str, str] = {}

    def plug(self) -> None:
        """Creates the bridges, or skips the test if that is not permitted."""
        try:
            _ip("netns", "add", self._switches)
        except (OSError, subprocess.CalledProcessError) as error:
            said = getattr(error, "stderr", "") or error
            pytest.skip(f"no network namespaces here: {str(said).strip()}")
        for switch in ("engine", "nodes"):
            self._in_net("link", "add", switch, "type", "bridge")
            self._in_net("link", "set", switch, "up")

    def add(self, name: str) -> None:
        """Creates a host's network namespace and links it to both bridges."""
        space, number = self.space(name), len(self.addresses) + 1
        own = f"{NETWORK}.{number}"
        _ip("netns", "add", space)
        self.addresses[name] = own
        _ip("-n", space, "link", "set", "lo", "up")
        for cable in ("engine", "nodes"):
            end = _end(name, cable)
            _ip("-n", space, "link", "add", cable, "type", "veth", "peer", end, "netns",
                self._switches)  # fmt: skip
            self._in_net("link", "set", end, "master", cable, "up")
            _ip("-n", space, "link", "set", cable, "up")
        _ip("-n", space, "address", "add", f"{own}/24", "dev", "engine")

    def know(self, *names: str) -> None:
        """Routes traffic between the named hosts over the node-to-node bridge."""
        for name in names:
            for other in names:
                if other != name:
                    to, own = self.addresses[other], self.addresses[name]
                    _ip("-n", self.space(name), "route", "add", to, "dev", "nodes", "src", own)

    def cut(self, name: str, *cables: Cable) -> None:
        """Takes a host's links down."""
        for cable in cables:
            self._in_net("link", "set", _end(name, cable), "down")

    def join(self, name: str, *cables: Cable) -> None:
        """Brings a host's links back up."""
        for cable in cables:
            self._in_net("link", "set", _end(name, cable), "up")

    def space(self, name: str) -> str:
        """Returns the name of a host's network namespace."""
        return f"{self._name}-{name}"

    def on(self, name: str) -> tuple[str, ...]:
        """Returns the command prefix that runs a program on a host."""
        return ("nsenter", f"--net=/run/netns/{self.space(name)}", "--")

    def remove(self) -> None:
        """Deletes all of the namespaces."""
        for space in (*map(self.space, self.addresses), self._switches):
            with suppress(OSError, subprocess.CalledProcessError):
                _ip("netns", "delete", space)

    def _in_net(self, *words: str) -> None:
        _ip("-n", self._switches, *words)


def _end(name: str, cable: str) -> str:
    return f"{cable}-{name}"


def _ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True, capture_output=True, text=True)


class Server:
    """A NATS server in its own network namespace."""

    def __init__(self, hosts: Hosts, folder: Path, name: str, names: list[str]) -> None:
        self.name = name
        self.store = folder / name
        self.url = f"nats://{hosts.addresses[name]}:{PORT}"
        self._log = folder / f"{name}.log"
        self._file = folder / f"{name}.conf"
        routes = json.dumps([f"nats://{hosts.addresses[one]}:{ROUTES}" for one in names])
        self._file.write_text(
            f'server_name: "{name}"\nlisten: "{hosts.addresses[name]}:{PORT}"\n'
            f"jetstream {{ store_dir: {json.dumps(str(self.store))}, sync_interval: always }}\n"
            f'cluster {{ name: "maxwell", listen: "{hosts.addresses[name]}:{ROUTES}"\n'
            f"  routes: {routes} }}\n"
        )
        self._words = [*hosts.on(name), str(find_server()), "-c", str(self._file)]

    def start(self) -> None:
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(self._words, stdout=log, stderr=log, process_group=0)

    def kill(self) -> None:
        """Kills the server to simulate a crash."""
        self.process.kill()
        self.process.wait(60)


class World:
    """Three servers and three nodes, each in its own network namespace."""

    def __init__(self, hosts: Hosts, servers: list[Server], members: list[Member]) -> None:
        self.hosts, self.servers, self.members = hosts, servers, members


@contextmanager
def world(folder: Path, *options: str) -> Iterator[World]:
    """Runs servers `s1` to `s3` and nodes `a`, `b` and `c`, and cleans up on exit."""
    hosts = Hosts()
    with ExitStack() as stack:
        stack.callback(hosts.remove)
        hosts.plug()
        names = ["s1", "s2", "s3"]
        nodes = ["a", "b", "c"]
        for name in (*names, *nodes):
            hosts.add(name)
        hosts.know(*nodes)
        servers = [Server(hosts, folder, name, names) for name in names]
        for server in servers:
            server.start()
            stack.callback(server.kill)
        url = ",".join(server.url for server in servers)
        inside = {name: hosts.on(name) for name in nodes}
        members = stack.enter_context(
            cluster(folder, *nodes, options=options, url=url, inside=inside)
        )
        yield World(hosts, servers, members)
