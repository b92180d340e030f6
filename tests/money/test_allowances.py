"""Tests that no sub-grant exceeds its limit and that their total never exceeds the grant.

Random leases, calls and refunds on random sub-grant trees are compared with a reference model.
Other tests cover oversubscription and restoring persisted state.
"""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from maxwell.errors import InsufficientEnergy, LedgerError
from maxwell.market.accounts import Lease
from maxwell.market.allowances import Allowance
from maxwell.market.ledger import Ledger

WHOLE = 1_000_000


def granted(energy_uj: int = WHOLE) -> Ledger:
    ledger = Ledger()
    ledger.track()
    ledger.mint(5 * WHOLE, line="budget")
    ledger.open_account("payer")
    ledger.fund_account("payer", 5 * WHOLE)
    ledger.open_grant("g", "payer", Allowance(energy_uj=energy_uj))
    return ledger


def slot(pid: int, given: int, **spent: int) -> SimpleNamespace:
    """Returns a fake slot funded with `given` credits and charged the amounts in `spent`."""
    names = "escrow bond stake uncollected_uj burned premium rent tax sent staked returned"
    figures = dict.fromkeys(names.split(), 0) | spent
    purse = given - sum(spent.values())
    energy_uj = figures["burned"]
    return SimpleNamespace(pid=pid, funded=given, purse=purse, energy_uj=energy_uj, **figures)


def test_a_grant_is_set_apart_and_its_rest_comes_back() -> None:
    ledger = granted()
    assert (ledger.balance("payer"), ledger.balance("g")) == (4 * WHOLE, WHOLE)
    ledger.lease(1, "g", 300)
    assert ledger.close_grant("g", "payer") is None, "somebody still holds a part of it"
    ledger.close(1, slot(1, 300, burned=100))
    ledger.forget(1)
    assert ledger.close_grant("g", "payer") == WHOLE - 100
    assert ledger.balance("payer") == 5 * WHOLE - 100
    assert "g" not in ledger.grants
    with pytest.raises(LedgerError):
        ledger.balance("g")
    ledger.check({})


def test_who_holds_less_grants_nothing() -> None:
    ledger = granted()
    with pytest.raises(InsufficientEnergy):
        ledger.open_grant("h", "payer", Allowance(energy_uj=4 * WHOLE + 1))
    assert "h" not in ledger.grants


def test_a_thousand_children_that_may_have_all_have_it_once() -> None:
    ledger = granted()
    spent = 0
    for child in range(1_000):
        ledger.grants.open(f"g.{child}", Allowance(parent="g", energy_uj=WHOLE))
        try:
            ledger.lease(child, f"g.{child}", 3_000)
        except InsufficientEnergy:
            continue
        ledger.close(child, slot(child, 3_000, burned=2_999))
        spent += 2_999
    assert WHOLE - 3_000 < spent <= WHOLE
    assert ledger.balance("g") == WHOLE - spent
    ledger.check({})


def test_what_others_gave_is_not_drawn_from_the_grant() -> None:
    """A refund that includes transferred credits does not raise the grant's available amount."""
    ledger = granted()
    ledger.grants.open("g.a", Allowance(parent="g", energy_uj=500))
    ledger.lease(1, "g.a", 500)
    ledger.lease(2, "payer", 10_000)
    ledger.settle(2, slot(2, 10_000, sent=7_000))
    ledger.transfer(2, 1, 7_000)
    ledger.close(1, slot(1, 7_500, burned=100))
    assert ledger.balance("g.a") == 500
    assert ledger.balance("g") == WHOLE
    ledger.close(2, slot(2, 10_000, sent=7_000))
    for pid in (1, 2):
        ledger.forget(pid)
    assert ledger.close_grant("g", "payer") == WHOLE + 6_900
    ledger.check({})


@pytest.mark.parametrize("seed", range(12))
def test_no_part_spends_more_than_its_limit(seed: int) -> None:
    chance = random.Random(seed)
    ledger = granted()
    parents = {"g": ""}
    limits: dict[str, int] = {"g": WHOLE}
    for number in range(30):
        parent, name = chance.choice(list(parents)), f"g.{number}"
        limit = chance.choice([None, chance.randrange(2 * WHOLE)])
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
        name, credits = chance.choice(list(parents)), chance.randrange(60_000)
        fits = all(drawn[one] + credits <= limits.get(one, 10**18) for one in line(name))
        kind = chance.random()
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
            one = chance.choice(list(held))
            name, credits = held.pop(one)
            burned = chance.randrange(credits // 8 + 1)
            assert ledger.close(one, slot(one, credits, burned=burned)) == credits - burned
            ledger.forget(one)
            count(name, burned - credits)
        elif kind < 0.9 and fits:
            ledger.hold_call(name, credits)
            calls.append((name, credits))
            count(name, credits)
        elif calls:
            name, credits = calls.pop()
            price = chance.randrange(credits // 8 + 1)
            ledger.settle_call(name, credits, price)
            count(name, price - credits)
        assert all(drawn[one] <= limit for one, limit in limits.items())
        assert ledger.balance("g") == WHOLE - drawn["g"]
    assert {name: ledger.grants[name].drawn_uj for name in parents} == drawn
    assert drawn["g"] > 0.5 * WHOLE, "the load was too light to say anything"
    ledger.check({})


def test_books_that_are_read_again_go_on() -> None:
    """After a crash, restored leases are settled against their original sub-grant."""
    ledger = granted()
    ledger.grants.open("g.a", Allowance(parent="g", energy_uj=900))
    ledger.lease(1, "g.a", 700)
    ledger.hold_call("g.a", 150)
    ledger.grants.reserve_cost("g.a", 7)
    balances = {key: held for key, held in ledger.take_changes().items() if held is not None}
    rows = {name: row for name, row in ledger.grants.take_changes().items() if row is not None}
    lease = ledger.open_lease(1)
    assert isinstance(lease, Lease)
    again = Ledger()
    again.restore(balances, {1: lease}, ledger.sums, rows)
    again.close(1, slot(1, 700, burned=300))
    assert again.charge_lost() == 150
    assert again.grants["g.a"].drawn_uj == 450
    assert again.balance("g.a") == 450
    assert again.balance("g") == WHOLE - 450
    assert again.grants["g"].spent_microusd == 7
    again.check({})


def test_parts_that_say_nothing_can_go() -> None:
    ledger = granted()
    grants = ledger.grants
    for name, parent in (("a", "g"), ("b", "a"), ("c", "a"), ("d", "g"), ("e", "d"), ("f", "g")):
        grants.open(name, Allowance(parent=parent))
    ledger.lease(1, "b", 10)
    grants.revoke("d")
    assert grants.unused("g", ["f", "payer"]) == ["e", "c"]
    assert grants.unused("g", []) == ["f", "e", "c"]


def test_money_is_counted_in_all_that_a_part_belongs_to() -> None:
    ledger = granted()
    grants = ledger.grants
    grants.open("g.a", Allowance(parent="g", cost_microusd=10))
    grants.open("g.a.b", Allowance(parent="g.a", cost_microusd=100))
    assert grants.cost_room("g") is None
    grants.reserve_cost("g.a.b", 8)
    with pytest.raises(InsufficientEnergy, match="for model calls"):
        grants.reserve_cost("g.a", 3)
    grants.free_cost("g.a.b", 5)
    assert (grants.cost_room("g.a"), grants["g"].spent_microusd) == (7, 3)
