"""Cells pause jobs when the lease expires and resume them when it is renewed.

The test writes lease deadlines directly to its node's shared-memory slots.
"""

from __future__ import annotations

import time
from pathlib import Path

from support.cluster.lease_slots import FAR_FUTURE_MS, open_slots
from support.node.daemon_process import DaemonProcess
from support.program import await_true


def test_jobs_pause_without_lease(tmp_path: Path) -> None:
    with DaemonProcess(tmp_path / "node") as node:
        client = node.client
        client.submit("samples:leech.wasm", name="module", funds="100 J")
        busy = ["sh", "-c", "while :; do :; done"]
        client.submit(busy, name="command", cwd=tmp_path, funds="100 J")
        mostly_idle = ["sh", "-c", "while sleep 0.01; do echo; done"]
        client.submit(mostly_idle, name="sleeper", cwd=tmp_path, funds="100 J")
        client.submit("samples:leech.wasm", name="other", funds="100 J")
        jobs = ("module", "command", "sleeper")

        def used() -> dict[str, int]:
            found = {process.name: process.energy_uj for process in client.processes()}
            lines = len(list(client.process("sleeper").logs(follow=False)))
            return found | {"sleeper": lines}

        await_true("all jobs are running", lambda: all(used()[name] for name in jobs))
        slots = open_slots(node)
        pids = {process.name: process.pid for process in client.processes()}
        indexes = {slots.read(index).pid: index for index in range(1, 9)}

        def renew(epoch: int) -> None:
            for name in jobs:
                slots.set_epoch(indexes[pids[name]], epoch)

        def are_paused() -> bool:
            before = used()
            time.sleep(0.3)
            after = used()
            return after["other"] > before["other"] and all(before[n] == after[n] for n in jobs)

        def await_resumed() -> None:
            before = used()
            await_true("the jobs resume", lambda: all(used()[name] > before[name] for name in jobs))

        renew(1)
        slots.set_lease(1, FAR_FUTURE_MS)
        await_resumed()
        slots.set_lease(1, 1)
        await_true("the jobs pause", are_paused)
        slots.set_lease(1, FAR_FUTURE_MS)
        await_resumed()
        slots.set_lease(2, FAR_FUTURE_MS)
        await_true("the jobs are paused", are_paused)
        renew(2)
        await_resumed()
