"""Rations the credits of dollar-only payers while they compete for cores.

Their credits are free, so prices alone would give the most CPU time to the payer with the most
jobs. Each gets its rent and the cost of an equal share of the cores instead, corrected by how far
it is ahead of that share or behind it.

That *lead* is the CPU time that a payer has used, minus its fair part of what all have used. Its
*ration* is the most that it receives at one settlement. Only a payer that wants more than its
share has one.

For example, two payers have one busy job each on one core. In a settlement of 100 ms, each *wants*
100 ms and has a *share* of 50 ms. A lead of 50 ms is evened out over `CORRECTION_NS`, or five such
settlements. The leader's ration therefore buys 40 ms, and the other's 60 ms, besides their rent.
"""

from __future__ import annotations

from collections import Counter
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.process_state import STATES
from maxwell.engine.core.working_balance import FULL_CPU_MS
from maxwell.market.rent import rent_per_second
from maxwell.units import NS_PER_S, PPM

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext

CORRECTION_NS: Final = NS_PER_S // 2
"""The time within which a ration evens out a payer's lead."""
LEAD_NS_MAX: Final = 600 * NS_PER_S
"""The most CPU time that a payer has to make up for, or may catch up on."""
CORRECTION_FACTOR_MAX: Final = 8
"""A ration stays within this factor of the share, so that a payer's jobs never stall."""
_RUNNABLE: Final = frozenset({"ready", "running"})


