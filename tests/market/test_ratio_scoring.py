"""Tests `score = "ratio"`, which pays for the size of an improvement over the group's best."""

from __future__ import annotations

from decimal import Decimal, localcontext
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.errors import ConfigError
from maxwell.market import recompute_bits
from maxwell.market.fixed_point_math import ratio_bits_q32
from maxwell.market.rewards import Payout, RewardBook
from maxwell.records.events import Event
from maxwell.util.fixed_point import ONE
from support.market.rewards import ledger, reward

POSITIVE = st.builds("{}e{}".format, st.integers(1, 10**30), st.integers(-360, 360))


def book(*, escrow: int = 10**12, **options: object) -> RewardBook:
    """Returns a book in which processes 1 and 2 earn 1,000 credits per bit."""
    options = {"pattern": r"loss=(\S+)", "direction": "down", "score": "ratio", **options}
    made = RewardBook([reward("regex", options, pays=1_000)], ledger(escrow), deterministic=True)
    made.subscribe(1, ["r"])
    made.subscribe(2, ["r"])
    return made


def report(made: RewardBook, process: int, *values: object) -> list[Payout]:
    return made.on_output(process, "stdout", "".join(f"loss={v}\n" for v in values).encode())


def totals(payouts: list[Payout]) -> tuple[int, int]:
    return sum(p.worth.bits_q32 for p in payouts if p.worth), sum(p.credits for p in payouts)


@given(POSITIVE, POSITIVE)
def test_bits_match_decimal_arithmetic(old: str, new: str) -> None:
    with localcontext(prec=60):
        exact = abs((Decimal(new) / Decimal(old)).ln() / Decimal(2).ln()) * ONE
    assert abs(ratio_bits_q32(Fraction(old), Fraction(new)) - exact) < Decimal("1.001")


@pytest.mark.parametrize("direction", ["down", "up"])
@given(values=st.lists(POSITIVE | st.decimals("1", "1.0000001", places=12).map(str), min_size=2))
def test_small_steps_earn_no_more_than_one_large_step(direction: str, values: list[str]) -> None:
    best = (min if direction == "down" else max)(values, key=Fraction)
    bits, credits = totals(report(book(direction=direction), 1, *values))
    leap_bits, leap_credits = totals(report(book(direction=direction), 1, values[0], best))
    assert bits == leap_bits
    assert credits <= leap_credits


def test_only_the_best_of_the_group_earns() -> None:
    made = book()
    assert totals(report(made, 1, 8, 2)) == (2 * ONE, 2_000)
    assert report(made, 2, 16, 4, 2) == []
    assert totals(report(made, 2, 1)) == (ONE, 1_000)


@pytest.mark.parametrize("direction", ["down", "up"])
def test_zero_and_negative_values_are_rejected(direction: str) -> None:
    made = book(direction=direction)
    assert report(made, 1, 0, 4, "-0", -1, "nan", "inf") == []
    assert sum("positive" in refusal.why for refusal in made.take_refusals()) == 3
    assert totals(report(made, 1, 2, 8)) == (ONE, 1_000)


def test_baseline_makes_a_bad_first_value_worthless() -> None:
    assert totals(report(book(baseline=4), 1, "1e300", "1e200", 1)) == (2 * ONE, 2_000)
    assert totals(report(book(baseline=Decimal("0.5")), 1, "0.25")) == (ONE, 1_000)


def test_escrow_bounds_the_payment_without_a_baseline() -> None:
    assert totals(report(book(escrow=5_000), 1, "1e300", 1, "0.5"))[1] == 5_000


def test_min_step_defers_the_score() -> None:
    assert [p.credits for p in report(book(min_step=2), 1, 4, 3, 2)] == [1_000]


@pytest.mark.parametrize(
    ("options", "credits"),
    [({}, 1_000), ({"baseline": 64}, 1_000), ({"baseline": 1}, 0), ({"direction": "up"}, 0),
     ({"score": "rank"}, 1_000)],
)  # fmt: skip
def test_stored_best_survives_a_change_of_options(options: dict[str, object], credits: int) -> None:
    before, after = book(), book(**options)
    before.track()
    report(before, 1, 8, 2)
    stored = {k: v for _, state in before.memories() for k, v in state.take_news().items() if v}
    for _, state in after.memories():
        state.recall(stored)
    assert totals(report(after, 2, 1))[1] == credits


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"score": "size"}, "score: invalid value"),
        ({"baseline": 0}, "expected a positive number"),
        ({"baseline": True}, "expected a positive number"),
        ({"first": "pays"}, "first: not supported"),
        ({"score": "rank", "baseline": 1}, "baseline: not supported"),
    ],
)
def test_invalid_options_are_rejected(options: dict[str, object], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        book(**options)


@pytest.mark.parametrize(
    "change",
    [{"value": "1"}, {"value": "0"}, {"bits_q32": 1}, {"paid_credits": 11}, {"score": "other"}],
)
def test_recompute_rejects_a_modified_event(change: dict[str, object]) -> None:
    fields = {"process": "p", "score": "ratio", "previous": "4", "value": "2", "bits_q32": ONE}
    fields |= {"kappa_credits": 10, "paid_credits": 10}
    assert recompute_bits([Event(name="result", t_ns=0, fields=fields)])["p"].due_credits == 10
    with pytest.raises(ConfigError, match="event result"):
        recompute_bits([Event(name="result", t_ns=0, fields=fields | change)])
