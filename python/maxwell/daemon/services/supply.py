"""Reports the node's credit supply by source and by current holder."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.api.models import Supply

if TYPE_CHECKING:
    from maxwell.engine.engine import Engine


def credit_supply(engine: Engine) -> Supply:
    """Returns the credit totals as of the last settlement."""
    economy = engine.economy
    ledger, totals = economy.ledger, economy.totals({})
    granted = sum(ledger.balance(name) for name in economy.payers)
    return Supply(
        opening_credits=ledger.minted("opening"),
        budget_credits=ledger.minted("budget"),
        power_credits=ledger.minted("power"),
        cap_uj=ledger.sums.cap_uj,
        provenance=engine.reading.provenance,
        held_credits=totals.held - granted,
        granted_credits=granted,
        leased_credits=totals.leased,
        escrowed_credits=totals.escrowed,
        burned_credits=totals.burned,
        commons_credits=totals.commons,
        expired_credits=totals.expired,
    )


def log_mint_limits(engine: Engine) -> None:
    """Records the node's minting limits in the audit log."""
    ledger = engine.economy.ledger
    engine.journal.event(
        "allowed",
        engine.clock.elapsed_ns,
        opening_credits=ledger.minted("opening"),
        budget_credits=ledger.minted("budget"),
        power_mw=engine.config.power_mw or 0,
    )
