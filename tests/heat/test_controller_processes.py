"""Tests evacuation after a fan failure, using three controller processes on loopback."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from support.heat.controller_cluster import HEAT

NODES, JOBS, JOB_MW = 3, 10, 450
TESTS = Path(__file__).parents[1]


class Process:
    """A handle to a controller subprocess and its latest status."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self.node = self.port = 0
        self.last: dict[str, Any] = {"jobs": [], "view": 0}
        self.hottest_c = 0.0

    def send(self, **what: Any) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(what).encode() + b"\n")

    async def listen(self, by_node: dict[int, Process]) -> None:
        assert self._process.stdout is not None
        while line := await self._process.stdout.readline():
            message = json.loads(line)
            if "port" in message:
                self.node, self.port = message["node"], message["port"]
                by_node[self.node] = self
            elif "move" in message:
                job, target = message["move"]
                by_node[target].send(host=[job, JOB_MW])
            else:
                self.last = message
                self.hottest_c = max(self.hottest_c, message["t_c"])

    async def end(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        await self._process.wait()


async def until(what: Callable[[], bool]) -> None:
    while True:
        if what():
            return
        await asyncio.sleep(0.1)


@pytest.mark.slow
def test_real_jobs_migrate_after_fan_failure() -> None:
    # Confirms the virtual-time results in real time. Each node runs ten job processes at 45 % load;
    # a migration kills the process and restarts it on the target.
    async def scene() -> None:
        environment = {**os.environ, "PYTHONPATH": str(TESTS)}
        by_node: dict[int, Process] = {}
        nodes: list[Process] = []
        for number in range(1, NODES + 1):
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "support.heat.controller_process", str(number), str(NODES),
                stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, env=environment,
            )  # fmt: skip
            nodes.append(Process(process))
        listening = [asyncio.create_task(node.listen(by_node)) for node in nodes]
        try:
            await until(lambda: len(by_node) == NODES)
            for number, node in enumerate(nodes):
                for other in nodes:
                    if other is not node:
                        node.send(meet=other.port)
                for job in range(JOBS):
                    node.send(host=[number * JOBS + job, JOB_MW])
            await until(lambda: all(n.last["view"] == NODES - 1 for n in nodes))
            await until(lambda: all(len(n.last["jobs"]) == JOBS for n in nodes))
            heated, began = nodes[0], time.monotonic()
            heated.send(simulate_fan_failure=True)
            await until(lambda: len(heated.last["jobs"]) <= JOBS // 10)
            sys.stdout.write(f"nine tenths have left after {time.monotonic() - began:.1f} s\n")
            await until(lambda: heated.last["state"] == "asleep")
            await until(lambda: sum(len(n.last["jobs"]) for n in nodes) == NODES * JOBS)
        finally:
            for node in nodes:
                await node.end()
            await asyncio.gather(*listening)
        assert sorted(j for n in nodes for j in n.last["jobs"]) == list(range(NODES * JOBS))
        sys.stdout.write(f"hottest: {[round(n.hottest_c, 1) for n in nodes]} °C\n")
        assert max(node.hottest_c for node in nodes) < HEAT.trip_c

    asyncio.run(scene())
