"""Daily usage stays exact across crashes, and old rows expire.

The tests use fake meters and a real database, and simulate a crash by discarding uncommitted
changes.
"""

from __future__ import annotations

from datetime import UTC, date, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell._native import Slot
from maxwell.config.schema import ProcessConfig
from maxwell.engine.core.process_reports import process_record
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.node.storage import usage
from maxwell.node.storage.database import Store
from maxwell.node.storage.usage import UsageTracker
from maxwell.records.api.daily_usage import Used, read_daily_usage
from maxwell.records.node_clock import NodeClock
from support.clock import FakeClock

DAY_S = 86_400
pytestmark = pytest.mark.native
METER = [name for name in dir(Slot) if not name.startswith("_")]
BEGAN_S = datetime(2026, 11, 2, 23, 59, tzinfo=UTC).timestamp()


@pytest.fixture(autouse=True)
def at_each_settlement(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "SAMPLE_INTERVAL_NS", 0)


class SimulatedNode:
    """A simulated node that reopens the same database after each crash."""

    def __init__(self, path: Path, *, retention_days: int = 400) -> None:
        self.path = path
        self.retention_days = retention_days
        self.now_s = BEGAN_S
        self.all: list[ProcessEntry] = []
        self.start()

    def start(self) -> None:
        self.living: list[ProcessEntry] = []
        self.store = Store(self.path)
        self.usage = UsageTracker(
            self.store,
            retention_days=self.retention_days,
            clock=NodeClock(FakeClock(self.now_ns)),
        )

    def now_ns(self) -> int:
        return int(self.now_s) * 10**9

    def commit(self) -> None:
        self.store.commit()
        self.leased = list(self.living)

    def add(self, account: str) -> ProcessEntry:
        """Adds a process and commits, as the daemon does before starting it on a cell."""
        number = len(self.all)
        config = ProcessConfig(name=f"p{number}", account=account)
        entry = ProcessEntry(number, config, SimpleNamespace(admission_credits=3, digest=""))
        entry.placed = True
        entry.slot = SimpleNamespace(**dict.fromkeys(METER, 0))
        self.living.append(entry)
        self.all.append(entry)
        self.commit()
        return entry

    def work(self, entry: ProcessEntry, uj: int) -> None:
        entry.slot.energy_uj += uj
        entry.slot.burned += uj
        entry.slot.rent += 1
        entry.slot.cpu_ns += 1_000 * uj

    def end(self, entry: ProcessEntry) -> None:
        self.usage.record_exit(entry.number, process_record(entry))
        self.living.remove(entry)

    def kill(self) -> None:
        """Simulates a crash and recovers the leases that were open at the last commit."""
        self.store.close()
        leased = self.leased
        self.start()
        self.usage.recover(process_record(entry) for entry in leased)
        self.commit()

    def total(self, account: str) -> Used:
        total = Used()
        for day in read_daily_usage(self.path):
            if day.account == account:
                total.add(day.counters)
        return total

    def expected(self, account: str) -> Used:
        total = Used()
        for entry in self.all:
            if entry.config.account == account:
                total.add(entry_usage(entry).counters)
                total.ended += 1
        return total


def entry_usage(entry: ProcessEntry) -> Used:
    return Used(
        energy_uj=entry.energy_uj, paid_credits=entry.bill.paid_credits, cpu_ns=entry.slot.cpu_ns
    )


STEPS = st.tuples(
    st.sampled_from(["add", "work", "work", "end", "settle", "commit", "kill", "wait"]),
    st.integers(0, 3),
)


@settings(max_examples=50, deadline=None)
@given(steps=st.lists(STEPS, max_size=60))
def test_usage_is_counted_exactly_once(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[str, int]]
) -> None:
    node = SimulatedNode(tmp_path_factory.mktemp("node") / "node.db")
    node.add("a")
    for what, which in steps:
        entry = node.living[which % len(node.living)] if node.living else None
        if what == "add":
            node.add("ab"[which % 2])
        elif what == "work" and entry is not None:
            node.work(entry, 10**which)
        elif what == "end" and entry is not None:
            node.end(entry)
        elif what == "settle":
            node.usage.sample(node.living)
        elif what == "commit":
            node.commit()
        elif what == "kill":
            node.kill()
        elif what == "wait":
            node.now_s += 3_600 * which
    for entry in list(node.living):
        node.end(entry)
    node.commit()
    assert [node.total(account) for account in "ab"] == [node.expected(account) for account in "ab"]
    node.store.close()


def test_usage_is_split_by_day(tmp_path: Path) -> None:
    node = SimulatedNode(tmp_path / "node.db")
    entry = node.add("ada the 1st")
    node.work(entry, 5)
    node.usage.sample(node.living)
    node.now_s += 120
    node.work(entry, 7)
    node.end(entry)
    node.commit()
    days = read_daily_usage(node.path)
    assert [(d.day, d.account, d.energy_uj, d.ended) for d in days] == [
        ("2026-11-02", "ada the 1st", 5, 0),
        ("2026-11-03", "ada the 1st", 7, 1),
    ]
    assert read_daily_usage(node.path, date(2026, 11, 3)) == days[1:]
    assert read_daily_usage(node.path, until=date(2026, 11, 2)) == days[:1]
    assert read_daily_usage(node.path, date(2026, 11, 4)) == []
    # A small backward clock step stays on the current day.
    node.now_s -= 120
    node.end(node.add("ada the 1st"))
    node.commit()
    assert [d.ended for d in read_daily_usage(node.path)] == [0, 2]
    # After a jump of weeks, counting resumes on the day that the clock returns to.
    node.now_s -= 30 * DAY_S
    node.end(node.add("ada the 1st"))
    node.commit()
    node.now_s += 30 * DAY_S
    node.end(node.add("ada the 1st"))
    node.commit()
    assert [(d.day[5:], d.ended) for d in read_daily_usage(node.path)] == [
        ("10-03", 1),
        ("11-02", 1),
        ("11-03", 2),
    ]
    node.store.close()


def test_old_days_expire(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = SimulatedNode(tmp_path / "node.db", retention_days=10)
    for _ in range(40):
        node.end(node.add("a"))
        node.end(node.add("b"))
        node.commit()
        node.now_s += DAY_S
    assert len(read_daily_usage(node.path)) == 2 * 10
    assert node.usage.since_start.keys() == {"a", "b"}
    monkeypatch.setattr(usage, "ROWS_MAX", 6)
    node.end(node.add("a"))
    node.now_s += DAY_S
    node.end(node.add("a"))
    assert len(read_daily_usage(node.path)) <= 6 + 1
    node.kill()
    assert len(read_daily_usage(node.path)) <= 6 + 1
    node.store.close()


def test_power_failure_rolls_usage_back_to_ledger(tmp_path: Path) -> None:
    """Without a meter the final CPU time is unknown, so the sampled value is kept."""
    node = SimulatedNode(tmp_path / "node.db")
    entry = node.add("a")
    node.work(entry, 500)
    node.usage.sample(node.living)
    node.commit()
    entry.slot.energy_uj = entry.slot.burned = 400
    entry.slot.cpu_ns = 0
    node.kill()
    assert node.usage.since_start == {}  # No metric starts below zero.
    assert (node.total("a").energy_uj, node.total("a").cpu_ns) == (400, 500_000)
    node.kill()
    assert node.total("a").energy_uj == 400
    node.store.close()
