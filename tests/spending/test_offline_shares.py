"""A home and its adopter divide the last replica in the same way."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from maxwell.batch.core.template import BatchTemplate
from maxwell.market.daily_limits import DailySpend
from maxwell.market.grant_limits import Allowance
from maxwell.node.replication.floor_tracker import FloorTracker
from maxwell.node.replication.offline_shares import (
    Floor,
    floors,
    offline_shares,
    pinned_payers,
    total_shares,
)
from maxwell.node.replication.replica import OfflineShare, Replica, ReplicatedTotal
from maxwell.node.storage.state import AccountRow, GrantRow, RemoteCallsRow
from maxwell.records.energy_cost_pair import Amount
from support.batch.driver import SOLVED
from support.node.memory_table import MemoryTable
from support.spending.parts import job_config, rows_of


@pytest.fixture
def replica():
    """Has an account and a grant with credits, and one of each that is limited only in dollars."""
    return Replica(
        balances={"default": 1_000, "lab": 1_000, "usd": 0, "grant:g": 600, "grant:usd": 0},
        accounts={"lab": AccountRow(1, 0), "usd": AccountRow(2, 0, floor_credits=0)},
        grants={
            "grant:g": GrantRow("lab", "ann"),
            "grant:usd": GrantRow("lab", "bob", floor_credits=0),
        },
        allowances={
            "grant:g": Allowance("", 800, 500, drawn_uj=200, spent_microusd=100),
            "grant:g.sub": Allowance("grant:g", drawn_uj=200, spent_microusd=100),
        },
    )


def pin(replica, account):
    replica.pinned["job"] = replace(SOLVED, account=account)


def batch(*, is_portable):
    return BatchTemplate(job_config(), Path("/"), 0.0, cluster_job="job" if is_portable else "")


@pytest.mark.parametrize(
    ("account", "raised"),
    [
        ("lab", {"lab": 500}),
        ("grant:g.sub", {"grant:g": 300, "grant:g.sub": 0}),
        ("grant:usd", {"grant:usd": 0, "lab": 500}),
        ("usd", {"default": 500}),
    ],
)
def test_home_keeps_half_of_what_pays_for_a_pinned_job(replica, account, raised):
    pin(replica, account)
    credits = {name: share.credits for name, share in offline_shares(replica).items()}
    assert credits == {"default": 100, "lab": 100, "usd": 0} | raised


@pytest.mark.parametrize("account", ["lab", "grant:g.sub", "grant:usd", "usd"])
def test_home_follows_every_row_that_its_share_depends_on(replica, account):
    pin(replica, account)
    tracker = FloorTracker(MemoryTable())
    tracker.start(rows_of(replica))
    assert tracker.current() == floors(replica)


@pytest.mark.parametrize(("is_portable", "credits"), [(True, 100), (False, 500)])
def test_batch_that_cannot_move_counts_as_pinned(replica, is_portable, credits):
    replica.batches["b"] = batch(is_portable=is_portable)
    assert offline_shares(replica)["lab"].credits == credits


@pytest.mark.parametrize(
    ("account", "above"), [("lab", set()), ("grant:g.sub", {"grant:g", "lab"})]
)
def test_pinned_job_needs_the_floors_of_all_its_payers(replica, account, above):
    pin(replica, account)
    assert pinned_payers(replica) == {account} | above
    assert list(floors(replica, [account, "unknown"])) == [account]


def test_limits_of_a_grant_are_divided(replica):
    pin(replica, "grant:g")
    assert offline_shares(replica)["grant:g"] == OfflineShare(300, 300, 200, "lab")
    assert floors(replica)["grant:g"] == Floor(300, 300, 200, 0, 200)
    assert offline_shares(replica)["grant:g.sub"] == OfflineShare()


@pytest.mark.parametrize(
    ("limit", "today", "later"), [(1_000, 540, 940), (300, 0, 300), (None, 0, 0)]
)
def test_daily_limit_leaves_the_same_share_on_later_days(replica, limit, today, later):
    replica.daily["lab"] = DailySpend(7, limit, 400)
    floor = floors(replica)["lab"]
    assert [floor.microusd_on(day) for day in (6, 7, 8)] == [today, today, later]


@pytest.mark.parametrize(
    ("row", "share"),
    [
        (RemoteCallsRow("lab", held=Amount(100, 200)), OfflineShare(90, 0, 80)),
        (RemoteCallsRow("lab", held=Amount(100, 200), lost_day=7), OfflineShare(90, 0, 100)),
        (RemoteCallsRow("lab", held=Amount(2_000, 2_000)), OfflineShare(is_exhausted=True)),
        (RemoteCallsRow("default", held=Amount(100, 200)), OfflineShare(100, 0, 100)),
    ],
)
def test_funds_that_remote_calls_hold_are_not_divided(replica, row, share):
    replica.daily["lab"] = DailySpend(7, 1_000)
    replica.calls["s"] = row
    assert offline_shares(replica)["lab"] == share


def test_account_without_a_daily_limit_is_never_exhausted(replica):
    replica.daily["lab"] = DailySpend(7, None, 400)
    assert not offline_shares(replica)["lab"].is_exhausted


def test_home_keeps_a_tenth_of_the_rest_of_a_portable_total(replica):
    replica.totals = dict.fromkeys(("b", "pinned", "ended"), ReplicatedTotal(1_000, 200))
    replica.totals["overdrawn"] = ReplicatedTotal(1_000, 1_200)
    replica.batches = dict.fromkeys(("b", "overdrawn"), batch(is_portable=True))
    replica.batches["pinned"] = batch(is_portable=False)
    replica.calls = {
        "held": RemoteCallsRow("lab", "b", held=Amount(0, 1)),
        "charged": RemoteCallsRow("lab", "b", held=Amount(0, 2), lost_day=7),
        "other": RemoteCallsRow("lab", "pinned", held=Amount(0, 4)),
    }
    assert total_shares(replica) == {"b": 80, "overdrawn": 0}
    assert floors(replica)["b/total"].microusd_on(7) == 800 - 80 - 1


def test_floor_of_two_replicas_is_the_higher_in_each_part():
    older = Floor(credits=1, limit_uj=20, limit_microusd=3, day=7, later_microusd=50)
    newer = Floor(credits=10, limit_uj=2, limit_microusd=30, day=8, later_microusd=60)
    assert older.at_least(newer) == newer.at_least(older) == Floor(10, 20, 50, 8, 60)
