"""Credit accounting: the ledger, credit creation, fees and rewards for verified results.

Exported names are imported lazily.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.util.lazy import lazy_names

if TYPE_CHECKING:
    from maxwell.config.result_verifier_options import check_resolver
    from maxwell.market.double_entry import Entry
    from maxwell.market.ledger import Ledger
    from maxwell.market.mint import BudgetMint, Mint, PowerMint, open_books
    from maxwell.market.prediction_rewards import QuestionBook
    from maxwell.market.prime_resolver import PrimeResolver
    from maxwell.market.process_counter_checks import ProcessId, SlotLike
    from maxwell.market.python_resolver import CallableResolver
    from maxwell.market.recompute_scores import Recomputed, recompute_bits
    from maxwell.market.regex_resolver import RegexResolver
    from maxwell.market.resolver_factory import build_resolver
    from maxwell.market.resolver_interface import Resolver, Verdict
    from maxwell.market.rewards import Payout, Refusal, RewardBook
    from maxwell.records.ledger_types import Credits

_HOMES: Final = {
    "maxwell.market.double_entry": ("Entry",),
    "maxwell.records.ledger_types": ("Credits",),
    "maxwell.market.ledger": ("Ledger",),
    "maxwell.market.process_counter_checks": ("ProcessId", "SlotLike"),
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
    "maxwell.config.result_verifier_options": ("check_resolver",),
    "maxwell.market.python_resolver": ("CallableResolver",),
    "maxwell.market.prime_resolver": ("PrimeResolver",),
    "maxwell.market.regex_resolver": ("RegexResolver",),
    "maxwell.market.resolver_factory": ("build_resolver",),
    "maxwell.market.resolver_interface": ("Resolver", "Verdict"),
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
