"""Assigns whole GPUs to commands, in the order in which they ask.

A queued job has no funds and no cards. Only the first one is examined, so a job that needs several
cards cannot be overtaken, and the length of the queue costs nothing.

A card's idle power must be known before its job starts. So while the first job waits, the free
cards are *candidates*, which the monitor polls. The monitor counts watchers, so a card stays polled
for as long as it is a candidate or has a job.

`CardLocks` keeps other engines on this machine off the cards. An engine whose first job waits holds
the next *turn* on them, so that the others cannot starve it.
"""

from __future__ import annotations

import os
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from maxwell.config.cores import check_gpus, gpus_text
from maxwell.energy.gpu.monitor import GpuMonitor
from maxwell.energy.gpu.readings import POLL_NS
from maxwell.energy.gpu.variables import HELD_GPUS_VARIABLE
from maxwell.engine.core.gpu_locks import CardLocks, is_locked
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.errors import ConfigError
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from maxwell._native import Slot
    from maxwell.config import ProcessConfig
    from maxwell.energy.gpu.inventory import Card, Inventory
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext

NODE_INVENTORY_S: Final = 5.0
"""How long a starting node waits for the driver. It uses cards that are listed later, too."""


class GpuAssignment(Subsystem):
    """Queues jobs for cards, and keeps each card locked and watched until its job exits.

    `acquire` moves a job from `_queue` to `_holders`, or to `_parked` while too few cards work.
    `forget` removes it from all three. `monitor` is the engine's only view of the NVIDIA driver.
    """

    def __init__(self, engine: EngineContext, *, is_run: bool) -> None:
        self._engine, self._is_run = engine, is_run
        self.monitor: Final = GpuMonitor()
        self._where = "this run" if is_run else "this node"
        self._locks = CardLocks()
        self._enclosing = os.environ.get(HELD_GPUS_VARIABLE, "").split(",")
        """The cards of the job that this engine runs in. Waiting for them would never end."""
        self._queue = OrderedDict[int, "ProcessEntry"]()
        self._holders: dict[int, ProcessEntry] = {}
        self._parked: dict[int, ProcessEntry] = {}
        """A node's jobs that need more cards than are usable, until that changes."""
        self._inventory: Inventory | None = None
        self._candidates: set[str] = set()
        """The free cards whose idle power and processes are being measured."""
        self._has_announced_wait = False

    @property
    def poll_fd(self) -> int:
        return self.monitor.fileno()

    def poll(self) -> None:
        self.monitor.drain()

    # Validation and status.

    def start(self, specs: Iterable[ProcessConfig], is_cancelled: Callable[[], bool]) -> None:
        """Blocks until the cards are listed, and checks the initial jobs; see `check`."""
        monitor = self.monitor
        if not self._is_run:
            monitor.wait_for(lambda: monitor.inventory, NODE_INVENTORY_S)
        while self._is_run and monitor.inventory is None and not is_cancelled():
            monitor.wait_for(lambda: monitor.inventory, POLL_NS / NS_PER_S)
        for spec in specs:
            self.check(spec)

    def check(self, spec: ProcessConfig) -> None:
        """Raises MX1006 if a job needs more cards than are known to be usable."""
        if spec.gpus and (inventory := self.monitor.inventory) is not None:
            check_gpus(spec, len(self._usable(inventory)), self._where, self._causes(inventory))

    def _problem(self, card: Card) -> str | None:
        if card.problem or card.uuid not in self._enclosing:
            return card.problem
        return (
            f"GPU {card.index} ({card.name}) belongs to the job that started {self._where} "
            "(omit --gpus to use that job's cards)"
        )

    def _usable(self, inventory: Inventory) -> dict[str, Card]:
        return {card.uuid: card for card in inventory.cards if not self._problem(card)}

    def _causes(self, inventory: Inventory) -> str:
        return "; ".join(filter(None, (inventory.message, *map(self._problem, inventory.cards))))

    def states(self) -> Iterator[tuple[Card, str, str]]:
        """Yields each card with its state and the reason for it, as in `api.Gpu`."""
        inventory = self.monitor.inventory
        for card in () if inventory is None else inventory.cards:
            if problem := self._problem(card):
                yield card, "unusable", problem
            elif card.uuid in self._locks:
                yield card, "assigned", ""
            elif is_locked(card.uuid):
                yield card, "busy", "held by another run or node"
            else:
                yield card, "free", ""

    # The queue.

    def first(self) -> ProcessEntry | None:
        """Returns the job that gets the next free cards."""
        while self._queue:
            entry = next(iter(self._queue.values()))
            if entry.exit_status is None:
                return entry
            self.forget(entry)
        return None

    def acquire(self, entry: ProcessEntry) -> bool:
        """Returns whether a job has its cards. If not, the job is queued.

        Raises:
            ConfigError: MX1006 if cards have failed, and the job cannot wait for their repair.
        """
        if not entry.config.gpus or entry.number in self._holders:
            return True
        self._queue.setdefault(entry.number, entry)
        entry.waits.for_gpus = f"waiting for {gpus_text(entry.config.gpus)}, behind earlier jobs"
        if self.first() is not entry:
            return False
        if (inventory := self.monitor.inventory) is None:
            entry.waits.for_gpus = "waiting for the NVIDIA driver to list the GPUs"
            return False
        try:
            self.check(entry.config)
        except ConfigError:
            self.forget(entry)
            # Only a node's own job waits for a repair. A cluster's job can go to another node.
            if self._is_run or entry.job.is_cluster_job:
                raise
            self._parked[entry.number] = entry
            causes = self._causes(inventory) or f"this node has {len(inventory.usable)}"
            entry.waits.for_gpus = f"waiting for {gpus_text(entry.config.gpus)}: {causes}"
            return False
        return self._assign(entry, self._usable(inventory))

    def wait(self, entry: ProcessEntry, is_cancelled: Callable[[], bool]) -> None:
        """Blocks until a standalone command has its cards; see `acquire`."""
        while not self.acquire(entry):
            if is_cancelled():
                raise ConfigError(f"cancelled while {entry.waits.for_gpus}")
            self._engine.clock.source.sleep(POLL_NS / NS_PER_S)
        self._set_candidates(())

    def _assign(self, entry: ProcessEntry, cards: dict[str, Card]) -> bool:
        """Measures the free cards, locks enough of them and hands those over, or else says why."""
        count = entry.config.gpus
        free = [uuid for uuid in cards if not (uuid in self._locks or is_locked(uuid))]
        has_enough = len(free) >= count
        self._set_candidates(free if has_enough else ())
        ready = self._ready(free, count) if has_enough else []
        now_ns = self._engine.clock.source.monotonic_ns()
        if uuids := self._locks.acquire(list(cards), ready, count, now_ns):
            self._hand_over(entry, uuids, cards)
            return True
        if has_enough and len(ready) < count:
            entry.waits.for_gpus = (
                f"waiting for the idle power of {gpus_text(count)} to be measured"
            )
        else:
            self._report_wait(entry, len(cards) - len(free), len(cards))
        return False

    def _hand_over(
        self, entry: ProcessEntry, uuids: tuple[str, ...], cards: dict[str, Card]
    ) -> None:
        for uuid in uuids:
            self.monitor.watch(uuid)  # For the job, before the watch for the candidate ends.
        self._set_candidates(self._candidates - {*uuids})
        self._holders[entry.number] = self._queue.pop(entry.number)
        entry.cards.uuids = uuids
        entry.cards.locks = self._locks.descriptors(uuids)
        entry.waits.for_gpus = ""
        entry.cards.minors = tuple(n for uuid in uuids if (n := cards[uuid].minor) is not None)

    def _report_wait(self, entry: ProcessEntry, held: int, total: int) -> None:
        why = f"other jobs hold {held} of {total}"
        if total - held >= entry.config.gpus:
            why = "a job of another run or node is ahead of it"
        entry.waits.for_gpus = f"waiting for {gpus_text(entry.config.gpus)}: {why}"
        if not self._has_announced_wait:
            self._has_announced_wait = True
            self._engine.journal.on_notice(f"{entry.name}: {entry.waits.for_gpus}")

    def _ready(self, free: list[str], count: int) -> list[str]:
        """Returns the measured cards. Those that other programs use are a last resort."""
        # A card with a gap cannot be read, and NVIDIA's Multi-Process Service (MPS) shares a card.
        readings = [r for r in map(self.monitor.reading, free) if not (r.gap or r.mps)]
        unused = [reading for reading in readings if not reading.pids]
        shared = sorted((r for r in readings if r.pids), key=lambda r: r.power_mw or 0)
        chosen = unused + shared[: max(0, count - len(unused))]
        return [reading.uuid for reading in chosen if reading.idle_mw is not None]

    def _set_candidates(self, uuids: Iterable[str]) -> None:
        before, self._candidates = self._candidates, set(uuids)
        for uuid in self._candidates - before:
            self.monitor.watch(uuid)
        for uuid in before - self._candidates:
            self.monitor.unwatch(uuid)

    # Lifecycle.

    def on_epoch(self) -> None:
        """Drops the jobs that ended before their start, and reacts to repaired cards."""
        for entry in [entry for entry in self._holders.values() if entry.exit_status is not None]:
            self.forget(entry)
        if (inventory := self.monitor.inventory) is not self._inventory:
            self._inventory = inventory
            while self._parked:
                number, entry = self._parked.popitem()
                self._queue[number] = entry
                self._queue.move_to_end(number, last=False)
        if self.first() is None:
            self._set_candidates(())  # Polling can keep a card awake.

    def on_exit(self, entry: ProcessEntry, slot: Slot, ending: str, t_ns: int) -> None:
        """Releases a job's cards. Its supervisor keeps them locked while any process is left."""
        del slot, ending, t_ns
        self.forget(entry)

    def forget(self, entry: ProcessEntry) -> None:
        """Takes a job out of the queue, and releases its cards."""
        if not entry.config.gpus:
            return
        entry.waits.for_gpus = ""
        self._parked.pop(entry.number, None)
        self._queue.pop(entry.number, None)
        if self._holders.pop(entry.number, None) is not None:
            self._locks.release(entry.cards.uuids)
            for uuid in entry.cards.uuids:
                self.monitor.unwatch(uuid)
            entry.cards.uuids = entry.cards.uuids if entry.placed else ()
            entry.cards.locks = ()
        if not self._queue:  # Nothing waits here, so other engines may go next.
            self._set_candidates(())
            self._locks.end_turn(self._engine.clock.source.monotonic_ns())

    def close(self) -> None:
        self._locks.close()
        self.monitor.close()
