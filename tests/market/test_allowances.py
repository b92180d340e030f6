"""Tests that no sub-grant exceeds its limit and that their total never exceeds the grant.

Random leases, calls and refunds on random sub-grant trees are compared with a reference model.
Other tests cover oversubscription and restoring persisted state.
"""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from maxwell.errors import InsufficientEnergy, LedgerError
from maxwell.market.grant_limits import Allowance
from maxwell.market.ledger import Ledger
from maxwell.records.ledger_types import Lease

GRANT_UJ = 1_000_000


def ledger_with_grant(energy_uj: int = GRANT_UJ) -> Ledger:
    ledger = Ledger()
    ledger.track()
    ledger.mint(5 * GRANT_UJ, line="budget")
    ledger.open_account("payer")
    ledger.fund_account("payer", 5 * GRANT_UJ)
    ledger.open_grant("g", "payer", Allowance(energy_uj=energy_uj))
    return ledger


def slot(pid: int, given: int, **spent: int) -> SimpleNamespace:
    """Returns a fake slot funded with `given` credits and charged the amounts in `spent`."""
    names = "escrow bond stake uncollected_uj burned premium rent tax sent staked returned"
    counters = dict.fromkeys(names.split(), 0) | spent
    purse = given - sum(spent.values())
    energy_uj = counters["burned"]
    return SimpleNamespace(pid=pid, funded=given, purse=purse, energy_uj=energy_uj, **counters)


def test_grant_reserves_funds_and_refunds_remainder() -> None:
    ledger = ledger_with_grant()
    assert (ledger.balance("payer"), ledger.balance("g")) == (4 * GRANT_UJ, GRANT_UJ)
    ledger.lease(1, "g", 300)
    assert ledger.close_grant("g", "payer") is None, "somebody still holds a part of it"
    ledger.close(1, slot(1, 300, burned=100))
    ledger.forget(1)
    assert ledger.close_grant("g", "payer") == GRANT_UJ - 100
    assert ledger.balance("payer") == 5 * GRANT_UJ - 100
    assert "g" not in ledger.grants
    with pytest.raises(LedgerError):
        ledger.balance("g")
    ledger.check({})


def test_grant_exceeding_balance_is_rejected() -> None:
    ledger = ledger_with_grant()
    with pytest.raises(InsufficientEnergy):
        ledger.open_grant("h", "payer", Allowance(energy_uj=4 * GRANT_UJ + 1))
    assert "h" not in ledger.grants


def test_oversubscribed_sub_grants_share_one_balance() -> None:
    ledger = ledger_with_grant()
    spent = 0
    for child in range(1_000):
        ledger.grants.open(f"g.{child}", Allowance(parent="g", energy_uj=GRANT_UJ))
        try:
            ledger.lease(child, f"g.{child}", 3_000)
        except InsufficientEnergy:
            continue
        ledger.close(child, slot(child, 3_000, burned=2_999))
        spent += 2_999
    assert GRANT_UJ - 3_000 < spent <= GRANT_UJ
    assert ledger.balance("g") == GRANT_UJ - spent
    ledger.check({})


def test_transfers_do_not_raise_grant_limit() -> None:
    """A refund that includes transferred credits does not raise the grant's available amount."""
    ledger = ledger_with_grant()
    ledger.grants.open("g.a", Allowance(parent="g", energy_uj=500))
    ledger.lease(1, "g.a", 500)
    ledger.lease(2, "payer", 10_000)
    ledger.settle(2, slot(2, 10_000, sent=7_000))
    ledger.transfer(2, 1, 7_000)
    ledger.close(1, slot(1, 7_500, burned=100))
    assert ledger.balance("g.a") == 500
    assert ledger.balance("g") == GRANT_UJ
    ledger.close(2, slot(2, 10_000, sent=7_000))
    for pid in (1, 2):
        ledger.forget(pid)
    assert ledger.close_grant("g", "payer") == GRANT_UJ + 6_900
    ledger.check({})


