"""Only a command that does nothing but repeat refused calls is stopped."""

import pytest

from maxwell.engine.drivers.model_calls.retries import CpuTime, FutileRetries
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import CallRecord, CallStep


def stopped_after_s(call_at, *, interval_s=2, cores=0.02, resets_every=0):
    """`call_at` returns the conversation and the cost of each refused call."""
    retries = FutileRetries()
    for number in range(1, int(120 / interval_s)):
        conversation, microusd = call_at(number)
        call = CallRecord(provider="openai", model="m", conversation=conversation)
        now_s = number * interval_s
        if resets_every and number % resets_every == 0:
            retries.reset()
        step = CallStep("refused", number, 0, call, Amount(0, microusd))
        if retries.add(step, int(now_s * 1e9), CpuTime(int(now_s * cores * 1e9))):
            return now_s
    return None


def same(_):
    return 1, 300_000


@pytest.mark.parametrize(
    ("call_at", "options", "stop_s"),
    [
        (same, {}, 32),
        (same, {"interval_s": 0.03125, "cores": 1}, 30.03125),
        (same, {"interval_s": 10}, 60),
        (lambda n: (n % 3, 300_000), {}, 36),
        (lambda n: (n, 300_000 + 50 * n), {}, 32),
    ],
)
def test_retry_loop_is_stopped(call_at, options, stop_s):
    assert stopped_after_s(call_at, **options) == stop_s


@pytest.mark.parametrize(
    ("call_at", "options"),
    [
        (same, {"cores": 0.3}),
        (same, {"resets_every": 7}),
        (lambda n: (n, 300_000), {}),
        (lambda n: (1, 300_000 - 1_000 * n), {}),
    ],
    ids=["computing", "allowed calls", "other prompts", "cheaper calls"],
)
def test_other_work_is_left_alone(call_at, options):
    assert stopped_after_s(call_at, **options) is None
