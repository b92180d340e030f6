"""A dollar limit holds, and calls that fit within it are served."""

import re
from dataclasses import replace

import pytest

from support.conformance import steps
from support.conformance.job import Job, millionths
from support.conformance.marks import also_in_vm, only
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import chat, message, one_cent_call, parallel, prompt, response


@pytest.mark.tier("test", cases=["node"])
@also_in_vm
def test_one_cent_calls_spend_at_least_90_percent_of_the_limit(mode):
    """Uses the output maxima that frameworks send by default: none, or the model's own."""
    calls = [
        chat(prompt(399, output_tokens=900)),
        message(prompt(999, output_tokens=1_800), model="claude-haiku-4-5", max_tokens=64_000),
        response(prompt(4_000, output_tokens=250), stream=True),
    ]
    result = mode.run(Job(calls * 20, funds=None, spend_max="0.50USD")).verify(
        "bankrupt", "spend_max"
    )
    complete = [line.cost_microusd for line in result.invoice.lines if not line.truncated]
    assert set(complete) == {10_000}
    assert sum(complete) >= 450_000
    assert result.statuses[-1] == 402


@pytest.mark.tier("ci", cases=["cluster"])
@also_in_vm
def test_concurrent_calls_share_the_limit(mode):
    job = Job([parallel(*[[one_cent_call()] * 10] * 8)], spend_max="0.30USD")
    result = mode.run(job).verify("bankrupt")
    assert result.invoice.total_microusd >= 270_000
    assert set(result.statuses) == {200, 402}


def test_embedding_batches_stay_within_the_limit(mode):
    batch = steps.embedding([prompt(4_000)] * 10)
    result = mode.run(Job([parallel(*[[batch]] * 12)], spend_max="0.03USD")).verify(
        "bankrupt", "spend_max"
    )
    assert set(result.statuses) == {200, 402}


def test_stored_input_is_reserved(mode):
    follow_up = response(previous_response_id=steps.PREVIOUS_ID)
    plan = [response(prompt(10_000)), follow_up, parallel(*[[follow_up]] * 8)]
    result = mode.run(Job(plan, spend_max="0.15USD")).verify("bankrupt", "spend_max")
    assert result.statuses[:2] == [200, 200]


def test_affordable_calls_are_served_in_full(mode):
    source = {"type": "text", "media_type": "text/plain", "data": "three short words"}
    plan = [
        message(max_tokens=64_000),
        message(max_tokens=64_000, thinking={"type": "enabled", "budget_tokens": 4_000}),
        message([{"type": "document", "source": source}]),
        chat(prompt(output_tokens=3_000)),
        response(),
        response(previous_response_id=steps.PREVIOUS_ID),
        steps.call("openai", "/conversations", {}),
        response(conversation=steps.PREVIOUS_ID),
        steps.call("openai", "/responses/input_tokens", {"model": "gpt-4.1", "input": "hi"}),
        response(tools=[{"type": "shell", "environment": {"type": "local"}}]),
        # At one token per byte, these would exceed the limit.
        message(prompt(45_000)),
        response(prompt(45_000)),
    ]
    result = mode.run(Job(plan, funds="100kJ", spend_max="0.50USD")).verify("finished")
    assert result.statuses == [200] * len(plan)
    assert not any(line.truncated for line in result.invoice.lines)
    assert "a limit cut" not in result.summary


def test_answer_truncated_by_the_limit_is_reported(mode):
    long = prompt(output_tokens=20_000)
    plan = [message(long, max_tokens=50), message(long, max_tokens=64_000, stream=True)]
    result = mode.run(Job(plan, spend_max="0.10USD")).verify("bankrupt", "spend_max")
    assert [line.truncated for line in result.invoice.lines] == [True, True]
    assert result.billed("truncated") == 1, "the first answer stopped at the caller's own maximum"
    assert result.invoice.total_microusd >= 90_000
    assert "a limit cut 1 reply" in result.summary


@pytest.mark.parametrize(
    ("option", "limit", "plan"),
    [
        ("spend_max", "0.02USD", [one_cent_call(), message(prompt(20_000), max_tokens=100)]),
        (
            "energy_max",
            "50J",
            [message(thinking={"type": "enabled", "budget_tokens": 1_024}, max_tokens=1_100)],
        ),
    ],
    ids=["spend_max", "energy_max"],
)
def test_hinted_limit_is_sufficient_and_tight(mode, mode_name, option, limit, plan):
    job = Job(plan, funds=None, **{option: limit})
    refused = mode.run(job).verify("bankrupt")
    pattern = option.replace("_", "[-_]") + r'[ ="]+([\d.]+) ?(USD|[kM]?J)'
    # A fleet's summary refers to `maxwell why` for each process.
    text = mode.why(refused.run) if mode_name == "fleet" else refused.summary
    hints = ["".join(found) for found in re.findall(pattern, text)]
    assert hints, text
    hint = max(hints, key=millionths)
    result = mode.run(replace(job, **{option: hint})).verify("finished")
    assert result.statuses == [200] * len(plan)
    half = f"{millionths(hint) // 2 / 1e6:f}{'USD' if option == 'spend_max' else 'J'}"
    mode.run(replace(job, **{option: half})).verify("bankrupt")


def test_dollar_limit_alone_counts_model_joules_without_limiting_them(mode):
    job = Job([steps.call_drawing(15_000)] * 2, funds=None, spend_max="1USD")
    result = mode.run(job).verify("finished")
    assert result.billed("energy_uj") == millionths("30kJ")


@only(*DAEMON_MODES)
def test_dollar_limit_alone_works_on_a_new_daemon_with_default_options(private_mode):
    job = Job([steps.call_drawing(15_000)], funds=None, spend_max="1USD")
    result = private_mode(supply=()).run(job).verify("finished")
    assert result.billed("energy_uj") == millionths("15kJ")
