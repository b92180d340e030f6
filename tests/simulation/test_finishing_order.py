"""The choice of conversations to finish, over seeded evaluations in virtual time."""

import pickle
from statistics import mean

import pytest

from maxwell.gateway.engine.funds.finishing_order import ENDED_MAX, FinishingOrder
from support.virtual_samples import Evaluation, Workload

KINDS = {
    "plain": {},
    "no tools": {"tools": ()},
    "last tool": {"last_tools": ("done",)},
    "grader": {"has_grader": True},
    "sub-agent": {"child_steps": 3},
}
BLOCKING = {"barrier": {"has_barrier": True}, "semaphore": {"connections": 5}}


def limited(load, percent, **options):
    return Evaluation(load, Evaluation(load).spent * percent // 100, **options)


@pytest.mark.parametrize("kind", KINDS)
def test_some_finish(kind):
    loads = [Workload.draw(seed, workers=20, steps=8, **KINDS[kind]) for seed in range(6)]
    assert mean(limited(load, 57).finished for load in loads) >= (6 if kind == "sub-agent" else 8)
    assert mean(limited(load, 57, has_policy=False).finished for load in loads) < 4


@pytest.mark.parametrize("seed", range(3))
def test_some_finish_if_every_step_is_delegated(seed):
    load = Workload(seed, steps=3, child_steps=5, child_period=1)
    assert limited(load, 57).finished >= 8
    assert limited(load, 110).finished == 20


@pytest.mark.parametrize("output_max", [3_000, 130_000])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(1, 5))
def test_no_call_waits_with_enough_funds(seed, kind, output_max):
    load = Workload.draw(seed, output_max=output_max, **KINDS[kind])
    whole = Evaluation(load)
    assert Evaluation(load, whole.spent + load.workers * whole.worst).waits == 0


@pytest.mark.parametrize("kind", KINDS | BLOCKING)
def test_all_finish_soon_if_the_limit_covers_the_work(kind):
    load = Workload(steps=12, **(KINDS | BLOCKING)[kind])
    run = limited(load, 105)
    assert run.waits
    assert run.finished == 20
    assert run.now_s < 2.5 * Evaluation(load).now_s


@pytest.mark.parametrize("last_tools", [(), ("extract",)])
def test_single_calls_do_not_wait(last_tools):
    assert limited(Workload(samples=100, steps=1, last_tools=last_tools), 57).waits == 0


def test_an_endless_conversation_yields():
    assert limited(Workload(has_endless=True), 150).finished == 19


def test_a_held_conversation_claims_nothing_for_a_parallel_call():
    order = FinishingOrder(lambda: 10**10)
    for number in (1, 2):
        order.on_call(number)
        order.on_reply(number, 10, ("lookup",))
        order.on_call(number)
    assert not order.admits(2, 50, 1, 100)
    order.hold(2)
    order.on_reply(2, 10, ("lookup",))
    for number in (2, 1, 1):
        order.on_call_ended(number, is_refused=True)
    assert list(order.release(40)) == [2]


def test_a_conversation_keeps_its_claim_between_the_offers_of_a_call():
    order, funds = FinishingOrder(lambda: 10**10), 250  # Each conversation claims 106.
    for number in (1, 2, 3):
        order.on_call(number)
    for number in (1, 2, 3):
        order.on_reply(number, 10, ("lookup",))
        order.on_call_ended(number)
        order.on_call(number)
    assert not order.admits(3, funds, least=1, worst=100)
    order.hold(3)

    assert not order.admits(1, funds, least=100, worst=100)
    order.on_call_ended(1)
    assert list(order.release(funds)) == []
    order.on_call(1)
    assert order.admits(1, funds, least=1, worst=100)


@pytest.mark.slow
@pytest.mark.parametrize("tools", [(), ("lookup",)])
def test_memory_is_bounded(tools):
    order = FinishingOrder(int)
    for number in range(100_000):
        order.on_call(number)
        order.on_reply(number, 10, tools)
        order.on_call_ended(number)
    assert len(pickle.dumps(order)) < 300 * ENDED_MAX
