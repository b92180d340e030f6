"""A command is stopped after a refused loop only if it has no other conversation."""

import pytest

from maxwell.engine.drivers.model_calls.refused_loop import RefusedLoop
from maxwell.engine.drivers.model_calls.retries import REFUSED_NS, CpuTime
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.model_bill import CallRecord, CallStep, Loop

LOOP = Loop(tools=("search",), steps=8, cost=NOTHING, is_runaway=True)
HOUR_NS = 120 * REFUSED_NS


def call(loop, conversation, now_ns=0, tools=()):
    record = CallRecord(provider="", model="", conversation=conversation, tools=tools)
    for step in ("reserved", "settled"):
        loop.on_step(CallStep(step, 1, 0, record, NOTHING), now_ns, is_in_flight=False)


def refuse(loop, now_ns=0, *, is_in_flight=False):
    record = CallRecord(provider="", model="", conversation=1, loop=LOOP, reason="It loops.")
    loop.on_step(CallStep("refused", 0, 0, record, NOTHING), now_ns, is_in_flight=is_in_flight)


@pytest.fixture
def loop():
    loop = RefusedLoop(CpuTime)
    call(loop, 1, tools=LOOP.tools)
    return loop


def test_command_with_one_conversation_is_stopped_after_time_to_start_another(loop):
    refuse(loop)
    refuse(loop, REFUSED_NS - 1)
    assert loop.stop_status(REFUSED_NS - 1) is None
    assert loop.stop_status(REFUSED_NS).cause == "loop"


@pytest.mark.parametrize("is_earlier", [False, True])
def test_command_with_another_conversation_may_be_idle(loop, is_earlier):
    if is_earlier:
        call(loop, 2)
    refuse(loop)
    if not is_earlier:
        call(loop, 2, REFUSED_NS - 1)
    assert loop.stop_status(HOUR_NS) is None


@pytest.mark.parametrize(
    ("tools", "is_in_flight", "is_stopped"),
    [((), False, True), (("test",), False, False), ((), True, False)],
)
def test_endless_retries_stop_a_command_once_its_other_conversations_are_over(
    loop, tools, is_in_flight, is_stopped
):
    call(loop, 2, tools=tools)
    for now_ns in range(0, 2 * REFUSED_NS, REFUSED_NS // 10):
        refuse(loop, now_ns, is_in_flight=is_in_flight)
    assert (loop.stop_status(2 * REFUSED_NS) is not None) == is_stopped


def test_conversation_that_ended_on_a_tool_call_protects_no_endless_retries(loop):
    call(loop, 2, tools=("submit",))
    for now_ns in range(0, HOUR_NS, REFUSED_NS // 10):
        refuse(loop, now_ns)
    assert loop.stop_status(HOUR_NS).cause == "loop"
