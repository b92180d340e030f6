"""Parses reward prices: a fixed amount, or a multiple of a result's measured cost.

`pays = "2x"` means twice the energy that a workload uses per result when it runs alone. A trial run
measures that energy (`maxwell.engine.runner.reward_pricing_trial`). Until the trial has run, the
price is unknown, and so is any escrow (a sponsor's reserved funds) or budget derived from it.
"""

from __future__ import annotations

import re
from collections import Counter
from decimal import Decimal
from typing import TYPE_CHECKING, Final, TypedDict

import msgspec

from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.config.schema import FleetConfig, RewardConfig
    from maxwell.config.table_reader import Table

REWARD_KEYS: Final = ("pays", "trial", "results")
RATIO_MAX: Final = 1_000
RESULTS_MAX: Final = 10**12

_RATIO: Final = re.compile(r"\s*([0-9]{1,9}(?:\.[0-9]{1,9})?)\s*[x×]\s*", re.IGNORECASE)


class RewardPricing(TypedDict):
    """The pricing fields of a `RewardConfig`."""

    pays_credits: int
    pays_over_cost_ppm: int | None
    trial: str
    results: int | None


def read_pricing(table: Table) -> RewardPricing:
    """Parses a reward's pricing keys.

    Raises:
        ConfigError: MX1003 if `pays` is missing, MX1005 or MX1006 if it is invalid, MX1009 if
            `trial` is combined with a fixed price.
    """
    table.required("pays", example='"5 mJ", or "2x" for twice the measured cost of a result')
    trial = table.name("trial") if table.has("trial") else ""
    results = None
    if table.has("results"):
        results = table.integer("results", default=0, minimum=1, maximum=RESULTS_MAX)
    value = table.raw("pays") if table.has("pays") else None
    ratio = _RATIO.fullmatch(value) if isinstance(value, str) else None
    if ratio is None:
        if trial:
            table.reject(
                "trial",
                f"cannot use {trial!r} with a fixed price in 'pays'",
                code="MX1009",
                hint='use a cost multiple such as pays = "2x", or remove trial',
            )
        pays = table.energy_uj("pays", default=None, minimum=1)
        return RewardPricing(
            pays_credits=pays or 1, pays_over_cost_ppm=None, trial="", results=results
        )
    ppm = Decimal(ratio[1]) * PPM
    if not 1 <= ppm <= RATIO_MAX * PPM or ppm != int(ppm):
        table.reject(
            "pays",
            f"out of range: {value!r}",
            hint=f'use a multiple from "0.000001x" to "{RATIO_MAX}x"; "2x" pays twice the cost of '
            "a result",
        )
        ppm = Decimal(PPM)
    return RewardPricing(pays_credits=0, pays_over_cost_ppm=int(ppm), trial=trial, results=results)


def resolve_prices(fleet: FleetConfig, costs: Mapping[str, int]) -> FleetConfig:
    """Derives reward prices, escrows and the budget from measured costs.

    Once every reward is priced, the returned fleet has a budget or a power cap.

    Args:
        fleet: a fleet, which need not be validated.
        costs: µJ per result, by reward name. Missing rewards stay unpriced.
    """
    rewards = tuple(
        _with_measured_price(reward, costs.get(reward.name)) for reward in fleet.rewards
    )
    expected: Counter[str] = Counter()
    for reward in rewards:
        expected[reward.sponsor] += reward.pays_credits * (reward.results or 0)
    sponsors = tuple(
        msgspec.structs.replace(sponsor, escrow_uj=expected[sponsor.name])
        if sponsor.covers_results
        else sponsor
        for sponsor in fleet.sponsors
    )
    fleet = msgspec.structs.replace(fleet, rewards=rewards, sponsors=sponsors)
    node = fleet.node
    if fleet.is_priced and node.power_mw is None and node.budget_uj is None:
        node = msgspec.structs.replace(node, budget_uj=fleet.opening_uj + fleet.escrows_uj)
        fleet = msgspec.structs.replace(fleet, node=node)
    return fleet


def _with_measured_price(reward: RewardConfig, cost_uj: int | None) -> RewardConfig:
    if reward.pays_over_cost_ppm is None or cost_uj is None:
        return reward
    # Round up so that a result never pays less than the configured multiple.
    pays = max(1, -(-cost_uj * reward.pays_over_cost_ppm // PPM))
    return msgspec.structs.replace(reward, pays_credits=pays, cost_credits=cost_uj)
