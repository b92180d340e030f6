"""Clock steps, daemon restarts and reboots neither extend grants nor age history."""

import random

import msgspec
import pytest

from maxwell.market.daily_limits import DAY_S, DailyLimits
from maxwell.market.grant_limits import Allowance, Allowances
from maxwell.records.node_clock import PERIODS_MAX, SETTLE_NS, ClockState, NodeClock
from support.clock import FakeClock

START_S = 20_000 * DAY_S + 3_600
SETTLE_S = SETTLE_NS // 10**9
STEPS_S = [7_200, -7_200, 500 * DAY_S, -500 * DAY_S]


class Machine:
    """A node with a 7-day grant and an exhausted daily limit."""

    def __init__(self):
        self.wall_s, self.uptime_s, self.boots = START_S, 50, 1
        self.start(None)
        self.grants, self.limits = Allowances(), DailyLimits(self.now_s)
        self.grants.open("grant", Allowance(expires_s=START_S + 7 * DAY_S))
        self.limits.set_limit("lab", 5)
        self.limits.reserve("lab", 5)
        self.limits.spend("lab", 5)

    def now_s(self):
        return self.clock.now_s()

    def start(self, state):
        self.clock = NodeClock(
            FakeClock(lambda: self.uptime_s * 10**9, lambda: self.wall_s * 10**9, str(self.boots)),
            msgspec.json.decode(msgspec.json.encode(state), type=ClockState | None),
        )

    def reboot(self, step_s):
        self.wall_s, self.uptime_s, self.boots = self.wall_s + step_s, 0, self.boots + 1
        self.start(self.clock.state)

    def run(self, seconds, step_s=0):
        self.wall_s += step_s
        for elapsed_s in (0, seconds):
            self.wall_s, self.uptime_s = self.wall_s + elapsed_s, self.uptime_s + elapsed_s
            if followed_s := self.clock.settle():
                self.grants.follow_step(followed_s)
                self.limits.follow_step(followed_s)

    @property
    def has_grant(self):
        return not self.grants.invalid_reason("grant", self.now_s())


@pytest.mark.parametrize("step_s", STEPS_S)
def test_brief_step_changes_nothing(step_s):
    node = Machine()
    node.run(60, step_s)
    node.start(node.clock.state)
    node.reboot(0)
    assert node.now_s() == START_S + 60
    node.run(DAY_S, -step_s)
    assert (node.now_s(), node.has_grant) == (node.wall_s, True)
    assert node.clock.age_s(START_S - 10) == DAY_S + 70


@pytest.mark.parametrize("step_s", STEPS_S)
def test_lasting_step_changes_the_date_but_extends_and_erases_nothing(step_s):
    node = Machine()
    node.run(SETTLE_S, step_s)
    assert node.now_s() == node.wall_s
    assert node.clock.age_s(START_S) == SETTLE_S
    assert node.limits.remaining_microusd("lab") == 0
    node.run(6 * DAY_S)
    assert node.has_grant == (step_s < DAY_S)
    assert node.limits.remaining_microusd("lab") == 5
    node.run(DAY_S - SETTLE_S + 1)
    assert not node.has_grant


@pytest.mark.parametrize("error_s", STEPS_S)
def test_clock_that_was_wrong_at_boot_ends_up_right(error_s):
    node = Machine()
    node.reboot(600 + error_s)
    node.run(30)
    assert node.now_s() >= START_S + 30
    assert node.clock.age_s(START_S) == 30
    node.run(SETTLE_S if error_s > 0 else 0, -error_s)
    assert node.now_s() == node.wall_s


def test_downtime_counts_towards_a_grant():
    node = Machine()
    node.reboot(8 * DAY_S)
    assert not node.has_grant


def test_file_from_a_clock_that_was_ahead_still_expires():
    node = Machine()
    node.run(10, 500 * DAY_S)
    written_s = node.wall_s
    node.run(DAY_S, -500 * DAY_S)
    assert node.clock.age_s(written_s) == DAY_S


@pytest.mark.parametrize("seed", range(20))
def test_random_steps_never_extend_a_grant_or_overstate_an_age(seed):
    rng, node, elapsed_s, files, has_ended = random.Random(seed), Machine(), 0, [], False
    for _ in range(PERIODS_MAX - 1):
        step_s, seconds = rng.choice(STEPS_S), rng.choice((5, SETTLE_S, DAY_S))
        if rng.random() < 0.2:
            node.reboot(step_s)
            step_s = 0
        node.run(seconds, step_s)
        elapsed_s += seconds
        files.append((node.wall_s, elapsed_s))
        assert all(node.clock.age_s(stamp_s) <= elapsed_s - at_s for stamp_s, at_s in files)
        assert not (node.has_grant and (has_ended or elapsed_s > 7 * DAY_S))
        has_ended = not node.has_grant


def test_flapping_clock_keeps_a_bounded_state():
    node = Machine()
    for step_s in (500 * DAY_S, -500 * DAY_S) * 1_000:
        node.run(10, step_s)
    assert len(node.clock.state.periods) == PERIODS_MAX
    assert (node.now_s(), node.clock.age_s(START_S)) == (node.wall_s, 20_000)
