"""`maxwell demo --nodes`: a local cluster in which one node overheats.

The nodes, JetStream server and thermal controllers are real and run on loopback. Temperatures are
simulated from each node's power draw, with a fan failure on one node.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.client.sync import SyncNode, connect_sync
from maxwell.cluster.node_api_models import fail_fan, nodes
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.errors import MaxwellError, NodeError
from maxwell.records.api.state_dir import read_connection_info
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


NODE_CONFIG: Final = """[node]
cells = 1
budget = "100 kJ"

[heat]
sensor = "simulated"
peak = 75
"""
JOBS_PER_NODE: Final = 3
STARTUP_TIMEOUT_S: Final = 300
"""Startup timeout, long enough for first-run calibration."""
WARMUP_S: Final = 6
MIGRATION_TIMEOUT_S: Final = 90
POLL_INTERVAL_S: Final = 1.0


class ClusterSnapshot:
    """A snapshot of the demo cluster.

    Attributes:
        jobs: the number of running jobs, by node name.
    """

    def __init__(self, client: SyncNode) -> None:
        self._nodes = client.ask(nodes())
        self.jobs = Counter(process.node for process in client.processes() if process.pid)

    @property
    def line(self) -> str:
        return "   ".join(
            f"{node.name} {node.temperature_c or 0:3.0f} °C {self.jobs[node.name]:2} jobs"
            + ("" if node.heat in ("", "ok") else f" ({node.heat})")
            for node in self._nodes
        )


def run_demo(count: int, emit: Callable[[str], None]) -> bool:
    """Runs the demo and returns whether jobs migrated off the overheating node.

    It starts `count` nodes, and calls `emit` with each line of output.

    Raises:
        MaxwellError: a node or the server did not start.
    """
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="maxwell-demo-")))
        server = stack.enter_context(LocalServer(directory / "nats"))
        file = directory / "node.toml"
        file.write_text(NODE_CONFIG, encoding="utf-8")
        names = [f"node-{number}" for number in range(1, count + 1)]
        clients = [_start(stack, directory, name, file, server.url) for name in names]
        first, hot = clients[0], names[0]
        _wait(
            lambda: len(first.ask(nodes())) == count,
            STARTUP_TIMEOUT_S,
            "timed out waiting for the nodes to discover each other",
        )
        connection = read_connection_info(directory / hot)
        if connection is not None and connection.url:
            emit(f"web UI: {connection.url}?token={connection.token}")
        for _ in range(JOBS_PER_NODE * count):
            # Urgent jobs share cores instead of waiting for free ones.
            first.submit("samples:spin.wasm", funds="1 kJ", restart="lost", urgency=0.51)
        for snapshot in _poll(first, WARMUP_S):
            emit(snapshot.line)
        before = max(1, ClusterSnapshot(first).jobs[hot])
        first.ask(fail_fan(hot))
        emit(f"simulating a fan failure on {hot}")
        for snapshot in _poll(first, MIGRATION_TIMEOUT_S):
            emit(snapshot.line)
            if snapshot.jobs[hot] * 10 <= before and snapshot.jobs.total() == JOBS_PER_NODE * count:
                emit(f"{hot} migrated its jobs and is cooling down")
                return True
        emit(f"{hot} failed to migrate its jobs")
        return False


def _poll(client: SyncNode, duration_s: float) -> Iterator[ClusterSnapshot]:
    deadline = SYSTEM_CLOCK.monotonic_s() + duration_s
    while SYSTEM_CLOCK.monotonic_s() < deadline:
        yield ClusterSnapshot(client)
        SYSTEM_CLOCK.sleep(POLL_INTERVAL_S)


def _start(stack: ExitStack, directory: Path, name: str, file: Path, url: str) -> SyncNode:
    """Starts a node that exits with this process; returns a client once it has joined."""
    state = directory / name
    log = directory / f"{name}.log"
    arguments = [str(file), "--state", str(state), "--port", "0", "--join", url, "--name", name]
    with log.open("wb") as errors:
        child = subprocess.Popen(  # noqa: S603 - runs Maxwell itself
            [
                sys.executable,
                "-P",
                "-m",
                "maxwell.cli.local_node_main",
                str(os.getpid()),
                *arguments,
            ],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=errors,
            env=child_environment(),
            process_group=0,
        )
    client = connect_sync(state)

    def end() -> None:
        client.close()
        child.terminate()
        child.wait()

    stack.callback(end)

    def has_joined() -> bool:
        if child.poll() is not None:
            output = log.read_text("utf-8", "replace").strip()
            raise NodeError(f"{name} failed to start: {output[-500:]}")
        if read_connection_info(state) is None:
            return False
        try:
            return any(node.is_here for node in client.ask(nodes()))
        except MaxwellError:
            return False

    _wait(has_joined, STARTUP_TIMEOUT_S, f"timed out waiting for {name} to join the cluster")
    return client


def _wait(predicate: Callable[[], bool], timeout_s: float, message: str) -> None:
    deadline = SYSTEM_CLOCK.monotonic_s() + timeout_s
    while not predicate():
        if SYSTEM_CLOCK.monotonic_s() > deadline:
            raise NodeError(message)
        SYSTEM_CLOCK.sleep(0.1)
