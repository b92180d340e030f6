"""Computes what a command has spent and what it can still spend."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.market.payer_limits import KNOWN_MICROUSD_MAX, LedgerLimits
from maxwell.records.model_bill import total
from maxwell.util.fixed_point import ONE

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.subsystems.guest_api.messages import Json
    from maxwell.market.ledger import Ledger


def usage_fields(engine: EngineContext, entry: ProcessEntry) -> Json:
    """Returns the status fields that describe a command's spending and earnings."""
    ledger, config = engine.economy.ledger, entry.config
    slot = engine.settle(entry)
    if slot.pid == entry.pid:
        entry.slot = slot
    usage = entry.bill.usage
    bill = total(usage.models)
    balance = ledger.statement(entry.pid).balance - entry.funds.parked_credits
    remaining_uj = balance + entry.funds.in_account(ledger)
    if config.energy_max_uj is not None:
        remaining_uj = min(remaining_uj, config.energy_max_uj - usage.used_uj)
    return {
        "name": entry.name,
        "spent_uj": usage.used_uj,
        "remaining_uj": max(0, remaining_uj),
        "model_uj": bill.energy_uj,
        "energy_max_uj": config.energy_max_uj,
        "balance_credits": balance,
        "spent_microusd": bill.cost_microusd,
        "remaining_microusd": _remaining_microusd(ledger, entry),
        "spend_max_microusd": config.spend_max_microusd,
        "results": entry.earnings.results,
        "earned_credits": entry.earnings.credits,
        "lost_credits": entry.earnings.stake_lost_credits,
        "bits": entry.earnings.bits_q32 / ONE,
    }


def _remaining_microusd(ledger: Ledger, entry: ProcessEntry) -> int | None:
    """Returns the amount left under all dollar limits, less calls in flight."""
    if entry.calls is not None:
        room = entry.calls.remaining_microusd
        return None if room is None or room > KNOWN_MICROUSD_MAX else room
    limits = LedgerLimits(ledger, entry.config.account, entry.config.batch_name)
    rooms = limits.remaining_microusd().values()
    return min((max(0, room) for room in rooms if room is not None), default=None)
