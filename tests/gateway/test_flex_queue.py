"""A call that fails in a flex tier's queue gets its reply, and does not pay for the wait."""

import asyncio
import time
from functools import partial

import httpx2
import openai
import pytest
from google import genai

from maxwell.gateway.worker.calls import flex_discount, paid_call_lifecycle, waiting_client
from maxwell.gateway.worker.calls.waiting_client import WaitingClient
from maxwell.gateway.worker.pricing import call_estimate
from maxwell.gateway.worker.pricing.output_estimate import OutputEstimate
from support.gateway.flex_calls import flex_session, raw_call, saved
from support.gateway.harness import NO_AUTHORITIES, wait_until
from support.gateway.session import session
from support.provider import ANSWER, gemini_api, interactions_api, openai_api
from support.provider.request import ApiError, Stream, data_event
from support.provider.server import Handler
from support.provider.traffic import RefusedError, Verdict

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Inheritance class Aiohttp")]

MODEL = "gemini-2.5-flash"
CALLS = ("generate", "generate a stream", "interact", "interact in a stream")
DEADLINE = {"code": 504, "message": "Deadline expired.", "status": "DEADLINE_EXCEEDED"}
FLEX = {"discounts": ("flex",)}
USUAL_REPLY_MICROUSD = 1_024 * 10
"""The assumed cost of gpt-5's output, if a job has had no longer reply."""


@pytest.fixture
def queue(monkeypatch):
    """Returns a function that makes the calls in flight ten minutes older."""
    waits_s = []
    estimate = partial(OutputEstimate, clock=lambda: time.monotonic() + sum(waits_s))
    monkeypatch.setattr(call_estimate, "OutputEstimate", estimate)
    return partial(waits_s.append, 600)


def google(s, **options):
    options |= {"client_args": {"verify": NO_AUTHORITIES}}
    options |= {"async_client_args": {"verify": NO_AUTHORITIES, "ssl": NO_AUTHORITIES}}
    options["base_url"] = s.run.variables["GOOGLE_GEMINI_BASE_URL"]
    return genai.Client(api_key=s.run.variables["GEMINI_API_KEY"], http_options=options)


def generate(client, call):
    if call == "generate":
        return client.models.generate_content(model=MODEL, contents="hi").text
    if call == "generate a stream":
        chunks = client.models.generate_content_stream(model=MODEL, contents="hi")
        return "".join(chunk.text for chunk in chunks)
    if call == "interact":
        return client.interactions.create(model=MODEL, input="hi").output_text
    events = list(client.interactions.create(model=MODEL, input="hi", stream=True))
    assert [event.event_type for event in events].count("interaction.created") == 1
    assert events[0].interaction.id == events[-1].interaction.id
    return "".join(event.delta.text for event in events if event.event_type == "step.delta")


async def generate_with_aiohttp(client):
    async with client.aio as aio:
        return (await aio.models.generate_content(model=MODEL, contents="hi")).text


def is_flex(request):
    return "flex" in (request.body.get("serviceTier"), request.body.get("service_tier"))


def attempts(s):
    return [(is_flex(one), one.headers.get("x-server-timeout")) for one in s.provider.requests]


@pytest.fixture
def deadline_passes(monkeypatch, queue):
    def serve(route, request):
        if is_flex(request):
            queue()
            raise RefusedError(Verdict(504, body={"error": DEADLINE}))
        return route(request)

    for routes in (gemini_api.ROUTES, interactions_api.ROUTES):
        for path, route in routes.items():
            monkeypatch.setitem(routes, path, partial(serve, route))


@pytest.mark.usefixtures("deadline_passes")
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("timeout_ms", [None, 12_000])
def test_geminis_deadline_covers_the_queue_and_its_504_is_free(call, timeout_ms):
    with flex_session() as s, google(s, timeout=timeout_ms) as client:
        assert [generate(client, call) for _ in range(2)] == [ANSWER] * 2
    # The SDK states no timeout for an interaction.
    raised, own = ("912", "12") if timeout_ms and "generate" in call else ("1500", None)
    assert attempts(s) == [(True, raised), (False, own), (False, own)]
    (bill,) = s.run.close()
    assert (bill.calls, bill.failed, bill.unconfirmed_microusd) == (2, 0, 0)


@pytest.fixture
def queued_stream(monkeypatch):
    """Has the provider wait after a flex reply's headers, until its client has had some signs."""
    signs, keep_alive, end_headers = [], WaitingClient.keep_alive, Handler.end_headers

    def count_sign(client, **options):
        keep_alive(client, **options)
        if client.is_patient:
            signs.append(client)

    def wait_in_queue(handler):
        end_headers(handler)
        if is_flex(handler.server.requests[-1]):
            signs.clear()
            wait_until(lambda: len(signs) >= 5)

    monkeypatch.setattr(waiting_client, "_INTERIM_INTERVAL_S", 0.02)
    monkeypatch.setattr(waiting_client, "_SILENCE_S", 0.01)
    monkeypatch.setattr(WaitingClient, "keep_alive", count_sign)
    monkeypatch.setattr(Handler, "end_headers", wait_in_queue)


@pytest.mark.usefixtures("queued_stream")
@pytest.mark.parametrize("call", CALLS)
def test_googles_sdk_is_kept_waiting_and_pays_half(call):
    with flex_session() as s, google(s, timeout=60_000) as client:
        assert generate(client, call) == ANSWER
    assert saved(s) == pytest.approx(s.billed_microusd, abs=1)


