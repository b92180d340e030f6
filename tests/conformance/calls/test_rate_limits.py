"""Calls wait for a provider's limits, and every view explains the waits."""

import json
import signal

import pytest

from support.conformance import steps
from support.conformance.deployment import output_of
from support.conformance.job import Job
from support.conformance.marks import also_in_vm, only
from support.conformance.modes import DAEMON_MODES
from support.conformance.steps import chat, parallel, prompt
from support.program import await_true
from support.provider import Invoice, Limiter, openai_api
from support.provider.request import ApiError

LIMIT = "openai's limit on requests for gpt-4o"


def listed_calls(mode, run) -> list[dict]:
    is_local = not hasattr(mode, "home")
    where = (
        ("--run", run.directory.with_suffix(".run")) if is_local else ("--node", mode.home.state)
    )
    return [
        json.loads(line) for line in output_of("calls", run.name, "--json", *where).splitlines()
    ]


def check_agents_finish(mode, provider, *, confine):
    provider.traffic.limiter = Limiter("openai", requests=4, window_s=1)
    job = Job([parallel(*[[chat(), chat()]] * 5)], spend_max="1USD", confine=confine)
    result = mode.run(job).verify("finished")
    assert result.statuses == [200] * 10
    assert result.billed("cost_microusd") == result.invoice.total_microusd
    assert "waited for the limit on requests" in mode.why(result.run)
    calls = listed_calls(mode, result.run)
    assert [call["status"] for call in calls] == [200] * 10
    refusals = sum(call.status == 429 for call in provider.traffic.log)
    assert sum(call["retries"] for call in calls) == result.billed("retries") == refusals


@pytest.mark.tier("test", cases=["node"])
@also_in_vm
def test_agents_finish_under_a_small_limit(mode, provider):
    check_agents_finish(mode, provider, confine=False)


def test_confined_agents_finish_under_a_small_limit(mode, provider):
    check_agents_finish(mode, provider, confine=True)


@also_in_vm
def test_failed_job_is_reported_with_the_providers_error(mode, provider):
    provider.traffic.fail("quota")
    result = mode.run(Job([chat(), steps.exit_with(3)])).verify("finished", exit_code=3)
    assert result.statuses == [429]
    texts = [result.summary, mode.why(result.run)]
    if hasattr(mode, "home"):
        texts.append(mode.home.cli("wait", result.run.name).out.decode())
    for text in texts:
        assert "error: 429 insufficient_quota" in " ".join(text.split())


@only("command", "node")
def test_error_that_quotes_the_prompt_is_not_stored(mode, monkeypatch):
    def quote(request):
        raise ApiError(400, f"cannot parse {request.body['messages'][0]['content'].upper()}")

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", quote)
    result = mode.run(Job([chat("private words")])).verify("finished")
    assert "PRIVATE WORDS" in result.run.events("call")[0]["text"]
    assert result.record["models"][0]["error"].startswith("400")
    records = mode.home.state if hasattr(mode, "home") else result.run.directory.with_suffix(".run")
    files = [path for path in records.rglob("*") if path.is_file()]
    assert files
    assert [path for path in files if b"PRIVATE WORDS" in path.read_bytes()] == []


@only("command", "fleet")
def test_run_says_once_that_a_call_is_held(mode, provider):
    plan = [chat(), parallel([chat()], [chat()])]
    provider.traffic.limiter = Limiter("openai", requests=1, window_s=13)
    result = mode.run(Job(plan, model_wait_max="15s")).verify("finished")
    assert result.summary.count(f"s for {LIMIT} (") == 1


@only("command", "node")
def test_call_that_cannot_wait_any_longer_is_listed(mode, provider):
    provider.traffic.limiter = Limiter("openai", requests=1)
    result = mode.run(Job([chat(), chat()], model_wait_max="1s")).verify("finished")
    assert result.statuses == [200, 429]
    last = listed_calls(mode, result.run)[-1]
    assert (last["refused"], last["is_deferred"], last["cost_microusd"]) == (True, True, 0)
    assert LIMIT in last["reason"]


def test_model_power_delays_calls(private_mode, mode_name):
    job = Job([steps.call_drawing(100)] * 5)
    if mode_name in DAEMON_MODES:
        result = private_mode(node={"model_power": "100 W"}).run(job)
    elif mode_name == "fleet":
        result = private_mode().run(job, tables='[node]\nmodel_power = "100 W"\n')
    else:
        result = private_mode().run(job, "--model-power", "100W")
    result.verify("finished")
    assert result.statuses == [200] * 5
    assert result.record["models"][0]["delayed_by"] == "power"


@only(*DAEMON_MODES)
def test_contested_calls_pay_a_premium(mode, provider):
    provider.traffic.limiter = Limiter("openai", requests=3, window_s=1)
    job = Job([steps.PAUSE, parallel(*[[chat()]] * 5)], spend_max="1USD")
    runs = [mode.start(job) for _ in range(3)]
    invoice = provider.invoice = Invoice()
    for run in runs:
        run.await_pause()
        mode.home.request("bid", run.name, "4")
    for run in runs:
        run.resume()
    results = [mode.wait(run) for run in runs]
    assert [result.statuses for result in results] == [[200] * 5] * 3
    assert sum(result.billed("cost_microusd") for result in results) == invoice.total_microusd
    payer = max(results, key=lambda result: result.billed("premium_credits"))
    calls = listed_calls(mode, payer.run)
    assert sum(call["premium_credits"] for call in calls) == payer.billed("premium_credits") > 0
    assert all(1_000_000 < call["price_ppm"] <= 4_000_000 for call in calls if call["price_ppm"])
    assert "; premium " in mode.why(payer.run)
    mode.audit(payer.run)


@only(*DAEMON_MODES)
def test_waiting_calls_are_shown_and_cost_nothing_in_a_crash(private_mode, provider):
    mode = private_mode()
    provider.traffic.limiter = Limiter("openai", requests=1)
    run = mode.start(Job([chat(prompt()), parallel([chat()], [chat()])], spend_max="1USD"))

    def has_waited() -> bool:
        (job,) = json.loads(mode.home.request("ps", run.name, "--json"))
        return bool(wait := job["call_wait"]) and wait["calls"] == 2 and wait["waited_ms"] > 1_000

    await_true("two held calls", has_waited)
    limit = f"{LIMIT} (1 per minute, from its headers)"
    listing = mode.home.cli("ps")
    assert "call wait" in listing.out.decode()
    assert f"{run.name} is waiting for {limit}: 2 calls queued" in " ".join(listing.err.split())
    assert "2 model calls are waiting" in mode.why(run)
    assert f"{limit}: 2 calls queued" in mode.worker.request("status")

    mode.worker.restart(signal.SIGKILL)
    result = mode.wait(run)
    assert len(run.invoice.lines) == result.billed("calls") == 1
    assert result.billed("cost_microusd") == run.invoice.total_microusd
    assert result.billed("unconfirmed_microusd") == 0
    mode.audit(run)
