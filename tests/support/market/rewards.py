"""Builds a reward and the ledger that pays it."""

from __future__ import annotations

from collections.abc import Mapping

from maxwell.config.schema import RewardConfig
from maxwell.market.ledger import Ledger
from maxwell.market.rewards import RewardBook


def ledger(escrow: int = 1_000, processes: int = 2) -> Ledger:
    made = Ledger()
    made.mint(escrow, line="budget")
    made.open_sponsor("s")
    made.fund_sponsor("s", escrow)
    made.open_account("a")
    for pid in range(1, processes + 1):
        made.lease(pid, "a", 0)
    return made


def reward(
    resolver: str,
    table: Mapping[str, object] | None = None,
    *,
    pays: int = 10,
    name: str = "r",
    **options: object,
) -> RewardConfig:
    return RewardConfig(
        sponsor="s",
        name=name,
        resolver=resolver,
        pays_credits=pays,
        options={**(table or {}), **options},
    )


def rejection_reasons(made: RewardBook) -> list[str]:
    return [refusal.why for refusal in made.take_refusals()]
