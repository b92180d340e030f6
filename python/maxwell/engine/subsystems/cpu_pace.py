"""Slows the jobs of a rival that has used too much CPU time, except those that this could harm.

A slowed job that bids by itself for full cores gets the lowest bid multiplier. Any other is
refilled only for its rent, because a multiplier has no effect on free cores or within an account.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.market.bid_multiplier import QUALITY_PPM_MIN

if TYPE_CHECKING:
    from maxwell.engine.core.economy import Economy
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.subsystems.cpu_contest import Rival


def is_protected(economy: Economy, entry: ProcessEntry) -> bool:
    """Returns whether slowing a job could change its verdict, or waste more than it saves."""
    config = entry.config
    if config.deadline_ns is not None or entry.job.judged_exit is not None:
        return True
    capabilities = entry.capabilities
    if entry.is_stopping or capabilities.copies_files_back:  # These have time limits too.
        return True
    if config.on_broke == "pause" or config.gpus or not entry.funds.can_afford_delay:
        return True
    # An empty balance would refuse a module's memory, a fee or a stake.
    has_fees = config.models or config.requests or economy.takes_stakes(config.rewards)
    return capabilities.always_taxed or not capabilities.needs_cell or bool(has_fees)


def bids_alone(economy: Economy, entry: ProcessEntry) -> bool:
    """Returns whether a job is a bidder of its own, and not one of an account's."""
    return economy.bidding_account(entry.config.account) == economy.common_account


def set_pace(engine: EngineContext, entry: ProcessEntry, slowed: Rival | None) -> None:
    """Slows a job on account of one of its rivals, or with None restores its pace."""
    economy = engine.economy
    is_outbid = slowed is not None and not slowed.lacks_credits and bids_alone(economy, entry)
    entry.funds.gets_only_rent = slowed is not None and not is_outbid
    if is_outbid != entry.bid.has_least_multiplier:
        entry.bid.has_least_multiplier = is_outbid
        ppm = QUALITY_PPM_MIN if is_outbid else entry.bid.quality_ppm
        engine.broadcast({"op": "quality", "account": economy.bidder_number(entry), "ppm": ppm})
