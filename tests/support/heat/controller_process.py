"""A test subprocess that runs a `ThermalController` in real time, with OS processes as jobs.

Reads JSON Lines commands: `{"meet": port}`, `{"host": [job, mW]}` and
`{"simulate_fan_failure": true}`. Prints `{"node": …, "port": …}` at startup,
`{"move": [job, node]}` for each migration, and its status twice per second. Exits on EOF.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from typing import Any

from maxwell.heat.live_node_adapter import Decision, Freeze, Move, ThermalController
from maxwell.util.fdio import wait_readable
from support.heat.controller_cluster import (
    PPM,
    TURN_MS,
    make_controller,
    simulate_fan_failure,
    temperature,
)

STATUS_TURNS = 5


def emit(**what: Any) -> None:
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


class Node:
    """Applies a thermal controller's decisions to real job processes."""

    def __init__(self, controller: ThermalController) -> None:
        self.controller = controller
        self.jobs: dict[int, subprocess.Popen[bytes]] = {}

    def handle_command(self, request: dict[str, Any]) -> None:
        if "meet" in request:
            self.controller.meet(("127.0.0.1", request["meet"]))
        elif "host" in request:
            job, power_mw = request["host"]
            self.jobs[job] = subprocess.Popen(["sleep", "3600"])
            self.controller.host(job, power_mw=power_mw, value_ppm=PPM)
        else:
            simulate_fan_failure(self.controller)

    def apply(self, decision: Decision) -> None:
        process = self.jobs[decision.job]
        if isinstance(decision, Move):
            process.kill()
            process.wait()
            del self.jobs[decision.job]
            self.controller.drop(decision.job)
            emit(move=[decision.job, decision.to_node])
        else:
            frozen = isinstance(decision, Freeze)
            process.send_signal(signal.SIGSTOP if frozen else signal.SIGCONT)

    def emit_status(self) -> None:
        view = len(self.controller.core.plane.table)
        status = {"t_c": temperature(self.controller), "state": self.controller.state, "view": view}
        emit(jobs=sorted(self.jobs), **status)

    def run(self) -> None:
        rest, turn = b"", 0
        while True:
            if wait_readable(0, timeout_s=TURN_MS / 1_000):
                read = os.read(0, 65_536)
                if not read:
                    return
                *lines, rest = (rest + read).split(b"\n")
                for line in lines:
                    self.handle_command(json.loads(line))
            if self.jobs or turn:  # Wait for the first jobs, which set the initial temperature.
                for decision in self.controller.turn(time.monotonic_ns() // 1_000_000):
                    self.apply(decision)
                turn += 1
            if turn % STATUS_TURNS == 1:
                self.emit_status()


def main(number: int, nodes: int) -> None:
    node = Node(make_controller(number, nodes=nodes))
    _, port = asyncio.run(node.controller.serve(("127.0.0.1", 0)))
    emit(node=node.controller.node, port=port)
    try:
        node.run()
    finally:
        for process in node.jobs.values():
            process.kill()
            process.wait()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
