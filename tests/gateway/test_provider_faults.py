"""A call that the provider fails costs about what the provider invoices, and never less."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from random import Random

import httpx2
import pytest

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.worker.calls import paid_call_lifecycle
from maxwell.gateway.worker.pricing import call_estimate
from maxwell.records.energy_cost_pair import NOTHING
from support.gateway.harness import wait_until
from support.gateway.session import session
from support.provider import directive, faults, openai_api
from support.provider.request import Stream, data_event

APIS = pytest.mark.parametrize("api", ["chat", "responses", "messages", "gemini"])
STREAMS = pytest.mark.parametrize("stream", [False, True])
PROMPT = "word " * 40_000


def attempt(s, *arguments, **fields):
    with suppress(httpx2.TransportError):
        return s.call(*arguments, **fields).status_code


@APIS
@STREAMS
def test_overload_before_any_output_is_free(api, stream):
    with session(2_000_000, overload=True) as s:
        attempt(s, api, PROMPT, 1_000, stream=stream)
    (record,) = s.records()
    assert (record.used, record.failed, record.counted) == (NOTHING, True, True)


@pytest.mark.parametrize(
    "api",
    [
        "chat",
        pytest.param("responses", marks=pytest.mark.slow),
        pytest.param("messages", marks=pytest.mark.slow),
        pytest.param("gemini", marks=pytest.mark.slow),
    ],
)
@STREAMS
@pytest.mark.parametrize("fault", ["drop", "disconnect"])
def test_broken_call_costs_its_counted_input_and_its_output(api, stream, fault):
    """The maximum bounds the part of the estimate that depends on time."""
    with session(2_000_000) as s:
        s.call(api, PROMPT, 100, stream=stream)
        attempt(s, api, f"{directive(**{fault: True})} {PROMPT}", 100, stream=stream)
    whole, broken = s.records()
    assert (broken.failed, broken.counted, broken.estimated) == (True, False, True)
    assert "was interrupted" in broken.error
    assert s.invoice.total_microusd <= s.billed_microusd
    # The account's default tier is known from the first call.
    assert 0.9 < broken.used.cost_microusd / whole.used.cost_microusd < 1.05
    assert 0.9 < broken.used.energy_uj / whole.used.energy_uj < 1.05


def test_empty_opening_chunk_is_no_output(monkeypatch):
    events = [
        {"choices": [{"delta": {"content": ""}}]},
        {"error": {"code": "server_is_overloaded"}},
    ]
    stream = Stream([data_event(event) for event in events])
    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", lambda _: stream)
    with session() as s:
        s.call("chat", stream=True)
    assert s.billed_microusd == 0


def test_input_that_nobody_counts_is_estimated_from_its_text(monkeypatch):
    monkeypatch.delitem(openai_api.ROUTES, "/responses/input_tokens")
    with session(2_000_000, disconnect=True) as s:
        attempt(s, "chat", PROMPT, 100, service_tier="default")
    assert 1 < s.billed_microusd / s.invoice.total_microusd < 1.4


def test_error_that_a_job_can_provoke_costs_the_bound_on_its_input(monkeypatch):
    error = {"type": "invalid_request_error", "code": "tool_use_failed", "message": "overloaded"}
    monkeypatch.delitem(openai_api.ROUTES, "/responses/input_tokens")
    monkeypatch.setitem(
        openai_api.ROUTES, "/chat/completions", lambda _: Stream([data_event({"error": error})])
    )
    with session(2_000_000) as s:
        s.call("chat", PROMPT, 100, stream=True)
    assert s.billed_microusd > 2.5 * len(PROMPT)


def test_small_dropped_call_leaves_the_limit_for_its_retry():
    with session(1_000_000) as s:
        assert s.call("chat", directive(drop=True), model="gpt-5").status_code == 502
        assert s.call("chat", model="gpt-5").status_code == 200
    dropped = s.records()[0]
    # At most 250 tokens a second at the priority price, and the input.
    assert dropped.used.cost_microusd < 500 + dropped.duration_ns * 250 * 20 // 10**9


def test_broken_stream_is_charged_only_the_searches_that_it_has_shown():
    with session(5_000_000, disconnect=True, searches=0) as s:
        attempt(s, "responses", "hi", 1_000, stream=True, tools=[{"type": "web_search"}])
    assert s.invoice.total_microusd < s.billed_microusd < 10_000


def test_http_error_costs_the_usage_that_it_reports(monkeypatch):
    def fail(request):
        request.status = 500
        return {"error": {}, "usage": {"prompt_tokens": 1_000, "completion_tokens": 0}}

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", fail)
    with session() as s:
        assert s.call("chat").status_code == 500
    assert s.billed_microusd == 2_500


@pytest.mark.parametrize(("work_s", "is_charged"), [(0, True), (10**6, False)])
def test_proxy_timeout_is_charged_only_if_the_model_had_time(monkeypatch, work_s, is_charged):
    monkeypatch.setattr(call_estimate, "_WORK_S_MIN", work_s)
    with session(status=504) as s:
        assert s.call("chat").status_code == 504
    assert bool(s.billed_microusd) == is_charged


def test_call_that_times_out_after_its_client_has_left_is_charged_in_full(provider, start):
    purse = Purse(None, 500_000)
    body = {"model": "gpt-4o", "messages": [{"role": "user", "content": "hold"}]}
    with start(purse, read_timeout_s=0.5) as run:
        provider.abandon_call(run.gateway, body | {"max_tokens": 10_000})
        wait_until(lambda: purse.reserved == NOTHING)
        (bill,) = run.close()
    assert bill.unconfirmed_microusd > 100_000
    assert "timed out" in bill.last_error


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))]
)
def test_invoice_stays_within_the_limit_under_faults(seed):
    random = Random(seed)
    calls = [
        (
            random.choice(["chat", "responses", "messages", "gemini", "openrouter"]),
            directive(
                output_tokens=int(10 ** random.uniform(1, 3.7)),
                **random.choice([*faults.FAULTS, {"disconnect": True}, {}]),
            )
            + random.choice(["word ", "数学", "x"]) * int(10 ** random.uniform(0, 4)),
            random.choice([None, 300, 16_000]),
            random.random() < 0.5,
        )
        for _ in range(60)
    ]
    with session(random.choice([50_000, 200_000])) as s, ThreadPoolExecutor(4) as pool:
        # Depending on their order, the other calls can spend the limit before any stream breaks.
        statuses = [attempt(s, "chat", directive(disconnect=True), 300, stream=True)]
        statuses += pool.map(lambda one: attempt(s, *one[:3], stream=one[3]), calls)
        while s.call("chat", directive(output_tokens=16_000)).status_code == 200:
            pass
    assert None in statuses
    assert s.invoice.total_microusd <= s.billed_microusd


def test_echoed_instructions_do_not_count_as_output(monkeypatch):
    def echo(request):
        return openai_api.create_response(request) | {"instructions": PROMPT}

    monkeypatch.setitem(openai_api.ROUTES, "/responses", echo)
    with session(5_000_000, disconnect=True) as s:
        s.call("responses", model="gpt-5", instructions=PROMPT, service_tier="default")
    (record,) = s.records()
    generated = 1_000 + record.duration_ns * 250 // 10**9
    assert 0 < s.billed_microusd - s.invoice.total_microusd < 2_000 + 10 * generated


@pytest.mark.parametrize("is_stalled", [False, True])
def test_stream_that_is_abandoned_before_it_begins_frees_its_funds(
    provider, start, monkeypatch, is_stalled
):
    if is_stalled:
        monkeypatch.setattr(paid_call_lifecycle, "_STALLED_S", 0)
    purse = Purse(None, 1_000_000)
    body = {"model": "gpt-4o", "stream": True, "messages": [{"role": "user", "content": "hold"}]}
    with start(purse, {"MAXWELL_GATEWAY_CANCEL": "openai"}) as run:
        provider.abandon_call(run.gateway, body)
        wait_until(lambda: purse.reserved == NOTHING)
        (bill,) = run.close()
    assert (bill.estimated, bill.reserve_charged) == (1, 0)
    assert bool(bill.last_error) == is_stalled


@APIS
def test_complete_stream_without_usage_is_no_provider_fault(api):
    with session(omit_usage=True, output_tokens=1_000) as s:
        s.call(api, maximum=1_000, stream=True)
    (record,) = s.records()
    assert (record.failed, record.estimated, record.counted) == (False, False, False)
    assert s.billed_microusd >= s.invoice.total_microusd
