"""Credit accounting: the ledger, the mint, the commons and rewards for verified results.

Exported names are imported lazily.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.util.lazy import lazy_names

if TYPE_CHECKING:
    from maxwell.market.double_entry import Entry
    from maxwell.market.ledger import Ledger, ProcessId, SlotLike
    from maxwell.market.mint import BudgetMint, Mint, PowerMint, open_books
    from maxwell.market.prediction_rewards import QuestionBook
    from maxwell.market.recompute_scores import Recomputed, recompute_bits
    from maxwell.market.resolvers import (
        CallableResolver,
        PrimeResolver,
        RegexResolver,
        Resolver,
        Verdict,
        build_resolver,
        check_resolver,
    )
    from maxwell.market.rewards import Payout, Refusal, RewardBook
    from maxwell.records.credits import Credits

_HOMES: Final = {
    "maxwell.market.double_entry": ("Entry",),
    "maxwell.records.credits": ("Credits",),
    "maxwell.market.ledger": (
        "Ledger",
        "ProcessId",
        "SlotLike",
    ),
    "maxwell.market.mint": (
        "BudgetMint",
        "Mint",
        "PowerMint",
        "open_books",
    ),
    "maxwell.market.prediction_rewards": ("QuestionBook",),
    "maxwell.market.recompute_scores": (
        "Recomputed",
        "recompute_bits",
    ),
    "maxwell.market.resolvers": (
        "CallableResolver",
        "PrimeResolver",
        "RegexResolver",
        "Resolver",
        "Verdict",
        "build_resolver",
        "check_resolver",
    ),
    "maxwell.market.rewards": (
        "Payout",
        "Refusal",
        "RewardBook",
    ),
}
__getattr__, __dir__ = lazy_names(__name__, _HOMES)

__all__ = [
    "BudgetMint",
    "CallableResolver",
    "Credits",
    "Entry",
    "Ledger",
    "Mint",
    "Payout",
    "PowerMint",
    "PrimeResolver",
    "ProcessId",
    "QuestionBook",
    "Recomputed",
    "Refusal",
    "RegexResolver",
    "Resolver",
    "RewardBook",
    "SlotLike",
    "Verdict",
    "build_resolver",
    "check_resolver",
    "open_books",
    "recompute_bits",
]