@pytest.mark.parametrize("seed", range(12))
def test_sub_grants_never_exceed_limits(seed: int) -> None:
    rng = random.Random(seed)
    ledger = ledger_with_grant()
    parents = {"g": ""}
    limits: dict[str, int] = {"g": GRANT_UJ}
    for number in range(30):
        parent, name = rng.choice(list(parents)), f"g.{number}"
        limit = rng.choice([None, rng.randrange(2 * GRANT_UJ)])
        ledger.grants.open(name, Allowance(parent=parent, energy_uj=limit))
        parents[name] = parent
        if limit is not None:
            limits[name] = limit

    def line(name: str) -> list[str]:
        return [name, *line(parents[name])] if name else []

    held: dict[int, tuple[str, int]] = {}
    drawn = dict.fromkeys(parents, 0)
    calls: list[tuple[str, int]] = []
    pid = 0

    def count(name: str, credits: int) -> None:
        for one in line(name):
            drawn[one] += credits

    for _ in range(1_500):
        name, credits = rng.choice(list(parents)), rng.randrange(60_000)
        fits = all(drawn[one] + credits <= limits.get(one, 10**18) for one in line(name))
        kind = rng.random()
        if kind < 0.4:
            pid += 1
            if fits:
                ledger.lease(pid, name, credits)
                held[pid] = name, credits
                count(name, credits)
            else:
                with pytest.raises(InsufficientEnergy):
                    ledger.lease(pid, name, credits)
        elif kind < 0.8 and held:
            one = rng.choice(list(held))
            name, credits = held.pop(one)
            burned = rng.randrange(credits // 8 + 1)
            assert ledger.close(one, slot(one, credits, burned=burned)) == credits - burned
            ledger.forget(one)
            count(name, burned - credits)
        elif kind < 0.9 and fits:
            ledger.hold_call(name, credits)
            calls.append((name, credits))
            count(name, credits)
        elif calls:
            name, credits = calls.pop()
            price = rng.randrange(credits // 8 + 1)
            ledger.settle_call(name, credits, price)
            count(name, price - credits)
        assert all(drawn[one] <= limit for one, limit in limits.items())
        assert ledger.balance("g") == GRANT_UJ - drawn["g"]
    assert {name: ledger.grants[name].drawn_uj for name in parents} == drawn
    assert drawn["g"] > 0.5 * GRANT_UJ, "the load was too light to say anything"
    ledger.check({})


def test_grant_usage_survives_restore() -> None:
    """After a crash, restored leases are settled against their original sub-grant."""
    ledger = ledger_with_grant()
    ledger.grants.open("g.a", Allowance(parent="g", energy_uj=900))
    ledger.lease(1, "g.a", 700)
    ledger.hold_call("g.a", 150)
    ledger.grants.release_cost("g.a", -7)
    balances = {key: held for key, held in ledger.take_changes().items() if held is not None}
    rows = {name: row for name, row in ledger.grants.take_changes().items() if row is not None}
    lease = ledger.open_lease(1)
    assert isinstance(lease, Lease)
    restored = Ledger()
    restored.restore(balances, {1: lease}, ledger.sums, rows)
    restored.close(1, slot(1, 700, burned=300))
    assert restored.charge_lost() == 150
    assert restored.grants["g.a"].drawn_uj == 450
    assert restored.balance("g.a") == 450
    assert restored.balance("g") == GRANT_UJ - 450
    assert restored.grants["g"].spent_microusd == 7
    restored.check({})


def test_unused_sub_grants_are_listed_children_first() -> None:
    ledger = ledger_with_grant()
    grants = ledger.grants
    for name, parent in (("a", "g"), ("b", "a"), ("c", "a"), ("d", "g"), ("e", "d"), ("f", "g")):
        grants.open(name, Allowance(parent=parent))
    ledger.lease(1, "b", 10)
    grants.revoke("d")
    assert grants.unused("g", ["f", "payer"]) == ["e", "c"]
    assert grants.unused("g", []) == ["f", "e", "c"]


def test_spend_counts_against_all_ancestors() -> None:
    ledger = ledger_with_grant()
    grants = ledger.grants
    grants.open("g.a", Allowance(parent="g", cost_microusd=10))
    grants.open("g.a.b", Allowance(parent="g.a", cost_microusd=100))
    assert grants.remaining_microusd("g") is None
    grants.release_cost("g.a.b", -8)
    assert grants.remaining_microusd("g.a.b") == 2
    grants.release_cost("g.a.b", 5)
    assert (grants.remaining_microusd("g.a"), grants["g"].spent_microusd) == (7, 3)
