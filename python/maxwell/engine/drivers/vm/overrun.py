"""Limits the energy that a VM may use beyond its balance to save its files or its state.

The overrun is metered like all energy and recorded as `uncollected_uj`, so no credits are created.
A guest can spend it on anything, so the limit is also relative to the job's own funds.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext

OVERRUN_CPU_S_MAX: Final = 300
OVERRUN_FUNDS_FACTOR: Final = 10
"""Copying a small file back costs several times as much as writing it."""
LOW_BALANCE_CPU_S: Final = 2
"""A VM that wins CPU time gets its overrun only below this balance, as that raises its bid."""


def overrun_limit_uj(entry: ProcessEntry, power_mw: int) -> int:
    """Returns the most energy that one attempt may leave unpaid."""
    limit_uj = entry.bill.paid_credits + entry.job.carried_uj
    if not entry.config.is_tenant:
        limit_uj = OVERRUN_FUNDS_FACTOR * max(limit_uj, entry.funds.initial_credits)
    return min(limit_uj, OVERRUN_CPU_S_MAX * power_mw * 1_000)


def allowance_uj(limit_uj: int, power_mw: int) -> int:
    """Adds 0.1 s of CPU time to a limit, because a scheduler stops just short of an allowance."""
    return limit_uj + power_mw * 100


class CopyFunds:
    """Keeps a scheduled VM running while it copies its files back after a stop.

    A tenant's grant pays first. Otherwise many small jobs would multiply the grant.
    """

    def __init__(self, engine: EngineContext, entry: ProcessEntry) -> None:
        self._engine = engine
        self._entry = entry
        self._drawn_credits = 0

    def update(self, power_mw: int, *, is_starved: bool) -> int:
        """Returns the total overrun to allow, in µJ. A VM `is_starved` if it wins no CPU time."""
        engine, entry, step = self._engine, self._entry, LOW_BALANCE_CPU_S * power_mw * 1_000
        is_low = entry.funds.balance(engine.economy.ledger) < step
        if (is_low or is_starved) and entry.bid.explicit_ppm is not None:
            # An explicit bid may be too low to run, or so high that it wins without paying.
            entry.bid.explicit_ppm = None
            engine.send(entry, {"op": "bid", "pid": entry.pid, "bid_ppm": None})
        if is_low and entry.config.is_tenant and self._draw(step, power_mw):
            return 0
        if is_low or is_starved:
            return allowance_uj(overrun_limit_uj(entry, power_mw), power_mw)
        return 0

    def _draw(self, credits: int, power_mw: int) -> int:
        """Moves up to `credits` from the job's account to its balance, even above `energy_max`."""
        entry, ledger = self._entry, self._engine.economy.ledger
        left = OVERRUN_CPU_S_MAX * power_mw * 1_000 - self._drawn_credits
        credits = entry.funds.within_reservation(
            min(credits, left, ledger.balance(entry.config.account))
        )
        if credits:
            ledger.lease(entry.pid, entry.config.account, credits)
            self._drawn_credits += credits
            entry.funds.count_refill(credits)
            self._engine.send(entry, {"op": "fund", "pid": entry.pid, "credits": credits})
        return credits
