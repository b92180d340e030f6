"""The bill equals the provider's invoice and the kernel's CPU accounting."""

import re

import pytest

from support.conformance import steps
from support.conformance.job import Job, toml_table
from support.conformance.marks import also_in_vm, only
from support.conformance.modes import DAEMON_MODES, CommandMode
from support.conformance.steps import chat, ignore_refusal, message, parallel, prompt, response
from support.program import await_true
from support.provider import ANSWER, KEYS


@pytest.mark.tier("test", cases=["command"])
@also_in_vm
def test_plain_streamed_and_concurrent_calls(mode):
    calls = [api(stream=stream) for stream in (False, True) for api in (chat, response, message)]
    plan = [*calls, parallel(*([call] for call in calls)), steps.spin(0.1), steps.exit_with(3)]
    result = mode.run(Job(plan, spend_max="5USD")).verify("finished", exit_code=3)
    assert result.statuses == [200] * 12
    assert len(result.invoice.lines) == 12
    assert all(ANSWER in call["text"] for call in result.run.events("call")[:3])
    for text in ("overrun", "truncated", "default estimate", "no model call", "bypass"):
        assert text not in result.summary.replace(str(mode.root), "")


def test_special_prices(mode):
    compaction = {"type": "compact_20260112", "trigger": {"type": "input_tokens", "value": 50_000}}
    fallbacks = [{"model": "claude-opus-4-6", "max_tokens": 2_000}]
    plan = [message(prompt(stream_error=True), max_tokens=32_000, stream=True)]
    for stream in (False, True):
        plan += [
            chat(prompt(2_000, cached_tokens=1_024), stream=stream),
            chat(service_tier="priority", stream=stream),
            chat(prompt(project_tier="priority"), stream=stream),
            response(model="gpt-5", service_tier="flex", stream=stream),
            message(prompt(2_000, cached_tokens=1_024), stream=stream),
            message(prompt(2_000), cache_control={"type": "ephemeral"}, stream=stream),
            message(prompt(2_000), cache_control={"type": "ephemeral", "ttl": "1h"}, stream=stream),
            message(model="claude-opus-5-5", speed="fast", stream=stream),
            message(prompt(50_000), context_management={"edits": [compaction]}, stream=stream),
            message(prompt(decline_after=20), fallbacks=fallbacks, stream=stream),
            message(prompt(decline_after=0), fallbacks=fallbacks, stream=stream),
        ]
    result = mode.run(Job(plan, spend_max="20USD")).verify("finished")
    assert result.statuses == [200] * len(plan)
    assert sum(len(line.passes) == 2 for line in result.invoice.lines) == 4


@also_in_vm
def test_unknown_usage_is_listed_separately_and_errors_are_free(mode):
    plan = [
        steps.one_cent_call(),
        steps.one_cent_call(omit_usage=True),
        message(prompt(omit_usage=True), stream=True),
        message(prompt(disconnect=True), stream=True),
        chat(prompt(status=429)),
        message(prompt(status=500)),
    ]
    result = mode.run(Job(plan, spend_max="1USD", model_wait_max="0")).verify("finished")
    assert result.statuses[-2:] == [429, 500]
    assert result.billed("reserve_charged") == 3
    assert result.invoice.reported_microusd == 10_000


def verify_overrun(mode, model, **limit):
    runaway = chat(prompt(output_tokens=16_000, ignore_maximum=True), model=model, max_tokens=100)
    plan = [runaway, ignore_refusal(chat(model=model, max_tokens=1))]
    result = mode.run(Job(plan, **limit)).verify("bankrupt", overrun=True)
    assert len(result.invoice.lines) == 1
    for text in (result.summary, mode.why(result.run)):
        assert "overrun" in text.replace(str(mode.root), "")
    # A running daemon signs its records in batches, and its audit also lists other jobs.
    listed = re.compile(rf"^(?=.*overrun).*\b{result.run.name}\b", re.MULTILINE)
    await_true("the audit lists it", lambda: listed.search(mode.audit(result.run)))
    return result


@also_in_vm
def test_cost_above_the_dollar_limit_is_an_overrun(mode):
    result = verify_overrun(mode, "gpt-4o", spend_max="0.05USD")
    assert result.billed("overrun_microusd") == result.invoice.total_microusd - 50_000
    assert result.statuses == [200, 402]
    assert "0.16" in result.summary


def test_energy_above_the_energy_limit_is_an_overrun(mode):
    """The job has no energy left for CPU time, so it may be stopped before its second call."""
    result = verify_overrun(mode, steps.TARIFF_MODEL, energy_max="1kJ")
    # CPU time and the reserve for a graceful shutdown also come out of the limit.
    assert 15_000e6 <= result.billed("overrun_uj") <= 15_110e6


def test_model_without_energy_data_gets_a_default_estimate_under_an_energy_limit(mode):
    plan = [chat(model="o3"), steps.embedding(["hi"])]
    result = mode.run(Job(plan, energy_max="100kJ")).verify("finished")
    assert result.statuses == [200, 200]
    assert all(int(model["energy_uj"]) for model in result.record["models"])
    assert {model["energy_source"][:16] for model in result.record["models"]} == {
        "default estimate"
    }


def test_other_providers_are_counted(mode):
    apis = (steps.azure, steps.gemini, steps.openrouter, steps.ollama)
    calls = [api(stream=stream) for api in apis for stream in (False, True)]
    calls.append(chat(model="claude-sonnet-4-5"))
    services = ("openai", "azure", "gemini", "openrouter", "ollama")
    job = Job([*calls, steps.INSPECT], services=services, spend_max="0.50USD")
    result = mode.run(job).verify("finished")
    assert result.statuses == [200] * len(calls)
    assert not set(KEYS.values()) & set(result.run.events("inspect")[0]["environ"].values())
    asked = {bill["provider"]: bill["usage_asked"] for bill in result.record["models"]}
    assert (asked["azure"], asked["openrouter"], asked["gemini"]) == (1, 1, 0)


@only(*DAEMON_MODES)
def test_submit_prints_the_same_bill_as_run(mode):
    def model_lines(result):
        lines = result.verify("finished").done.err.splitlines()
        words = ("USD", "gpt-4o", "claude")
        return [line for line in lines if any(word in line for word in words)]

    job = Job([steps.one_cent_call(), message()], spend_max="1USD", energy_max="1MJ")
    expected = model_lines(CommandMode(mode.root, mode.provider).run(job))
    assert expected == ["maxwell: spent 0.0115 USD of 1.00 USD on 2 model calls"]
    assert model_lines(mode.run(job)) == expected


@only("fleet")
def test_model_joules_count_in_bits_per_joule(mode):
    reward = {"sponsor": "s", "name": "r", "resolver": "python:judge:bits", "stream": "stdout"}
    tables = toml_table("[[sponsor]]", {"name": "s", "escrow": "1 J"})
    tables += toml_table("[[reward]]", reward | {"pays": "1 mJ"})
    job = Job(
        [steps.call_drawing(1_000), steps.echo("answer")],
        files={"judge.py": "def bits(line): return 10.0"},
    )
    result = mode.run(job, tables, rewards=["r"]).verify("finished")
    assert result.record["bits_per_joule"] == pytest.approx(10 / 1_000, rel=0.02)