class FairShares:
    """Measures each payer's CPU time, and refills the dollar-only ones."""

    def __init__(self, engine: EngineContext, processes: ProcessTable) -> None:
        self._engine, self._processes = engine, processes
        self._grants = engine.economy.ledger.grants
        self._payers = engine.economy.ledger.dollar_payers
        self._leads_ns: dict[str, int] = {}
        """The CPU time beyond its share of each dollar-only payer that has jobs."""
        self._counted_ns: dict[int, int] = {}  # Each job's CPU time when it was last counted.
        self._used_ns = Counter[str]()  # Each payer's CPU time since `_refilled_ns`.
        self._refilled_ns = 0

    def on_exit(self, entry: ProcessEntry, slot: Slot) -> None:
        """Counts the CPU time of a job since the last settlement."""
        if self._leads_ns:
            self._count(entry, slot)
            del self._counted_ns[entry.pid]

    def forget(self, entry: ProcessEntry) -> None:
        """Returns a payer's balance after its last job, because an idle node does not settle."""
        payers = self._payers
        if (name := payers.pool_of(entry.config.account)) in payers:
            groups = self._processes.by_account.items()
            jobs = (e for (a, _), g in groups if payers.pool_of(a) == name for e in g.values())
            if all(job.exit_status is not None for job in jobs):
                payers.release(name)

    def _count(self, entry: ProcessEntry, slot: Slot) -> str:
        name = self._grants.root_account(entry.config.account)
        # An older job that has never been counted starts from its present CPU time.
        before_ns = 0 if slot.born_ns >= self._refilled_ns else slot.cpu_ns
        self._used_ns[name] += slot.cpu_ns - self._counted_ns.get(entry.pid, before_ns)
        self._counted_ns[entry.pid] = slot.cpu_ns
        return name

    def refill(self, income: Mapping[str, int]) -> dict[str, int]:
        """Refills the payers, given each account's new income; returns what each has received."""
        engine, payers, now_ns = self._engine, self._payers, self._engine.clock.elapsed_ns
        accounts = self._processes.by_account if payers else ()
        names = [*(payers.pool_of(name) for name, _ in accounts if name in payers), *payers.demands]
        for name in sorted(self._leads_ns.keys() - names):
            payers.release(name)
        self._leads_ns = {name: self._leads_ns.get(name, 0) for name in names}
        if not names:
            self._counted_ns.clear()
        rations = self._rations(now_ns - self._refilled_ns) if names else {}
        self._refilled_ns = now_ns
        self._used_ns.clear()
        least = engine.config.cells * engine.model.core_power_mw * FULL_CPU_MS
        reserves = {name: engine.economy.rent_reserve(name) for name in names}
        return payers.refill(reserves, least, rations, income)

    def _rations(self, elapsed_ns: int) -> dict[str, int]:
        """Updates the leads, and returns the credits of the payers that must leave others room."""
        wanted_ns = self._wanted_ns(elapsed_ns)
        shares_ns = _divide(self._engine.config.cells * elapsed_ns, wanted_ns)
        # Leads count against the time really used: a loaded host gives less than the cores have.
        due_ns = _divide(self._used_ns.total(), wanted_ns)
        total_ns = wanted_ns.total()
        rations: dict[str, int] = {}
        for name, before_ns in self._leads_ns.items():
            lead_ns = before_ns + self._used_ns[name] - due_ns.get(name, 0)
            lead_ns = self._leads_ns[name] = max(-LEAD_NS_MAX, min(LEAD_NS_MAX, lead_ns))
            if len(wanted_ns) > 1 and (share_ns := shares_ns.get(name, 0)) < wanted_ns[name]:
                # More jobs spend a ration sooner, so demand above the mean counts as a lead.
                lead_ns += CORRECTION_NS * (len(wanted_ns) * wanted_ns[name] - total_ns) // total_ns
                # The ration buys the share, less this interval's part of the lead.
                time_ns = share_ns - lead_ns * min(elapsed_ns, CORRECTION_NS) // CORRECTION_NS
                time_ns = max(share_ns // CORRECTION_FACTOR_MAX, time_ns)
                time_ns = min(share_ns * CORRECTION_FACTOR_MAX, time_ns)
                rations[name] = time_ns * self._engine.model.core_power_mw // PPM
        for name, rent in self._rents(rations).items():
            rations[name] += -(-rent * elapsed_ns // NS_PER_S)
            if self._leads_ns[name] > 0:  # Its savings would pay for a longer lead.
                economy = self._engine.economy
                kept = max(rent, economy.rent_reserve(name)) + economy.income_mw(name) * 1_000
                self._payers.release(name, kept)
        return rations

    def _wanted_ns(self, elapsed_ns: int) -> Counter[str]:
        """Returns the CPU time that each payer's jobs have used or have waited for."""
        wanted_ns = Counter[str]()
        for entry in self._processes.awake.values():
            if entry.slot is not None and entry.is_alive:
                name, state = self._count(entry, entry.slot), STATES.get(entry.slot.state)
                is_rationed = name in self._leads_ns and name not in self._payers.short
                if state in _RUNNABLE or (state == "broke" and is_rationed):
                    wanted_ns[name] += elapsed_ns
        if wanted_ns.total() >= self._engine.config.cells * elapsed_ns:
            for entry in self._processes.idle.values():  # A job that wins no core looks idle.
                if entry.slot is not None and STATES.get(entry.slot.state) in _RUNNABLE:
                    wanted_ns[self._grants.root_account(entry.config.account)] += elapsed_ns
        return wanted_ns | self._used_ns  # The larger of the two, for each payer.

    def _rents(self, rations: Mapping[str, int]) -> Counter[str]:
        """Returns the rent per second of each rationed payer."""
        rents = Counter[str]()
        for (account, _), group in self._processes.by_account.items() if rations else ():
            if (name := self._payers.pool_of(account)) in rations:
                alive = (entry for entry in group.values() if entry.is_alive)
                rents[name] += sum(rent_per_second(entry.memory_bytes) for entry in alive)
        return rents


def _divide(total: int, wants: Mapping[str, int]) -> dict[str, int]:
    """Divides `total` equally, but caps each share at its demand.

    >>> _divide(10, {"a": 100, "b": 2, "c": 5})
    {'b': 2, 'c': 4, 'a': 4}
    """
    shares: dict[str, int] = {}
    for name, wanted in sorted(wants.items(), key=itemgetter(1)):
        shares[name] = min(wanted, total // (len(wants) - len(shares)))
        total -= shares[name]
    return shares
