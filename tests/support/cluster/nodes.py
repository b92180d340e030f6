"""Runs test clusters as local processes with a private JetStream server."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import MappingProxyType

from maxwell.client.sync import SyncNode, connect_sync
from maxwell.cluster.node_api_models import ClusterNode, drain, nodes
from maxwell.cluster.transport.local_nats_server import LocalServer
from support.node_process import NodeProcess
from support.program import await_true, children_of

URGENT = 0.51
"""Just above the default urgency, so that a job starts even if every core is busy."""


class Member(NodeProcess):
    """A cluster node subprocess.

    Args:
        state: the state directory, whose base name is the node name.
        url: the NATS URL.
        options: arguments for `maxwell up`.
        has_page: whether to serve the web UI.
        inside: a command prefix, for example to enter a namespace.
    """

    def __init__(
        self,
        state: Path,
        url: str,
        *options: str,
        has_page: bool = False,
        inside: tuple[str, ...] = (),
    ) -> None:
        web_options = ["--port", "0"] if has_page else ["--no-web-ui"]
        cluster_options = ("--join", url, "--name", state.name)
        super().__init__(state, *web_options, "--cells", "1", *cluster_options, inside=inside)
        self._options = options or ("--budget", "100kJ")

    def start(self, *options: str) -> None:
        """Starts the node, with `options` instead of its usual ones if there are any."""
        super().start(*(options or self._options))
        self.client: SyncNode = connect_sync(self.state)

    def await_joined(self, state: str = "up") -> None:
        await_true(f"{self.name} has joined", lambda: self._has_joined(state))

    def _has_joined(self, state: str) -> bool:
        if not self.is_ready():
            return False
        return any(node.is_here and node.state == state for node in self.nodes().values())

    def nodes(self) -> dict[str, ClusterNode]:
        return {node.name: node for node in self.client.ask(nodes())}

    def has_lease(self) -> bool:
        return bool(self.nodes()[self.name].has_lease)

    def lose_power(self) -> None:
        """Kills the node and all of its descendants, none of which sees another's death."""
        _freeze(self.process.pid)
        for pid in reversed(tree(self.process.pid)):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def stop(self, number: int = signal.SIGTERM) -> int:
        self.client.close()
        return super().stop(number)


def _freeze(pid: int) -> None:
    """Stops a process before its children, so that it cannot start or continue any."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGSTOP)
    for child in children_of(pid):
        _freeze(child)


def set_draining(members: list[Member], *names: str, on: bool) -> None:
    """Starts or cancels drains, and waits until every node has seen the change."""
    for member in members:
        if member.name in names:
            member.client.ask(drain(member.name, on=on))
    state = "draining" if on else "up"
    await_true(
        f"{names} are {state}",
        lambda: all(m.nodes()[name].state == state for m in members for name in names),
    )


@contextmanager
def placing_on(target: Member, members: list[Member]) -> Iterator[None]:
    """Sends new jobs to one node by draining the others, which must have no jobs yet."""
    others = [member.name for member in members if member is not target]
    set_draining(members, *others, on=True)
    yield
    set_draining(members, *others, on=False)


def tree(pid: int) -> list[int]:
    """Returns the PIDs of a process and its descendants."""
    found = [pid]
    for parent in found:
        found += children_of(parent)
    return found


@contextmanager
def cluster(
    directory: Path,
    *names: str,
    options: tuple[str, ...] = (),
    url: str = "",
    has_page: bool = False,
    inside: Mapping[str, tuple[str, ...]] = MappingProxyType({}),
    options_of: Mapping[str, tuple[str, ...]] = MappingProxyType({}),
) -> Iterator[list[Member]]:
    """Starts nodes, waits until they discover each other, and stops them on exit."""
    with ExitStack() as stack:
        url = url or stack.enter_context(LocalServer(directory / "nats")).url
        members = [
            Member(
                directory / name,
                url,
                *options_of.get(name, options),
                has_page=has_page,
                inside=inside.get(name, ()),
            )
            for name in names
        ]
        for member in members:
            member.start()
            stack.callback(member.stop)
        for member in members:
            member.await_joined()
        await_true("all are known", lambda: all(len(m.nodes()) == len(names) for m in members))
        yield members
