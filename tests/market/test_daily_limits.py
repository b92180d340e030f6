"""A daily limit holds across midnights, crashes and a clock that steps back."""

import copy
import random
from collections import Counter

import pytest

from maxwell.errors import ConfigError
from maxwell.market.daily_limits import DAY_S, DailyLimits
from maxwell.units import format_daily_cost, parse_cost_microusd, parse_daily_cost_microusd


class Clock:
    now_s = 20_000.5 * DAY_S

    def __call__(self):
        return self.now_s


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def limits(clock):
    limits = DailyLimits(clock)
    limits.set_limit("a", 100)
    return limits


def pay(limits, microusd):
    limits.reserve("a", microusd)
    limits.spend("a", microusd)


def test_call_in_flight_at_midnight_counts_towards_the_new_day(limits, clock):
    pay(limits, 50)
    limits.reserve("a", 40)
    clock.now_s += DAY_S
    limits.spend("a", 10)
    limits.release("a", 30)
    assert (limits.spent_microusd("a"), limits.remaining_microusd("a")) == (10, 90)


def test_clock_that_steps_back_does_not_reset_the_limit(limits, clock):
    pay(limits, 100)
    for days in (-1, 1):
        clock.now_s += days * DAY_S
        assert limits.remaining_microusd("a") == 0
        assert limits.describe("a").endswith("resets at 2024-10-05 00:00 UTC")


def test_setting_the_limit_recovers_from_a_clock_that_was_far_ahead(limits, clock):
    clock.now_s += 900 * DAY_S
    pay(limits, 100)
    clock.now_s -= 900 * DAY_S
    limits.set_limit("a", 100)
    assert limits.remaining_microusd("a") == 0
    clock.now_s += DAY_S
    assert limits.remaining_microusd("a") == 100


def test_warning_is_given_once_a_day_and_ignores_reservations(limits, clock):
    for _ in range(2):
        pay(limits, 79)
        limits.reserve("a", 21)
        assert not limits.take_warning("a")
        limits.spend("a", 1)
        limits.release("a", 20)
        assert "account 'a' has spent" in limits.take_warning("a")
        assert not limits.take_warning("a")
        clock.now_s += DAY_S


@pytest.mark.parametrize("seed", range(5))
def test_no_day_exceeds_the_limit(limits, clock, seed):
    rng, stored, held, invoiced = random.Random(seed), {}, [], Counter()
    for _ in range(2_000):
        step, room = rng.random(), limits.remaining_microusd("a")
        day = limits.resets_at("a")
        stored |= copy.deepcopy(limits.take_changes())
        if step < 0.45 and room > 0:
            held.append(rng.randint(1, room))
            limits.reserve("a", held[-1])
        elif step < 0.9 and held:
            reserved = held.pop(rng.randrange(len(held)))
            cost = rng.randint(0, reserved)
            limits.spend("a", cost)
            limits.release("a", reserved - cost)
            invoiced[day] += cost
        elif step > 0.98:  # A crash, after which the provider bills the open calls in full.
            invoiced[day] += sum(held)
            limits, held = DailyLimits(clock), []
            limits.restore(copy.deepcopy(stored))
        elif step > 0.9:
            clock.now_s += rng.uniform(-1, 2) * DAY_S
    assert max(invoiced.values()) == 100


def test_daily_cost_parser_accepts_its_own_format_and_rejects_the_rest():
    rng = random.Random(0)
    pieces = ["5", "0.5", "USD", "$", "/", "day", "/day", " ", "-", "J", "1e99", "\n", "/week"]
    for _ in range(3_000):
        text = "".join(rng.choices(pieces, k=rng.randint(0, 5)))
        try:
            microusd = parse_daily_cost_microusd(text, what="x")
        except ConfigError:
            continue
        assert "day" in text
        assert parse_daily_cost_microusd(format_daily_cost(microusd), what="x") == microusd
    with pytest.raises(ConfigError, match="only an account"):
        parse_cost_microusd("5USD/day", what="x")
