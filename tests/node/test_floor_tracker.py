"""The floors cover every replica that an adopter may find."""

import pickle

import pytest
from msgspec.structs import replace

from maxwell.market.daily_limits import DailySpend
from maxwell.node.replication.floor_tracker import FloorTracker
from maxwell.node.replication.offline_shares import total_key
from maxwell.node.replication.replica import encode
from maxwell.records.energy_cost_pair import Amount
from support.batch.driver import SOLVED
from support.node.memory_table import MemoryTable


def rows(spent_microusd, day=1):
    return {"balances/lab": b"100", "daily/lab": encode(DailySpend(day, 1_000, spent_microusd))}


def started(table, spent_microusd):
    tracker = FloorTracker(table)
    tracker.start(rows(spent_microusd))
    return tracker


def floor(tracker, day=1):
    return tracker.for_calls("lab").microusd_on(day)


@pytest.fixture
def table():
    return MemoryTable()


@pytest.fixture
def tracker(table):
    tracker = started(table, 500)
    tracker.on_confirmed()
    return tracker


@pytest.mark.parametrize(("exports", "highest"), [((800,), 450), ((0,), 900), ((0, 800), 900)])
def test_floor_is_the_highest_until_an_export_is_confirmed(tracker, exports, highest):
    for spent_microusd in exports:
        tracker.on_export(rows(spent_microusd), is_snapshot=False)
    assert floor(tracker) == highest
    tracker.on_confirmed()
    assert floor(tracker) == (1_000 - exports[-1]) * 9 // 10


def test_replica_of_yesterday_gives_the_adopter_a_new_day(tracker):
    tracker.on_export(rows(40, day=2), is_snapshot=False)
    assert floor(tracker, day=2) == 950


def test_account_that_either_replica_lacks_has_no_share(tracker):
    tracker.on_export({"balances/new": b"100"}, is_snapshot=True)
    assert tracker.current() == {}


def test_returned_lease_adds_to_the_share_only_once_it_is_replicated(tracker):
    tracker.on_released("lab", "batch", Amount(1, 30))
    tracker.on_export(rows(500), is_snapshot=False)
    tracker.on_released("lab", "batch", Amount(2, 7))
    assert (tracker.for_calls("lab").credits, floor(tracker), floor(tracker, 2)) == (93, 487, 987)
    assert tracker.for_calls(total_key("batch")) is None
    tracker.on_confirmed()
    assert floor(tracker) == 457


def test_restart_yields_no_new_share(table, tracker):
    tracker.on_offline()
    assert floor(started(table, 550)) == 450
    tracker.on_export(rows(400), is_snapshot=False)
    assert floor(started(table, 550)) == 540
    tracker.on_released("lab", "", Amount(0, 5))
    assert floor(started(table, 550)) == 545
    tracker.on_confirmed()
    assert not table


def test_calls_have_no_share_after_restarts_without_stored_floors(table):
    for _ in range(2):
        tracker = started(table, 500)
        tracker.on_offline()
        assert tracker.for_calls("lab") is None


def test_restored_backup_has_no_share(table, tracker):
    tracker.on_offline()
    restored = FloorTracker(table)
    restored.start({})
    assert restored.current() == {}


def test_export_changes_only_its_rows(tracker):
    changes = {"balances/new": b"50", "balances/old": b"", "usage/unread": b"not decoded"}
    tracker.on_export({"balances/old": b"10", "balances/older": b"10"}, is_snapshot=False)
    tracker.on_export({"balances/older": b""} | changes, is_snapshot=False)
    tracker.on_confirmed()
    assert {name: one.credits for name, one in tracker.current().items()} == {"lab": 90, "new": 45}


def test_jobs_have_a_share_from_the_start(table):
    assert FloorTracker(table).current() == {}
    assert FloorTracker(table).for_calls("lab") is None
    assert started(table, 500).current()["lab"].microusd_on(1) == 450


def test_new_claim_keeps_the_floors_of_the_confirmed_replica(tracker):
    tracker.start(rows(900))
    assert floor(tracker) == 450


def test_restart_of_an_offline_node_gives_a_new_account_no_share(table, tracker):
    tracker.on_offline()
    restarted = FloorTracker(table)
    restarted.start(rows(500) | {"balances/new": b"100"})
    assert list(restarted.current()) == ["lab"]


@pytest.mark.parametrize(("account", "writes"), [("lab", 1), ("other", 0)])
def test_connected_node_stores_only_changed_floors_of_pinned_jobs(table, tracker, account, writes):
    tracker.on_export({"pinned/job": encode(replace(SOLVED, account=account))}, is_snapshot=False)
    for _ in range(2):
        tracker.for_calls("lab")
        tracker.on_export({}, is_snapshot=False)
        tracker.on_confirmed()
    assert table.writes == writes
    assert FloorTracker(table).for_calls("unknown") is None
    restarted = started(table, 900)
    assert restarted.current()["lab"].microusd_on(1) == (250 if writes else 90)
    assert (restarted.for_calls("lab") is not None) == bool(writes)


def test_merged_ledger_has_no_share_for_calls_until_it_is_replicated(tracker):
    tracker.on_import()
    assert tracker.for_calls("lab") is None
    tracker.on_confirmed()
    assert floor(tracker) == 450


def test_unconfirmed_exports_take_bounded_memory(tracker):
    sizes = set()
    for _ in range(3):
        for _ in range(4):
            tracker.on_export(rows(500), is_snapshot=False)
        sizes.add(len(pickle.dumps(tracker)))
    assert len(sizes) == 1
