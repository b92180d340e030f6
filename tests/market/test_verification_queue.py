"""Tests that slow result verification delays only the responsible process and preserves order."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.config.result_verifier_options import Stream
from maxwell.errors import LedgerError
from maxwell.market import regex_resolver, verification_queue
from maxwell.market.process_counter_checks import ProcessId
from maxwell.market.resolver_interface import Verdict
from maxwell.market.rewards import RewardBook
from maxwell.market.verification_queue import (
    BACKLOG_BYTES_MAX,
    NODE_BUDGET_NS,
    PROCESS_BUDGET_NS,
    VerificationQueue,
)
from support.market.rewards import ledger, rejection_reasons, reward

MS = 1_000_000


class FakeClock:
    """A fake clock that advances only during verification."""

    def __init__(self) -> None:
        self.now_ns = 0

    def __call__(self) -> int:
        return self.now_ns


class QueueHarness:
    """A queue harness in which each line's text is its verification time in milliseconds."""

    def __init__(self, *, bounded: bool = True) -> None:
        self.clock = FakeClock()
        self.judged: list[tuple[ProcessId, str]] = []
        self.queue = VerificationQueue(self.judge, bounded=bounded, clock_ns=self.clock)

    def judge(self, process: ProcessId, stream: Stream, line: str) -> None:
        del stream
        self.clock.now_ns += int(float(line) * MS)
        self.judged.append((process, line))

    def add(self, process: ProcessId, *lines: str) -> bool:
        return self.queue.add(process, "report", sum(map(len, lines)), iter(lines))

    def lines_of(self, process: ProcessId) -> list[str]:
        return [line for owner, line in self.judged if owner == process]


def test_slow_process_does_not_delay_others() -> None:
    harness = QueueHarness()
    for _ in range(1_000):
        assert harness.add(1, "5")
    assert len(harness.judged) == PROCESS_BUDGET_NS // (5 * MS)
    before = harness.clock.now_ns
    assert harness.add(2, "1", "1")
    assert harness.lines_of(2) == ["1", "1"]
    for epoch in range(1, 11):
        start = harness.clock.now_ns
        harness.queue.epoch()
        harness.add(2, "1")
        # Verification stays within the epoch's budget regardless of the backlog.
        assert harness.clock.now_ns - start <= PROCESS_BUDGET_NS + MS
        assert len(harness.lines_of(2)) == 2 + epoch
    assert len(harness.lines_of(1)) == (1 + 10) * PROCESS_BUDGET_NS // (5 * MS)
    assert harness.clock.now_ns - before <= 11 * (PROCESS_BUDGET_NS + 2 * MS)


