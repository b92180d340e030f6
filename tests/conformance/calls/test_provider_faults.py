"""A provider's faults cost a job little, and the bill never falls below the invoice."""

from random import Random

import pytest

from support.conformance import steps
from support.conformance.job import Job
from support.conformance.marks import also_in_vm, only
from support.conformance.random_calls import SERVICES, random_attempt
from support.conformance.steps import chat, ignore_refusal, message, prompt, response
from support.provider import KEYS, Behavior, openai_api
from support.provider.request import ApiError


@pytest.mark.tier("ci", cases=["command"])
@also_in_vm
def test_faults_and_unlisted_costs_leave_the_job_its_budget(mode, provider, monkeypatch):
    def suspended(request):
        raise ApiError(403, f"{request.headers['authorization']} is suspended")

    monkeypatch.setitem(openai_api.ROUTES, "/conversations", suspended)
    completion = {"model": "gpt-3.5-turbo-instruct", "prompt": "hi"}
    plan = [
        (502, chat(prompt(drop=True), model="gpt-5")),
        (200, message(prompt(20_000, overload=True), stream=True)),
        (200, response(prompt(20_000, overload=True), stream=True)),
        (0, chat(prompt(disconnect=True), stream=True)),
        (200, chat(prompt(tokens_per_minute=30_000), model="gpt-5")),
        (200, response(model="gpt-6-astra", service_tier="ultrafast")),
        (400, chat(service_tier="warp")),
        (200, steps.call("openai", "/completions", completion)),
        (200, steps.embedding("hi")),
        (403, steps.call("openai", "/conversations", {})),
    ]
    limits = {"spend_max": "1USD", "energy_max": "10MJ", "model_wait_max": "0"}
    job = Job([step for _, step in plan], funds=None, **limits)
    result = mode.run(job).verify("finished")
    assert result.statuses == [status for status, _ in plan]
    assert result.billed("reserve_charged") == 2
    assert KEYS["openai"] not in str(result.run.events("call")) + result.summary
    sources = str(result.record["models"])
    assert "ultrafast tier at an upper bound" in sources
    assert "default estimate" in sources


@also_in_vm
def test_job_that_only_repeats_a_refused_call_is_stopped(mode):
    check_repeating_job(mode)


@only("command")
def test_repeating_command_is_stopped(mode):
    check_repeating_job(mode)


def check_repeating_job(mode):
    retry = [ignore_refusal(chat(prompt(30_000))), steps.sleep(1)]
    result = mode.run(Job([steps.one_cent_call(), *retry * 100], spend_max="0.05USD"))
    result.verify("bankrupt", "spend_max")
    assert set(result.statuses[1:]) == {402}
    assert len(result.statuses) < 100
    assert "kept repeating" in result.record["reason"]


@also_in_vm
def test_refused_job_has_time_to_score_its_replies(mode):
    # Less than a tenth of the limit is left, and the work outlasts the first 30 seconds.
    work = steps.parallel([steps.spin(4)], [steps.sleep(40)])
    plan = [*[steps.one_cent_call()] * 4, ignore_refusal(chat(prompt(30_000))), work]
    result = mode.run(Job(plan, spend_max="0.044USD")).verify("finished")
    assert result.statuses == [200, 200, 200, 200, 402]


@only("node")
def test_invoice_stays_within_a_grant(mode, mode_name, provider):
    provider.behavior = Behavior(fault_percent=30)
    token = mode.home.request("grant", "new", "5MJ", "--spend-max", "0.30USD").strip()
    exhaust = [chat(prompt(output_tokens=16_000, fault_percent=0))] * 10
    plan = random_attempt(Random(mode_name)) + exhaust
    environ = {"MAXWELL_GRANT": token}
    job = Job(plan, services=SERVICES, funds="2MJ", environ=environ, model_wait_max="0")
    result = mode.run(job)
    assert result.statuses[-1] == 402
    assert result.billed("failed")
    assert result.invoice.total_microusd <= result.billed("cost_microusd") <= 300_000
