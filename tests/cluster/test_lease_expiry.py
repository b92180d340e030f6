"""Cells pause jobs when the lease expires and resume them when it is renewed.

The test writes lease deadlines directly to its node's shared-memory slots.
"""

from __future__ import annotations

import re
import time
from pathlib import Path

from daemon.daemon_process import DaemonProcess
from maxwell._native import Slots
from support.program import await_true

EVER_MS = 1 << 40


def meters(node: DaemonProcess) -> Slots:
    """Opens the shared-memory slots that the engine has mapped."""
    maps = Path(f"/proc/{node.pid}/maps").read_text()
    (path,) = {found for found in re.findall(r"\S+$", maps, re.MULTILINE) if "slots" in found}
    return Slots.open(path)


def test_jobs_pause_without_lease(tmp_path: Path) -> None:
    with DaemonProcess(tmp_path / "node") as node:
        client = node.client
        client.submit("samples:leech.wasm", name="module", funds="100 J")
        busy = ["sh", "-c", "while :; do :; done"]
        client.submit(busy, name="command", cwd=tmp_path, funds="100 J")
        restful = ["sh", "-c", "while sleep 0.01; do echo; done"]
        client.submit(restful, name="sleeper", cwd=tmp_path, funds="100 J")
        client.submit("samples:leech.wasm", name="other", funds="100 J")
        jobs = ("module", "command", "sleeper")

        def used() -> dict[str, int]:
            found = {process.name: process.energy_uj for process in client.processes()}
            lines = len(list(client.process("sleeper").logs(follow=False)))
            return found | {"sleeper": lines}

        await_true("all run", lambda: all(used()[name] for name in jobs))
        slots = meters(node)
        pids = {process.name: process.pid for process in client.processes()}
        places = {slots.read(place).pid: place for place in range(1, 9)}

        def renew(epoch: int) -> None:
            for name in jobs:
                slots.set_epoch(places[pids[name]], epoch)

        def stand_still() -> bool:
            before = used()
            time.sleep(0.3)
            after = used()
            return after["other"] > before["other"] and all(before[n] == after[n] for n in jobs)

        def go_on() -> None:
            before = used()
            await_true("all go on", lambda: all(used()[name] > before[name] for name in jobs))

        renew(1)
        slots.set_lease(1, EVER_MS)
        go_on()
        slots.set_lease(1, 1)
        await_true("they stand still", stand_still)
        slots.set_lease(1, EVER_MS)
        go_on()
        slots.set_lease(2, EVER_MS)
        await_true("they may be another node's", stand_still)
        renew(2)
        go_on()