@pytest.mark.usefixtures("queued_stream")
@pytest.mark.parametrize("status", [0, 400])
def test_open_interaction_gets_the_standard_tiers_reply_or_error(monkeypatch, status):
    def interact(request):
        if is_flex(request):
            created = {"event_type": "interaction.created", "interaction": {"id": "lost"}}
            error = {"event_type": "error", "error": {"code": "deadline_exceeded"}}
            return Stream([data_event(created), data_event(error)])
        if status:
            raise ApiError(status, "The request is invalid.")
        return interactions_api.create_interaction(request)

    monkeypatch.setitem(interactions_api.ROUTES, "/interactions", interact)
    with session(5_000_000, gateway=FLEX) as s, google(s) as client:
        if status:
            event = next(iter(client.interactions.create(model=MODEL, input="hi", stream=True)))
            assert (event.event_type, event.error.code) == ("error", "invalid_request")
        else:
            assert generate(client, "interact in a stream") == ANSWER
    assert attempts(s) == [(True, "1500"), (False, None)]


@pytest.mark.usefixtures("deadline_passes")
def test_client_that_cannot_be_kept_waiting_has_time_left_for_the_standard_tier():
    with flex_session() as s, google(s, timeout=600_000) as client:
        assert asyncio.run(generate_with_aiohttp(client)) == ANSWER
    (_, lowered), fallback = attempts(s)
    assert flex_discount._DEADLINE_S_MIN <= int(lowered) <= 300
    assert fallback == (False, "600")


def test_client_without_time_for_two_attempts_gets_the_standard_tier():
    with flex_session() as s, google(s, timeout=19_000) as client:
        assert asyncio.run(generate_with_aiohttp(client)) == ANSWER
    assert attempts(s) == [(False, "19")]


@pytest.fixture(params=["proxy's 504", "dropped", "error event", "cut stream"])
def failing_tier(request, monkeypatch, queue):
    """Fails each flex call after a long wait, in a way that leaves its cost open."""
    fault, send = request.param, Handler._send

    def chat(call):
        if not is_flex(call):
            return openai_api.chat(call)
        queue()
        if fault == "proxy's 504":
            raise ApiError(504, "Gateway timeout")
        events = {"error event": ['data: {"error": {"type": "server_error"}}\n\n']}
        return Stream([": queued\n\n", *events.get(fault, ())])

    def send_or_drop(handler, *args, **options):
        is_lost = is_flex(handler.server.requests[-1])
        if is_lost and fault == "dropped":
            handler.close_connection = True
        else:
            send(handler, *args, **options | {"disconnect": is_lost and fault == "cut stream"})

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", chat)
    monkeypatch.setattr(Handler, "_send", send_or_drop)


def chat_text(s, **options):
    chat = s.run.openai(max_retries=0).chat.completions
    messages = [{"role": "user", "content": "hi"}]
    chunks = chat.create(model="gpt-5", messages=messages, stream=True, **options)
    return "".join(chunk.choices[0].delta.content or "" for chunk in chunks)


@pytest.mark.usefixtures("failing_tier")
@pytest.mark.parametrize("is_soft", [False, True])
def test_other_failures_fall_back_and_cost_at_most_a_usual_reply(is_soft):
    with session(5_000_000, wait_max_s=600, gateway=FLEX | {"is_soft": is_soft}) as s:
        assert chat_text(s) == ANSWER
    assert attempts(s) == [(True, None), (False, None)]
    (bill,) = s.run.close()
    assert bill.unconfirmed_microusd == pytest.approx(USUAL_REPLY_MICROUSD, rel=0.2)
    assert bill.cost_microusd - bill.unconfirmed_microusd == s.invoice.total_microusd
    assert (bill.failed, bill.last_error) == (1, "")


@pytest.mark.usefixtures("failing_tier")
@pytest.mark.parametrize(
    ("options", "share"),
    [({"service_tier": "flex"}, 0.5), ({"extra_headers": {"Idempotency-Key": "once"}}, 1)],
)
def test_programs_own_tier_and_idempotent_calls_are_not_sent_again(options, share):
    with (
        session(5_000_000, gateway=FLEX) as s,
        pytest.raises((openai.APIError, httpx2.TransportError)),
    ):
        chat_text(s, **options)
    assert attempts(s) == [(True, None)]
    assert s.billed_microusd == pytest.approx(share * USUAL_REPLY_MICROUSD, rel=0.2)


def test_time_after_the_first_text_counts_as_work():
    now_s = 0
    estimate = OutputEstimate("gemini", may_reason=True, clock=lambda: now_s)
    estimate.early_tokens_max = 1_024
    now_s = 600
    assert estimate.tokens() == 1_024
    estimate.add(b'{"text": "Two "}')
    now_s = 610
    assert estimate.tokens() == 1_024 + 10 * 500 + 1


@pytest.mark.parametrize(("microusd", "is_bound"), [(None, False), (5_000_000, True)])
def test_cancelled_wait_is_charged_as_thinking_only_under_a_hard_limit(
    monkeypatch, queue, microusd, is_bound
):
    monkeypatch.setattr(paid_call_lifecycle, "can_cancel", lambda *_: True)
    with session(microusd, gateway=FLEX, hold=True) as s:
        with raw_call(s, "x-unknown", stream=True):
            wait_until(lambda: s.invoice.lines)
            queue()
        wait_until(s.records)
    (record,) = s.records()
    assert record.output_tokens == (128_000 if is_bound else 1_024 + 250)
