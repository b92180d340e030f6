"""Finds the GPUs that a model server uses, and sums their energy above idle.

One `_HostGpus` polls every card. Each server's `ServerGpus` adds up the readings of the cards that
run its processes, and keeps labels: notes on the bill that say how reliable the figure is.
"""

from __future__ import annotations

import asyncio
import errno
import secrets
import time
from collections import deque
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

from maxwell.energy.gpu.inventory import Inventory, missing_requirement
from maxwell.energy.gpu.monitor import GpuMonitor
from maxwell.energy.gpu.readings import POLL_NS

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from maxwell.energy.gpu.readings import Reading
    from maxwell.gateway.shared.server_processes import ServerProcesses

_LINGER_S: Final = 60.0
"""Polling keeps cards awake, so it stops after this long without a call."""
_TIMEOUT_S: Final = 30.0
"""Longer than the monitor takes to report a hung driver."""
_OTHER_CARDS_TIMEOUT_S: Final = 4.0
_HISTORY_LENGTH: Final = 600
_NOT_COUNTED: Final = {
    "mig": "MIG card not counted",
    "mps": "MPS card not counted",
    "lost": "lost card not counted",
    "hung": "hung card not counted",
    "unsupported": "unsupported card not counted",
}


class ServerGpus:
    """This gateway's running total for the cards on which NVML lists one server's processes."""

    def __init__(self, monitor: GpuMonitor, uuids: list[str], server: ServerProcesses) -> None:
        self.reader_id = secrets.randbits(62) + 1
        """Identifies this total. Totals of different gateways have different origins."""
        self._monitor, self._uuids, self._server = monitor, uuids, server
        self._readings: dict[str, Reading] = {}
        self._inventory: Inventory | None = None
        self._own: list[Reading] = []  # Those of the cards that the server is on.
        self._total_uj = 0
        self._history: deque[tuple[int, int, int]] = deque(maxlen=_HISTORY_LENGTH)
        """The start, end and energy of each recent addition to the total."""
        self._labelled_ns: dict[str, int] = {}  # When each note for the bill last applied.
        self._labels: list[str] = []
        self._metered_ns: int | None = None
        """When the server was last seen on a card whose energy counts."""

    def total_uj(self) -> int:
        readings = {uuid: self._monitor.reading(uuid) for uuid in self._uuids}
        if readings != self._readings or self._monitor.inventory is not self._inventory:
            self._update(readings)
        now_ns = time.monotonic_ns()
        self._labelled_ns |= dict.fromkeys(self._labels, now_ns)
        if self._own:
            self._metered_ns = now_ns
        return self._total_uj

    def used_since_uj(self, moment_ns: int) -> int:
        """Returns the energy that was added to the total after a recent moment."""
        # A gateway that was not polling adds a long period at once, and another has billed most
        # of it. Readings that were taken in at that moment were up to one poll old.
        return sum(
            min(used_uj, used_uj * (end_ns - moment_ns + POLL_NS) // (end_ns - start_ns))
            for start_ns, end_ns, used_uj in self._history
            if end_ns > moment_ns
        )

    def has_metered_since(self, moment_ns: int) -> bool:
        return self._metered_ns is not None and self._metered_ns >= moment_ns

    def labels_since(self, moment_ns: int) -> list[str]:
        return [label for label, at_ns in self._labelled_ns.items() if at_ns >= moment_ns]

    def check(self) -> None:
        """Raises OSError if one of the server's cards cannot be read."""
        self.total_uj()
        for reading in self._own:
            if reading.gap is not None:
                raise OSError(errno.EIO, reading.gap_message)

    async def wait_for_baseline(self) -> None:
        """Waits until the idle power of the server's cards is known."""
        await self._wait(_has_baseline)

    async def wait_for_final_reading(self) -> None:
        """Waits until the total includes the energy used up to now."""
        now_ns = time.monotonic_ns()
        await self._wait(lambda reading: reading.covers(now_ns))

    async def _wait(self, condition: Callable[[Reading], bool]) -> None:
        def holds() -> bool:
            self.total_uj()
            return all(map(condition, self._own))

        await _until(holds, _TIMEOUT_S)

    def _update(self, readings: dict[str, Reading]) -> None:
        now_ns, pids, inventory = time.monotonic_ns(), self._server.pids(), self._monitor.inventory
        were_own = {reading.uuid for reading in self._own}
        self._own, self._labels = [], []
        for uuid, reading in readings.items():
            is_own = not pids.isdisjoint(reading.pids)
            # The first reading without the server still has the end of its work.
            if not is_own and uuid not in were_own:
                continue
            if inventory and (card := inventory.card(uuid)) and card.unusable == "mig":
                self._labels.append(_NOT_COUNTED["mig"])
                continue
            previous = self._readings.get(uuid, reading)
            if is_own:
                self._own.append(reading)
                self._labels += _labels(reading, pids)
            if reading.gaps > previous.gaps:
                self._labelled_ns[f"gap in GPU readings: {reading.last_gap}"] = now_ns
            if used_uj := reading.above_idle_uj - previous.above_idle_uj:
                self._total_uj += used_uj
                self._history.append((previous.at_ns, reading.at_ns, used_uj))
        if inventory and not self._own:
            # These states hide a card's processes, so the server may be among them.
            states = [inventory.absence, *(card.unusable for card in inventory.cards)]
            self._labels += [_NOT_COUNTED[s] for s in states if s and s in _NOT_COUNTED]
        self._readings, self._inventory = readings, inventory


def _labels(reading: Reading, server_pids: set[int]) -> list[str]:
    applies = {
        "plus GPU energy above idle": True,
        "card shared with other processes": not server_pids.issuperset(reading.pids),
        "card shared through MPS": reading.mps,
        "GPU idle power unknown": reading.idle_mw is None or reading.idle_unknown,
        "GPU energy integrated from power": reading.source != "counter",
        "GPU counter frozen": reading.counter_frozen and reading.power_mw is None,
        "GPU counter disagrees with power": reading.mismatch_percent > 0,
    }
    return [label for label, is_true in applies.items() if is_true]


class _HostGpus:
    """Watches every card while calls arrive, because a server can load a model on any of them."""

    def __init__(self) -> None:
        self._monitor = GpuMonitor(all_cards=True)
        self._uuids: list[str] = []
        self._servers: dict[ServerProcesses, ServerGpus] = {}
        self._calls, self._used_at = 0, time.monotonic()
        self._ready = asyncio.Event()
        self._task = asyncio.create_task(self._run())

    @asynccontextmanager
    async def use(self, server: ServerProcesses) -> AsyncGenerator[ServerGpus]:
        self._calls += 1
        try:
            await self._ready.wait()
            self._watch_new_cards()
            gpus = self._servers.setdefault(server, ServerGpus(self._monitor, self._uuids, server))
            await gpus.wait_for_baseline()
            yield gpus
        finally:
            self._calls, self._used_at = self._calls - 1, time.monotonic()

    def _watch_new_cards(self) -> None:
        for card in self._monitor.inventory.cards if self._monitor.inventory else ():
            if card.uuid and card.uuid not in self._uuids:
                self._uuids.append(card.uuid)
                self._monitor.watch(card.uuid)

    async def _run(self) -> None:
        loop, monitor = asyncio.get_running_loop(), self._monitor

        def readings() -> list[Reading]:
            return [monitor.reading(uuid) for uuid in self._uuids]

        try:
            await _until(lambda: monitor.inventory is not None, _TIMEOUT_S)
            self._watch_new_cards()
            await _until(lambda: all(r.at_ns or r.gap for r in readings()), _TIMEOUT_S)
            await _until(lambda: all(map(_has_baseline, readings())), _OTHER_CARDS_TIMEOUT_S)
            self._ready.set()
            while self._calls or time.monotonic() - self._used_at < _LINGER_S:
                await asyncio.sleep(_LINGER_S / 10)
                for server in [s for s in self._servers if not s.pids()]:
                    del self._servers[server]
        finally:
            del _hosts[loop]
            monitor.close()


_hosts: Final[dict[asyncio.AbstractEventLoop, _HostGpus]] = {}


@asynccontextmanager
async def server_gpus(server: ServerProcesses) -> AsyncGenerator[ServerGpus | None]:
    """Meters a server's cards during one call. Yields None on a host without GPU support."""
    loop = asyncio.get_running_loop()
    if loop not in _hosts:
        if missing_requirement() is not None:
            yield None
            return
        _hosts[loop] = _HostGpus()
    async with _hosts[loop].use(server) as gpus:
        yield gpus


def _has_baseline(reading: Reading) -> bool:
    return reading.idle_mw is not None or reading.gap is not None


async def _until(condition: Callable[[], bool], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < deadline:  # noqa: ASYNC110 - set by a thread
        await asyncio.sleep(0.02)
