"""Calls outwait a short lack of flex capacity, but not a lasting one. Time is simulated."""

import pytest

from maxwell.gateway.worker.calls.flex_policy import (
    FlexHistory,
    FlexShortage,
    FlexTries,
    patience_s,
)
from support.provider import PromptCache, Usage
from support.provider.flex_tier import FlexCapacity

STEP_S = 10


class Agent:
    def __init__(self, capacity, urgency_millis=500, shortage=None, now_s=0, refusal_s=0):
        self.capacity, self.patience_s = capacity, patience_s(urgency_millis)
        self.history = FlexHistory(shortage)
        self.now_s, self.refusal_s = now_s, refusal_s

    def call(self, **options):
        """Returns the tier that serves the call."""
        tries = FlexTries(self.history)
        if not tries.begins(self.now_s):
            return "default"
        while self.capacity.refuses(self.now_s):
            self.now_s += self.refusal_s
            pause_s = tries.pause_s(self.now_s, self.patience_s, **options)
            if pause_s is None:
                return "default"
            self.now_s += pause_s
        tries.on_served(self.now_s)
        return "flex"

    def relative_cost(self, steps):
        """Runs a conversation with a cache per tier."""
        cache, cost, standard = PromptCache(), 0, 0
        for tokens in range(1_000, 1_000 * steps + 1, 1_000):
            tier = self.call()
            cached = cache.lookup(self.now_s, tier, tokens)
            cache.store(self.now_s, tier, tokens)
            cost += Usage("gpt-5", tokens - cached, 150, cached, tier=tier).exact_microusd
            standard += Usage("gpt-5", 1_000, 150, tokens - 1_000).exact_microusd
            self.now_s += STEP_S
        return cost / standard


@pytest.mark.parametrize("burst_s", [0, 5, 30, 60])
def test_refusals_and_bursts_keep_the_discount(burst_s):
    bursts = [(start_s, start_s + burst_s) for start_s in range(100, 30_000, 600)]
    agent = Agent(FlexCapacity(refused_percent=10, bursts=bursts))
    assert {agent.relative_cost(40) for _ in range(50)} == {0.5}
    assert agent.capacity.refusals > 150


@pytest.mark.parametrize(("urgency_millis", "waited_s"), [(0, 240), (500, 120), (1_000, 0)])
def test_lasting_shortage_is_awaited_once_and_by_urgency(urgency_millis, waited_s):
    agent = Agent(FlexCapacity(refused_percent=100), urgency_millis)
    assert agent.relative_cost(500) == 1
    assert agent.now_s == waited_s + 500 * STEP_S


def test_slow_refusals_take_a_small_part_of_the_time():
    agent = Agent(FlexCapacity(refused_percent=100), refusal_s=60)
    assert agent.relative_cost(500) == 1
    assert agent.now_s < 1.15 * 500 * STEP_S


def test_jobs_wait_only_for_the_rest_of_their_patience():
    capacity, shortage, ends_s = FlexCapacity(refused_percent=100), FlexShortage(), [0]
    for urgency_millis in (900, 500, 500):
        agent = Agent(capacity, urgency_millis, shortage, now_s=ends_s[-1])
        assert agent.call() == "default"
        ends_s.append(agent.now_s)
    assert ends_s == [0, 24, 120, 120]


def test_tier_and_patience_return_after_a_shortage():
    agent = Agent(FlexCapacity(bursts=[(0, 300), (400, 460)]))
    assert agent.call() == "default"
    for now_s in (300, 400):
        agent.now_s = now_s
        assert agent.call() == "flex"


def test_long_retry_after_leaves_one_more_try():
    agent = Agent(FlexCapacity(bursts=[(0, 60)]))
    assert (agent.call(retry_after_s=300), agent.capacity.refusals) == ("flex", 1)


def test_call_gives_up_in_time_for_its_client():
    agent = Agent(FlexCapacity(refused_percent=100))
    assert (agent.call(due_s=30), agent.now_s) == ("default", 30)


def test_short_tasks_do_not_each_wait_for_a_slow_refusal():
    capacity, shortage, now_s = FlexCapacity(refused_percent=100), FlexShortage(), 0
    for _ in range(500):
        task = Agent(capacity, shortage=shortage, now_s=now_s, refusal_s=60)
        assert task.relative_cost(1) == 1
        now_s = task.now_s
    assert now_s < 1.15 * 500 * STEP_S
    assert Agent(FlexCapacity(), shortage=shortage, now_s=now_s + 900).call() == "flex"