def test_overrun_is_deducted_from_later_epochs() -> None:
    harness = QueueHarness()
    harness.add(1, "50", "50", "50")
    spent = [harness.clock.now_ns // MS]
    for _ in range(6):
        harness.queue.epoch()
        spent.append(harness.clock.now_ns // MS)
    assert spent == [50, 50, 100, 100, 100, 150, 150]


def test_slow_processes_share_node_budget() -> None:
    harness = QueueHarness()
    for process in range(1, 41):
        harness.add(process, *["2"] * 500)
    epochs = 100
    for _ in range(epochs):
        start = harness.clock.now_ns
        harness.queue.epoch()
        assert harness.clock.now_ns - start <= NODE_BUDGET_NS + 2 * MS
    counts = [len(harness.lines_of(process)) for process in range(1, 41)]
    assert min(counts) >= 50
    assert max(counts) <= 2 * min(counts)


def test_full_backlog_rejects_chunks() -> None:
    harness = QueueHarness()
    harness.add(1, "1000")
    taken = 0
    while harness.add(1, "1"):
        taken += 1
        assert taken < BACKLOG_BYTES_MAX
    assert taken + 1 == BACKLOG_BYTES_MAX // (1 + verification_queue.CHUNK_OVERHEAD_BYTES)
    assert harness.add(2, "1"), "another process has room of its own"


def test_oversized_chunk_is_accepted_by_empty_queue() -> None:
    harness = QueueHarness()
    assert harness.queue.add(1, "stdout", 2 * BACKLOG_BYTES_MAX, iter(["1"]))
    assert harness.lines_of(1) == ["1"]


def test_finish_drains_backlog_within_exit_budget() -> None:
    harness = QueueHarness()
    harness.add(1, *["5"] * 5)
    harness.add(1, *["30"] * 4)
    assert harness.queue.finish(1) == 1
    assert harness.lines_of(1) == ["5"] * 5 + ["30"] * 2
    assert harness.queue.finish(1) == harness.queue.finish(7) == 0


def test_unbounded_queue_verifies_immediately() -> None:
    harness = QueueHarness(bounded=False)
    harness.add(1, *["500"] * 50)
    assert len(harness.judged) == 50


@given(
    lines=st.lists(st.sampled_from(["0", "0.5", "3", "19", "70"]), max_size=60),
    cuts=st.randoms(use_true_random=False),
)
def test_every_line_is_verified_once_in_order(lines: list[str], cuts: random.Random) -> None:
    harness = QueueHarness()
    rest = list(lines)
    while rest:
        size = cuts.randint(1, len(rest))
        harness.add(1, *rest[:size])
        rest = rest[size:]
        if cuts.random() < 0.5:
            harness.queue.epoch()
    for _ in range(300):
        harness.queue.epoch()
    assert harness.lines_of(1) == lines


class SlowResolver:
    """A slow resolver that accepts any number and advances the fake clock by 30 ms per line."""

    streams = frozenset[Stream]({"report", "stdout"})

    def __init__(self, clock: FakeClock) -> None:
        self.clock = clock

    def judge(self, process: int | str, line: str) -> Verdict:
        del process
        self.clock.now_ns += 30 * MS
        return Verdict(accepted=line.isdigit(), why="no number")


def slow_reward_book(monkeypatch: pytest.MonkeyPatch, *, deterministic: bool = False) -> RewardBook:
    clock = FakeClock()

    def queue(*args: object, **keys: object) -> VerificationQueue:
        return VerificationQueue(*args, **keys, clock_ns=clock)  # type: ignore[arg-type]

    monkeypatch.setattr("maxwell.market.rewards.VerificationQueue", queue)
    book = RewardBook(
        [reward("prime")],
        ledger(100_000),
        resolvers={"r": SlowResolver(clock)},
        deterministic=deterministic,
    )
    book.subscribe(1, ["r"])
    book.subscribe(2, ["r"])
    return book


def test_queued_results_are_paid_in_later_epochs(monkeypatch: pytest.MonkeyPatch) -> None:
    book = slow_reward_book(monkeypatch)
    assert [p.line for p in book.on_report(1, b"1")] == ["1"]
    assert book.on_report(1, b"2") == book.on_report(1, b"3") == []
    assert [p.line for p in book.on_report(2, b"4")] == ["4"]
    paid = [book.epoch() for _ in range(5)]
    lines = [{k: [p.line for p in v] for k, v in step.items()} for step in paid]
    assert lines == [{1: ["2"]}, {}, {1: ["3"]}, {}, {}]
    assert book.results(1) == 3


def test_deterministic_mode_pays_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    book = slow_reward_book(monkeypatch, deterministic=True)
    assert [len(book.on_report(1, b"%d" % n)) for n in range(20)] == [1] * 20
    assert book.epoch() == {}


def test_a_dropped_chunk_never_joins_two_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    """`12` and `5` on either side of a dropped chunk must not be read as 125."""
    book = slow_reward_book(monkeypatch)
    book.on_output(1, "stdout", b"1\n2\n12")
    big = b"7" * (BACKLOG_BYTES_MAX - 600)
    assert book.on_output(1, "stdout", big) == []
    book.on_output(1, "stdout", b"3\n" * 400)
    book.on_output(1, "stdout", b"5\n6\n")
    paid = [p.line for _ in range(40) for p in book.epoch().get(1, [])]
    assert paid == ["2", "6"]
    assert "await verification is full" in "".join(rejection_reasons(book))


def test_unverified_lines_are_rejected_on_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    book = slow_reward_book(monkeypatch)
    for n in range(9):
        book.on_report(1, b"%d" % n)
    assert [p.line for p in book.finish(1)] == ["1", "2"]
    assert rejection_reasons(book) == ["it ended before its last lines: 6 chunks"]


@pytest.mark.parametrize("deterministic", [False, True])
def test_regex_timeout_is_fatal_only_in_deterministic_mode(
    deterministic: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(regex_resolver, "REGEX_SECONDS_DETERMINISTIC", 0.02)
    monkeypatch.setattr(regex_resolver, "REGEX_SECONDS_MAX", 0.02)
    config = reward("regex", pattern=r"(?:x|a|aa|a)*b(\d+)", direction="up", stream="report")
    book = RewardBook([config], ledger(), deterministic=deterministic)
    book.subscribe(1, ["r"])
    line = b"a" * 4_000 + b"b"
    if deterministic:
        with pytest.raises(LedgerError, match="took longer") as caught:
            book.on_report(1, line)
        assert caught.value.code == "MX1305"
        assert caught.value.hint is not None
    else:
        assert book.on_report(1, line) == []
        assert rejection_reasons(book) == ["the pattern took longer than 0.02 s"]
