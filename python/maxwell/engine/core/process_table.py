"""Tracks a node's processes, and gives each a slot for its usage counters and balances.

A process passes through `add` (pending), `place` (funded), `begin` (started), `end` (exited) and
`forget` (its slot is free). The daemon learns of starts and exits from the two queues that
`drain_started` and `drain_exited` empty. `rest` and `wake` move it between `awake` and `idle`.

A cluster job's slot also names the *epoch* (generation) of the node's lease that it runs under, and
any other slot has 0. A cell pauses the process while the lease of that epoch is invalid.
"""

from __future__ import annotations

from collections import Counter
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell._native import Slot
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.scheduler_interface import MeterSlots

_IS_ALIVE: Final = attrgetter("is_alive")

_NO_LEASE: Final = 0xFFFFE
"""An epoch that is never valid: a node would reach it only after a million lost leases."""


class ProcessTable:
    """Indexes a node's processes and allocates each a slot for its usage counters.

    Args:
        slots: the scheduler's meter slots.
        last_pid: the highest pid allocated in previous boots.

    Attributes:
        known: processes by pid, including exited ones that have not been removed.
        current: processes that have not exited, in insertion order.
        pending: those of `current` that have not been placed.
        awake: those of `current` that the next settlement visits.
        idle: the rest of `current`, by slot index and longest idle first; see `IdleJobs`.
        by_name: processes by name.
        by_account: those of `current` by account and home node, then by number.
        batch_sizes: the number of live processes of each batch.
        by_number: processes by the stable ID that guests use.
        ended_uj: the total energy of exited processes.
        capacity: the maximum number of concurrent processes.
        last_pid: the highest pid allocated so far.
    """

    def __init__(self, slots: MeterSlots, *, last_pid: int = 0) -> None:
        self.known: dict[int, ProcessEntry] = {}
        self.current: dict[int, ProcessEntry] = {}
        self.pending: dict[int, ProcessEntry] = {}
        self.awake: dict[int, ProcessEntry] = {}
        self.idle: dict[int, ProcessEntry] = {}
        self._rested: dict[int, ProcessEntry] = {}  # Those that went idle since `drain_settled`.
        self.by_name: dict[str, ProcessEntry] = {}
        self.by_account: dict[tuple[str, str], dict[int, ProcessEntry]] = {}
        self.batch_sizes = Counter[str]()
        self.by_number: dict[int, ProcessEntry] = {}
        self.ended_uj = 0
        self.capacity: Final = (slots.capacity - 1) // 2  # A moving process needs two slots.
        self._has_started: set[ProcessEntry] = set()
        self._started: list[ProcessEntry] = []
        self._exited: list[ProcessEntry] = []
        self.last_pid = last_pid
        self._free: list[int] = []  # The indexes of the slots that can be reused.
        self._leased: set[int] = set()
        """Indexes of the slots that may have an epoch, which the next process must not inherit."""
        self._final_slots: dict[int, Slot] = {}
        self._next_slot = 1  # slot 0 stays empty
        self._slots: Final = slots
        self._empty: Final = self._slots.read(0)

    def __iter__(self) -> Iterator[ProcessEntry]:
        """Yields the processes that have been assigned to a worker and have not exited."""
        return (entry for entry in self.current.values() if entry.is_alive)

    @property
    def processes_uj(self) -> int:
        """The total energy of all processes, including exited ones."""
        return self.ended_uj + sum(entry.energy_uj for entry in self.current.values())

    @property
    def live_count(self) -> int:
        """The number of processes that have been assigned to a worker and have not exited."""
        return len(self.current) - len(self.pending)

    @property
    def has_room(self) -> bool:
        """Whether a slot is free for another process."""
        return bool(self._free) or self._next_slot < self._slots.capacity

    def new_pid(self) -> int:
        """Allocates a pid. Pids are never reused."""
        self.last_pid += 1
        return self.last_pid

    def add(self, entry: ProcessEntry) -> None:
        self._allocate_slot(entry)
        self.known[entry.pid] = self.current[entry.pid] = self.pending[entry.pid] = entry
        self.awake[entry.pid] = self.by_name[entry.name] = self.by_number[entry.number] = entry
        self.by_account.setdefault(_account_key(entry), {})[entry.number] = entry

    def place(self, entry: ProcessEntry) -> None:
        entry.placed = True
        del self.pending[entry.pid]
        if entry.config.batch:
            self.batch_sizes[entry.config.batch] += 1

    def rest(self, entry: ProcessEntry) -> None:
        """Leaves a process out of settlements until `wake` is called."""
        self.idle[entry.slot_index] = self._rested[entry.number] = self.awake.pop(entry.pid)

    def wake(self, entry: ProcessEntry) -> None:
        """Includes a process in the next settlement, if it was idle."""
        if self.idle.get(entry.slot_index) is entry:
            self.awake[entry.pid] = self.idle.pop(entry.slot_index)

    def drain_settled(self) -> Iterator[ProcessEntry]:
        """Yields the live processes that may have been settled since the last iteration."""
        rested, self._rested = self._rested, {}
        yield from rested.values()
        yield from (entry for entry in self.awake.values() if entry.is_alive)

    def account_size(self, entry: ProcessEntry) -> int:
        """Returns the number of active processes with the account and home node of this one."""
        return len(self.by_account[_account_key(entry)])

    def account_samples(self) -> Iterator[ProcessEntry]:
        """Yields at least one live process of each account and home node that has any."""
        if not self.idle:
            return iter(self)
        groups = (filter(_IS_ALIVE, group.values()) for group in self.by_account.values())
        return (entry for group in groups for entry in islice(group, 1))

    def move(self, entry: ProcessEntry) -> None:
        """Assigns a new pid and usage counters to a process that is moving to another worker."""
        self.wake(entry)
        del self.known[entry.pid], self.current[entry.pid], self.awake[entry.pid]
        old_index = entry.slot_index
        entry.pid = self.new_pid()
        self._allocate_slot(entry)
        self._free.append(old_index)
        self.known[entry.pid] = self.current[entry.pid] = self.awake[entry.pid] = entry

    def _allocate_slot(self, entry: ProcessEntry) -> None:
        if self._free:
            entry.slot_index = self._free.pop()
        else:
            entry.slot_index = self._next_slot
            self._next_slot += 1
        self._write_lease_epoch(entry)

    def set_lease_epoch(self, entry: ProcessEntry, epoch: int) -> None:
        """Records the generation (epoch) of the node's cluster lease that a process runs under."""
        entry.job = replace(entry.job, epoch=epoch)
        self._write_lease_epoch(entry)

    def _write_lease_epoch(self, entry: ProcessEntry) -> None:
        epoch = entry.job.epoch
        if epoch or entry.slot_index in self._leased:  # only cluster jobs have an epoch
            self._slots.set_epoch(entry.slot_index, epoch)
            (self._leased.add if epoch else self._leased.discard)(entry.slot_index)

    def set_held(self, entry: ProcessEntry, *, is_held: bool) -> None:
        """Pauses a placed process as an expired cluster lease does, or lets it continue."""
        self._slots.set_epoch(entry.slot_index, _NO_LEASE if is_held else entry.job.epoch)
        self._leased.add(entry.slot_index)

    def lease(self, epoch: int, until_ms: int) -> None:
        """Sets the time at which cluster jobs must stop unless the node renews its cluster lease.

        The deadline applies to jobs that run under lease generation `epoch`. `until_ms` is in
        milliseconds since system boot. Workers read the deadline from shared memory.
        """
        self._slots.set_lease(epoch, until_ms)

    def end(self, entry: ProcessEntry) -> None:
        self.wake(entry)
        del self.current[entry.pid], self.awake[entry.pid]
        self._rested.pop(entry.number, None)
        key, batch = _account_key(entry), entry.config.batch
        del self.by_account[key][entry.number]
        if not self.by_account[key]:
            del self.by_account[key]
        if self.pending.pop(entry.pid, None) is None and batch:
            self.batch_sizes[batch] -= 1
            if not self.batch_sizes[batch]:
                del self.batch_sizes[batch]
        self.ended_uj += entry.energy_uj
        self._exited.append(entry)

    def begin(self, entry: ProcessEntry) -> None:
        """Marks a process as started. Repeated calls have no effect."""
        if entry not in self._has_started:
            self._has_started.add(entry)
            self._started.append(entry)

    def drain_started(self) -> list[ProcessEntry]:
        taken, self._started = self._started, []
        return taken

    @property
    def unreaped(self) -> tuple[ProcessEntry, ...]:
        """The processes that `drain_exited` would return."""
        return tuple(self._exited)

    def drain_exited(self) -> list[ProcessEntry]:
        taken, self._exited = self._exited, []
        return taken

    def forget(self, entry: ProcessEntry) -> None:
        """Removes an exited process and frees its usage counters for reuse."""
        del self.known[entry.pid]
        self._has_started.discard(entry)
        self._final_slots.pop(entry.pid, None)
        if self.by_number.get(entry.number) is entry:
            del self.by_number[entry.number]
        if self.by_name.get(entry.name) is entry:
            del self.by_name[entry.name]
        self._free.append(entry.slot_index)

    def set_final_slot(self, entry: ProcessEntry, slot: Slot) -> None:
        """Replaces the usage counters of a process that is about to end without its worker."""
        self._final_slots[entry.pid] = slot

    def slot(self, entry: ProcessEntry) -> Slot:
        """Returns a process's usage counters and balances, or zeros if none are written yet."""
        slot = self._final_slots.get(entry.pid) or self._slots.read(entry.slot_index)
        return slot if slot.pid == entry.pid else self._empty

    def slots(self) -> dict[int, Slot]:
        """Returns the usage counters and balances of the live processes that are awake, by pid."""
        entries = [entry for entry in self.awake.values() if entry.is_alive]
        found = self._slots.read_many([entry.slot_index for entry in entries])
        return {
            entry.pid: slot if slot.pid == entry.pid else self._empty
            for entry, slot in zip(entries, found, strict=True)
        }


def _account_key(entry: ProcessEntry) -> tuple[str, str]:
    return entry.config.account, entry.config.home_node
