"""Tests prediction rewards: claims are verified, bits are paid once and stakes cap losses."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.config.schema import RewardConfig
from maxwell.errors import ConfigError, InsufficientEnergy, LedgerError
from maxwell.market.fixed_point_math import gain_credits, prime_prior, stake_credits
from maxwell.market.ledger import Ledger
from maxwell.market.prediction_rewards import Claim, QuestionBook, RefusedClaim
from maxwell.util.fixed_point import ONE
from support.market.slots import FakeSlot

KAPPA = 100
STAKE = stake_credits(KAPPA)


def reward(resolver: str, **options: object) -> RewardConfig:
    return RewardConfig(
        sponsor="s", name="q", resolver=resolver, pays_credits=KAPPA, options=options
    )


def ledger(escrow: int, funds: int = 10_000) -> Ledger:
    result = Ledger()
    result.mint(escrow + 2 * funds, line="budget")
    result.open_sponsor("s")
    result.fund_sponsor("s", escrow)
    result.open_account("a")
    result.fund_account("a", 2 * funds)
    for pid in (1, 2):
        result.lease(pid, "a", funds)
    return result


def primes(escrow: int = 100_000, **options: object) -> tuple[QuestionBook, Ledger]:
    books = ledger(escrow)
    book = QuestionBook([reward("predicate", test="prime", **options)], books)
    for pid in (1, 2):
        book.ask(pid, ["q"])
    return book, books


def only(results: list[Claim | RefusedClaim]) -> Claim | RefusedClaim:
    assert len(results) == 1
    return results[0]


def claim(book: QuestionBook, line: bytes, *, pid: int = 1, staked: int = STAKE) -> Claim:
    results, _ = book.on_report(pid, line, staked=staked, now_ns=0)
    found = only(results)
    assert isinstance(found, Claim), found
    return found


def test_true_claim_earns_and_false_claim_loses_at_most_stake() -> None:
    book, books = primes()
    found = claim(book, b"1000003")
    prior = prime_prior(1_000_003)
    assert (found.holds, found.public) == (True, prior)
    # A probability of 1 - 2^-16 against a prior of 1 in 13.8 scores 3.79 bits.
    assert 3.7 < found.score.bits / ONE < 3.8
    assert found.score.paid_credits == gain_credits(KAPPA, found.score.bits) > 0
    results, refund = book.on_report(1, b"1000001", staked=STAKE, now_ns=0)
    lost = only(results)
    assert isinstance(lost, Claim)
    assert not lost.holds
    assert 0 < lost.score.lost_credits <= STAKE
    assert refund == STAKE - lost.score.lost_credits
    assert claim(book, b"999999 0.01").score.bits > 0
    books.check({})


def test_a_number_is_resolved_once() -> None:
    book, books = primes()
    claim(book, b"1000003")
    before = books.sponsor_balance("s")
    for pid in (1, 2):
        results, refund = book.on_report(pid, b"1000003 0.5", staked=STAKE, now_ns=0)
        refused = only(results)
        assert isinstance(refused, RefusedClaim)
        assert (refused.why, refund) == ("resolved already", STAKE)
    assert books.sponsor_balance("s") == before


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (b"", "not a number"),
        (b"prime", "not a number"),
        (b"-7", "not a number"),
        (b"7 NaN", "not finite"),
        (b"7 -nan", "not finite"),
        (b"7 sNaN", "not finite"),
        (b"7 inf", "not finite"),
        (b"7 -Infinity", "not finite"),
        (b"7 1.0000001", "not from 0 to 1"),
        (b"7 -0.1", "not from 0 to 1"),
        (b"7 1e999999999999", "out of range"),
        (b"7 1e-99999", "out of range"),
        (b"7 0x10", "not a decimal number"),
        (b"7 0,5", "not a decimal number"),
        (b"7 0.5 0.5", "not a number, or a number and"),
        (b"\xff\xfe", "not a number"),
        ("7 ٠".encode(), "not a number"),
        (b"99999999999999999999999999 1", "not a number"),
        (b"4999", "not from 5000"),
    ],
)
def test_malformed_claim_is_rejected_and_stake_refunded(line: bytes, why: str) -> None:
    book, books = primes(**{"from": 5000} if line == b"4999" else {})
    results, refund = book.on_report(1, line, staked=STAKE, now_ns=0)
    refused = only(results)
    assert isinstance(refused, RefusedClaim)
    assert why in refused.why
    assert refund == STAKE
    assert books.sponsor_balance("s") == 100_000


def test_late_unstaked_or_unfunded_claims_are_rejected() -> None:
    book, _ = primes(deadline="1 s")
    results, refund = book.on_report(1, b"7", staked=STAKE, now_ns=10**9)
    assert [r.why for r in results if isinstance(r, RefusedClaim)] == ["after the deadline"]
    assert refund == STAKE
    results, refund = book.on_report(1, b"7", staked=STAKE - 1, now_ns=0)
    assert [r.why for r in results if isinstance(r, RefusedClaim)] == ["it came without its stake"]
    empty, _ = primes(escrow=0)
    assert not empty.hears_reports(1)
    results, refund = empty.on_report(1, b"7", staked=STAKE, now_ns=0)
    assert [r.why for r in results if isinstance(r, RefusedClaim)] == [
        "the sponsor's escrow is empty"
    ]
    assert refund == STAKE


blocks = st.lists(
    st.tuples(st.sampled_from([1, 2]), st.integers(0, 5), st.integers(-300 * ONE, 900 * ONE)),
    max_size=40,
)


@given(blocks=blocks, escrow=st.integers(0, 400_000))
def test_block_is_paid_once_across_processes(
    tmp_path_factory: pytest.TempPathFactory, blocks: list[tuple[int, int, int]], escrow: int
) -> None:
    """Total payments for a block never exceed the value of its best score, or the escrow.

    Two processes submit blocks in arbitrary order.
    """
    folder = tmp_path_factory.getbasetemp()
    (folder / "text").write_bytes(b"x" * 2048)
    books = ledger(escrow, funds=2_000_000)
    book = QuestionBook([reward("stream", file="text")], books, base_dir=folder)
    slots = {pid: FakeSlot(pid=pid) for pid in (1, 2)}
    for pid, slot in slots.items():
        book.ask(pid, ["q"])
        slot.fund(2_000_000)
    paid: dict[int, int] = {}
    best: dict[int, int] = {}
    for pid, block, bits in blocks:
        lost = -(KAPPA * bits // ONE) if bits < 0 else 0
        slots[pid].spend("staked", lost)
        books.settle(pid, slots[pid])
        score = book.on_block(pid, 0, start=block * 256, bits=bits, lost=lost)
        slots[pid].fund(score.paid_credits)
        assert score.paid_credits <= score.due_credits
        paid[block] = paid.get(block, 0) + score.paid_credits
        best[block] = max(best.get(block, 0), bits)
        assert paid[block] <= gain_credits(KAPPA, best[block])
        books.check(slots)
    for pid, slot in slots.items():
        slot.end()
        books.close(pid, slot)
    books.check({})


def test_unposted_stake_is_refunded_on_close() -> None:
    """If a cell is killed before a stake is posted, the stake is refunded with the lease."""
    books = ledger(0)
    slot = FakeSlot(pid=1)
    slot.fund(10_000)
    slot.lock("stake", 1_600)
    slot.spend("staked", 400)
    assert books.totals({1: slot, 2: FakeSlot(pid=2)}).escrowed == 1_600
    assert books.close(1, slot) == 10_000


def test_stake_requires_open_lease_with_enough_credits() -> None:
    books = ledger(0)
    with pytest.raises(InsufficientEnergy):
        books.take_stake(1, 10_001)
    books.close(1, None)
    with pytest.raises(LedgerError):
        books.take_stake(1, 1)
    with pytest.raises(LedgerError):
        books.forfeit(1, "s", 1)


@pytest.mark.parametrize(
    ("content", "options", "words"),
    [
        (None, {}, ("not found", "relative")),
        (b"", {}, ("is empty",)),
        (b"0120", {"alphabet": "01"}, ("not in its alphabet: '2'", "bytes")),
        (b"0101", {"alphabet": "01", "limit": 5}, ("has 4 symbols, but limit is 5",)),
    ],
)
def test_invalid_stream_text_is_rejected(
    tmp_path: Path, content: bytes | None, options: dict[str, object], words: tuple[str, ...]
) -> None:
    if content is not None:
        (tmp_path / "text").write_bytes(content)
    with pytest.raises(ConfigError) as caught:
        QuestionBook([reward("stream", file="text", **options)], ledger(0), base_dir=tmp_path)
    assert caught.value.code == "MX1012"
    for word in words:
        assert word in f"{caught.value.message} {caught.value.hint}"
