"""Maintains the rent reserve of jobs that set `on_broke = "pause"`.

The reserve is part of the job's balance. A cell never spends it on CPU time, so the job pauses
when only the reserve is left and resumes as soon as its balance exceeds the reserve again.

A job that its user has paused (`UserPauses`), or whose model calls are held (`CallHold`), is frozen
by reserving its whole balance. So is one that cannot pay for its cards (`GpuBilling`).

The same message tells a cell to leave a job that misses rent to the engine (`may_owe_rent`), and
to keep the credits for a module's memory while the module waits for income (`memory_reserve`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.engine.core.job_funds import SHUTDOWN_DIVISOR
from maxwell.engine.core.spending_limits import stop_status
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import Started
from maxwell.market.rent import rent_per_second

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot
    from maxwell.engine.core.economy import Economy
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent, Message

DEFAULT_PAUSE_S: Final = 600
WHOLE_BALANCE: Final = 1 << 62
"""Cells know this value, and still let the engine withdraw from the balance."""


def default_reserve(funds_credits: int, memory_bytes: int) -> int:
    """Returns ten minutes of rent, clamped to between a tenth and a half of the initial funds.

    >>> [default_reserve(joules * 10**6, 10 << 20) for joules in (3, 20, 1_000)]
    [1500000, 3600000, 100000000]
    """
    rent_credits = DEFAULT_PAUSE_S * rent_per_second(memory_bytes)
    return min(max(rent_credits, funds_credits // SHUTDOWN_DIVISOR), funds_credits // 2)


def rent_reserve(engine: EngineContext, entry: ProcessEntry, memory_bytes: int) -> int:
    """Returns the credits that a pausable job keeps for the rent of `memory_bytes`."""
    if entry.kill_status is not None or stop_status(entry, engine.clock.elapsed_ns):
        return 0  # The command needs CPU time to handle SIGTERM.
    room = entry.funds.headroom(engine.economy.ledger)
    if room is not None and room <= 0:
        return 0  # `energy_max` allows no more funding, so a pause could never end.
    # A grant can reduce the funds after the configured reserve was validated against them.
    if (reserve := entry.config.pause_reserve_uj) and reserve < entry.funds.initial_credits:
        return reserve
    return default_reserve(entry.funds.initial_credits, memory_bytes)


def memory_reserve(economy: Economy, entry: ProcessEntry) -> int:
    """Returns the credits that a module which may wait for income does not spend on CPU time.

    Without them, it would spend all its income, and be refused memory or die of the erasure tax.
    """
    config, funds = entry.config, entry.funds
    if (sizes := funds.working_balance) is None or not sizes.memory_credits:
        return 0
    if config.reserved_uj is None:
        expects_income = funds.may_owe_rent and economy.has_income(config.account)
    else:
        expects_income = entry.job.may_reserve_more
    if not expects_income or funds.refill_max(economy.ledger) == 0:
        return 0  # It would wait in vain.
    # Another node reserves little more than the funds, which must leave some for CPU time.
    bond = 0 if entry.slot is None else entry.slot.bond
    return min(sizes.memory_credits, max(0, config.funds_uj - bond) // 2)


class PauseReserves(Subsystem):
    """Tells cells how many credits each pausable job must keep for rent while it is paused.

    The amount is sent at startup, and `update` sends any change for the jobs in `_entries`. A VM
    (`suspendable`) is left out, because its `Suspension` sends the same message.
    """

    event_types = (Started,)

    def __init__(self, engine: EngineContext, processes: ProcessTable) -> None:
        self._engine = engine
        self._processes = processes
        self._settled: list[int] = []
        """The jobs of the last settlement, which may have become idle since."""
        self._entries: dict[int, ProcessEntry] = {}
        self._sent: dict[int, tuple[int, bool]] = {}
        """Each job's reserve, and whether it may owe rent, as its cell knows them."""

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        config = entry.config
        can_pause = "pause" in {config.on_broke, config.on_loop, config.on_spend_max}
        if not (can_pause or config.gpus or entry.awaits_resume) or entry.capabilities.suspendable:
            return {}
        self._entries[entry.pid] = entry
        credits = self._refresh(entry)
        self._sent[entry.pid] = credits, False
        return {"pause_reserve": credits}

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        """Under a power cap, lets a job owe rent from its start, so no late top-up kills it."""
        del event
        economy = self._engine.economy
        if self._engine.clock.is_virtual or not economy.has_chosen_cap:
            return
        if economy.has_income(entry.config.account):
            entry.funds.allow_rent_debt()
        if entry.funds.may_owe_rent:
            self.update(entry)

    def update(self, entry: ProcessEntry) -> None:
        """Sends a placed job's reserve if it has changed, and keeps it current from now on."""
        if entry.capabilities.suspendable:
            return
        pid = entry.pid
        self._entries[pid] = entry
        if not entry.is_scheduled:
            return
        credits, may_owe_rent = self._refresh(entry), entry.funds.may_owe_rent
        if (credits, may_owe_rent) == self._sent.get(pid):
            return
        self._sent[pid] = credits, may_owe_rent
        message: Message = {"op": "pause_reserve", "pid": pid, "credits": credits}
        if may_owe_rent:
            message["overrun_max_uj"] = 0  # Any value leaves unpaid rent to the engine.
        self._engine.send(entry, message)

    def on_settlement(self, slots: Mapping[int, Slot]) -> None:
        for pid in slots:
            entry = self._processes.known[pid]
            if pid in self._entries or not entry.is_alive:
                continue
            if entry.funds.may_owe_rent or memory_reserve(self._engine.economy, entry):
                self.update(entry)
        self._settled = [pid for pid in slots if pid in self._entries]

    def on_epoch(self) -> None:
        if not self._entries:
            return
        settled, self._settled = self._settled, []
        for pid in dict.fromkeys((*self._processes.awake, *settled)):
            if (entry := self._entries.get(pid)) is not None:
                self.update(entry)

    def on_exit(self, entry: ProcessEntry, slot: Slot, ending: str, t_ns: int) -> None:
        del slot, ending, t_ns
        self._entries.pop(entry.pid, None)
        self._sent.pop(entry.pid, None)

    def _refresh(self, entry: ProcessEntry) -> int:
        """Updates a job's reserve, and returns the amount that its cell must not spend."""
        funds = entry.funds
        funds.pause_reserve_credits, funds.memory_reserve_credits = self._reserve(entry), 0
        is_frozen = entry.awaits_resume or (entry.is_held and entry.kill_status is None)
        owes_for_gpus = entry.gpu is not None and entry.gpu.is_throttled and not entry.is_stopping
        if is_frozen or owes_for_gpus:
            return WHOLE_BALANCE
        if entry.config.on_broke == "pause":
            return funds.pause_reserve_credits
        funds.memory_reserve_credits = memory_reserve(self._engine.economy, entry)
        return funds.memory_reserve_credits

    def _reserve(self, entry: ProcessEntry) -> int:
        if entry.config.on_broke != "pause":
            return 0
        memory_bytes = 0 if entry.slot is None else entry.slot.memory_bytes_max
        return rent_reserve(self._engine, entry, memory_bytes)
