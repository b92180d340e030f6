"""Calls that share a limit get the replies that they would get alone."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import msgspec
import pytest

from maxwell.gateway.engine.funds.call_approvals import Approval, Approvals
from maxwell.gateway.engine.funds.reply_lengths import ReplyLengths
from maxwell.gateway.shared.billing_ipc import Reserve
from maxwell.records.call_approvals import CallAsk
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import CallRecord, total
from support.gateway.harness import wait_until
from support.gateway.session import session
from support.gateway.trials import LONG, MODELS, contended
from support.program import HANG_S
from support.provider import directive, gemini_api, openai_api
from support.provider.request import ApiError, Stream, data_event

CUT = ('"length"', '"incomplete"', '"max_tokens"', "MAX_TOKENS")


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("api", MODELS)
def test_a_cut_trial_is_sent_again_unseen(api, stream):
    with contended() as (s, pool):
        maximum = 64_000 if api == "messages" else None
        reply = pool.submit(s.call, api, LONG, maximum, model=MODELS[api], stream=stream)
        wait_until(s.records)
        assert not reply.done()
    assert reply.result().status_code == 200
    assert not any(word in reply.result().text for word in CUT)
    _, cut, whole = s.invoice.lines
    assert (cut.truncated, whole.output_tokens) == (True, 30_000)
    bill = total(s.run.close())
    assert (bill.discarded, bill.discarded_microusd, bill.truncated) == (1, cut.cost_microusd, 0)
    assert bill.cost_microusd == s.invoice.total_microusd


@pytest.mark.parametrize("stream", [False, True])
def test_a_cut_is_noticed_without_usage(stream):
    with contended(omit_usage=True) as (s, pool):
        reply = pool.submit(s.call, "chat", LONG, model="gpt-5", stream=stream)
        wait_until(s.records)
    assert '"stop"' in reply.result().text
    assert '"length"' not in reply.result().text


def test_waiting_calls_reserve_at_the_tier_that_a_reply_has_shown():
    """A call may cost 2.56 USD at the priority tier, and half of that at the standard one."""
    with ThreadPoolExecutor(8) as pool, session(5_000_000, wait_max_s=HANG_S) as s:
        replies = threading.Semaphore(0)
        s.provider.release.wait = replies.acquire
        calls = s.run.gateway.calls
        try:
            for _ in range(8):
                pool.submit(s.call, "chat", directive(hold=True), model="gpt-5", store=True)
            wait_until(lambda: len(calls.waiting) == 7 and calls.in_flight)
            replies.release()
            wait_until(lambda: len(calls.in_flight) > 1)
        finally:
            replies.release(8)
            pool.shutdown()
    assert len(s.invoice.lines) == 8


def fail_if_lowered(monkeypatch, failure):
    """Answers a chat request that has a low maximum with `failure`, and lists those maxima."""
    maxima = []

    def route(request):
        if (maximum := request.body.get("max_completion_tokens", 128_000)) > 30_000:
            return openai_api.chat(request)
        maxima.append(maximum)
        if isinstance(failure, ApiError):
            raise failure
        return Stream(list(map(data_event, failure)))

    path = next(path for path in openai_api.ROUTES if path.endswith("/chat/completions"))
    monkeypatch.setitem(openai_api.ROUTES, path, route)
    return maxima


UNFINISHED = "Could not finish the message because max_tokens or model output limit was reached."
NO_DOCUMENT = "max completion tokens reached before generating a valid document"
TEXT = {"choices": [{"delta": {"content": "partial"}}]}


@pytest.mark.parametrize(
    "failure",
    [
        ApiError(400, UNFINISHED),
        ApiError(400, NO_DOCUMENT),
        [TEXT, {"error": {"message": NO_DOCUMENT}}],
        [TEXT, {"error": {"code": "tool_use_failed"}}],
        [TEXT, {"choices": [{"finish_reason": "length"}]}, {"error": {"code": "invalid_json"}}],
    ],
)
def test_a_cut_that_ends_in_an_error_is_sent_again(monkeypatch, failure):
    with contended() as (s, pool):
        maxima = fail_if_lowered(monkeypatch, failure)
        reply = pool.submit(s.call, "chat", model="gpt-5", stream=isinstance(failure, list))
        wait_until(s.records)
    assert '"stop"' in reply.result().text
    assert "partial" not in reply.result().text
    bill = total(s.run.close())
    assert (len(maxima), bill.discarded, bill.truncated, bill.error) == (1, 1, 0, "")


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(("reason", "thinking"), [("MALFORMED_FUNCTION_CALL", 0), ("STOP", 0.96)])
def test_a_cut_that_gemini_does_not_name_is_sent_again(monkeypatch, reason, thinking, stream):
    def route(request):
        config = request.body.get("generationConfig") or request.body.get("generation_config") or {}
        if not (maximum := config.get("maxOutputTokens") or config.get("max_output_tokens")):
            return gemini_api.generate_content(request)
        reply = {
            "candidates": [{"finishReason": reason, "content": {"parts": [{"text": "partial"}]}}],
            "usageMetadata": {"promptTokenCount": 1, "thoughtsTokenCount": int(thinking * maximum)},
        }
        return Stream([data_event(reply)]) if stream else reply

    method = ":streamGenerateContent" if stream else ":generateContent"
    monkeypatch.setitem(gemini_api.ROUTES, method, route)
    with contended() as (s, pool):
        reply = pool.submit(s.call, "gemini", stream=stream)
        wait_until(s.records)
    assert "four" in reply.result().text
    assert "partial" not in reply.result().text
    assert total(s.run.close()).discarded == 1


def test_an_error_that_a_small_limit_causes_is_reported_as_a_cut(monkeypatch):
    maxima = fail_if_lowered(monkeypatch, ApiError(400, UNFINISHED))
    with session(100_000) as s:
        assert s.call("chat", model="gpt-5").status_code == 400
    assert (len(maxima), total(s.run.close()).truncated) == (1, 1)


def test_a_short_reply_does_not_wait_for_funds():
    with contended() as (s, _):
        assert s.call("chat", model="gpt-5", stream=True).text.endswith("data: [DONE]\n\n")
    assert len(s.invoice.lines) == 2


def test_an_ask_keeps_the_positions_that_peers_rely_on():
    fields = ["id", "most", "least", "enough", "may_wait"]
    released = msgspec.defstruct("CallAsk", fields, array_like=True)
    least, trial, most = (Amount(units, units) for units in (1, 10, 100))
    request = Reserve(1, 0, most, least, CallRecord(provider="", model=""))
    approval = Approval(request.id)
    Approvals(lambda: None, lambda _: False).ask_for_call(approval, request, most, trial, 0)
    ours = msgspec.json.encode(approval.ask)
    theirs = msgspec.json.encode(released(1, most, least, trial, may_wait=True))
    assert msgspec.json.decode(ours, type=CallAsk).trial == trial
    assert msgspec.json.decode(ours, type=released).enough is None
    assert msgspec.json.decode(theirs, type=CallAsk).trial is None


def test_ample_funds_lower_no_maximum():
    with contended(50_000_000) as (s, _):
        s.call("chat", LONG, model="gpt-5")
        assert "max_completion_tokens" not in s.last_body
    assert len(s.invoice.lines) == 2


def test_a_call_with_a_hosted_tool_waits():
    with contended(2_500_000) as (s, pool):
        reply = pool.submit(s.call, "responses", model="gpt-5", tools=[{"type": "web_search"}])
        wait_until(lambda: s.run.gateway.calls.needs_retry)
        assert len(s.invoice.lines) == 1
    assert reply.result().status_code == 200


def test_waste_leaves_enough_for_the_work_if_every_reply_is_long():
    with contended(32 * 300_100 + 1_290_000) as (s, pool):
        replies = [pool.submit(s.call, "chat", LONG, model="gpt-5") for _ in range(32)]
    assert {one.result().json()["choices"][0]["finish_reason"] for one in replies} == {"stop"}


@contextmanager
def raw_call(s, header, text, **more):
    message = {"role": "user", "content": text}
    body = msgspec.json.encode({"model": "gpt-5", "messages": [message], **more})
    head = (
        f"POST /openai/v1/chat/completions HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{header}\r\n"
        f"Authorization: Bearer {s.run.gateway.key}\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    with socket.create_connection(("127.0.0.1", s.run.gateway.port), HANG_S) as client:
        client.sendall(head.encode() + body)
        with client.makefile("rb") as reply:
            yield reply


def test_a_trial_that_breaks_off_keeps_its_paid_text():
    text = directive(disconnect=True)
    with contended() as (s, _), raw_call(s, "User-Agent: x", text, stream=True) as reply:
        assert reply.read().count(b'"content"') > 1


def test_a_wait_for_funds_restarts_the_timeout_of_a_python_sdk():
    with contended(500_000) as (s, _), raw_call(s, "x-stainless-read-timeout: 0.1", "hi") as reply:
        for _ in range(8):  # Twice the timeout.
            assert reply.readline() + reply.readline() == b"HTTP/1.1 102 Processing\r\n\r\n"
        s.provider.release.set()
        assert b"HTTP/1.1 200 OK" in reply.read()


def test_another_client_is_told_to_retry_before_its_timeout():
    with contended(500_000) as (s, _), raw_call(s, "x-stainless-timeout: 0.1", "hi") as reply:
        assert reply.readline().startswith(b"HTTP/1.1 429")
        assert b"the funds that other calls hold" in reply.read()
    assert len(s.invoice.lines) == 1


def test_a_client_that_leaves_is_not_sent_again():
    with contended() as (s, _):
        with raw_call(s, "User-Agent: x", LONG):
            wait_until(lambda: s.records() and s.run.gateway.calls.needs_retry)
        wait_until(lambda: s.records("refused"))
    assert len(s.invoice.lines) == 2


@pytest.mark.parametrize(
    ("replies", "room"),
    [
        ([], 4_096),
        ([500] * 100, 1_000),
        ([500] * 100 + [30_000], 1_000),
        ([500, 3_000] * 50, 6_000),
        ([9_000] * 300 + [500] * 256, 1_000),
    ],
)
def test_the_room_of_trials_follows_recent_replies(replies, room):
    lengths = ReplyLengths()
    for tokens in replies:
        lengths.add(CallRecord(provider="", model="", output_tokens=tokens))
    assert lengths.room(100, 0) == room
