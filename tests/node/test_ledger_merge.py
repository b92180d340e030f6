"""Merging a home's ledger with its adopter's conserves credits and pays each bill once."""

import copy
from random import Random

import pytest

from maxwell.market.daily_limits import DailySpend
from maxwell.market.grant_limits import Allowance
from maxwell.node.replication.merge import merge
from maxwell.node.replication.offline_shares import floors, offline_shares
from maxwell.node.replication.replica import Replica
from maxwell.node.services.reservations import HOLDER
from maxwell.node.storage.state import AccountRow, GrantRow
from maxwell.records.api.daily_usage import UsageRow, usage_key

FUNDS = 10**9


def charge(table, name, credits):
    table.setdefault(usage_key("2026-01-01", name), UsageRow()).paid_credits += credits


def paid(table):
    return sum(row.paid_credits for row in table.values())


def after_random_steps(start, rng):
    ledger = copy.deepcopy(start)
    balances = ledger.balances
    for _ in range(rng.randrange(30)):
        name = rng.choice(sorted(balances))
        credits, grant = rng.randint(0, balances[name] // 60), ledger.grants.get(name)
        step = rng.choice(["spend", "open", "close", "grant", "reserve"])
        if grant and (grant.is_reservation or step == "close"):
            balances[grant.payer] += balances.pop(name)
            del ledger.grants[name], ledger.allowances[name]
            if grant.is_reservation:
                balances[grant.payer] -= credits
                charge(ledger.usage, grant.payer, credits)
                charge(ledger.billed, grant.payer, credits)
        elif grant or step == "spend":
            balances[name] -= credits
            charge(ledger.usage, name, credits)
            if grant:
                ledger.allowances[name].drawn_uj += credits
        elif step != "close":
            new = f"{'lab' if step == 'open' else 'grant:'}{rng.getrandbits(64):x}"
            balances[name], balances[new] = balances[name] - credits, credits
            if step == "open":
                ledger.accounts[new] = AccountRow(0, 0)
            else:
                reservation = GrantRow(name, HOLDER, {".0": credits})
                ledger.grants[new] = GrantRow(name, "ann") if step == "grant" else reservation
                ledger.allowances[new] = Allowance(energy_uj=credits)
        elif name in ledger.accounts and all(g.payer != name for g in ledger.grants.values()):
            balances["default"] += balances.pop(name)
            del ledger.accounts[name]
    return ledger


def test_merge_conserves_credits():
    for seed in range(500):
        rng = Random(seed)
        base = after_random_steps(Replica(balances={"default": FUNDS}), rng)
        ours, theirs = after_random_steps(base, rng), after_random_steps(base, rng)
        merged, _ = merge(base, ours, theirs)
        assert sum(merged.balances.values()) + paid(merged.usage) == FUNDS, seed
        unreplicated_bills = paid(ours.billed) - paid(base.billed)
        spent_at_home = paid(ours.usage) - paid(base.usage) - unreplicated_bills
        assert paid(merged.usage) == paid(theirs.usage) + spent_at_home, seed
        assert min(merged.balances.values()) >= 0, seed
        assert merged.balances.keys() == {"default", *merged.accounts, *merged.grants}, seed
        for name, grant in (base.grants | ours.grants | theirs.grants).items():
            if grant.is_reservation:
                assert merged.balances.get(name) == theirs.balances.get(name), seed
            elif name in base.grants and not (name in ours.grants and name in theirs.grants):
                assert name not in merged.grants or merged.allowances[name].is_revoked, seed
        restored, _ = merge(base, base, theirs)
        assert sum(restored.balances.values()) == sum(theirs.balances.values()), seed


@pytest.mark.parametrize(("their_day", "spent"), [(1, 60), (2, 40)])
def test_daily_spending_adds_up_within_a_day(their_day, spent):
    rows = DailySpend(1, 100, 10), DailySpend(1, 100, 30), DailySpend(their_day, 70, 40)
    sides = [Replica(balances={"default": 0}, daily={"default": row}) for row in rows]
    assert merge(*sides)[0].daily == {"default": DailySpend(their_day, 70, spent)}


def test_offline_share_and_floor_divide_a_daily_limit():
    replica = Replica(balances={"default": 1_009}, daily={"default": DailySpend(1, 500, 100)})
    share, floor = offline_shares(replica)["default"], floors(replica)["default"]
    assert (share.credits, floor.credits) == (100, 909)
    assert (share.limit_microusd, floor.limit_microusd, floor.later_microusd) == (40, 360, 460)


@pytest.mark.parametrize(("our", "their", "floor"), [(8, None, 8), (4, 8, 4), (8, 2, 2)])
def test_grant_keeps_its_latest_floor_and_limit(our, their, floor):
    """Release 0.3.0 returns a grant without its floor."""

    def ledger(floor_credits, microusd=0):
        return Replica(
            balances={"default": FUNDS, "grant:a": 0},
            grants={"grant:a": GrantRow("default", "ann", floor_credits=floor_credits)},
            allowances={"grant:a": Allowance(cost_microusd=microusd)},
        )

    merged, _ = merge(ledger(8), ledger(our, 5), ledger(their))
    assert merged.grants["grant:a"].floor_credits == floor
    assert merged.allowances["grant:a"].cost_microusd == 5
