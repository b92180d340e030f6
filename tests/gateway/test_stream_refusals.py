"""A refusal after a stream's preamble costs nothing, and is waited out."""

import pytest

from maxwell.gateway.engine.scheduling import job_calls, lasting_refusals
from maxwell.gateway.worker.protocols import bedrock
from maxwell.records.energy_cost_pair import NOTHING
from support.gateway.session import session
from support.program import HANG_S
from support.provider import anthropic_api, gemini_api, openai_api
from support.provider.request import Stream, data_event

CREATED = {"type": "response.created", "response": {"id": "refused", "output": []}}
BUSY = {"type": "too_many_requests", "code": "too_many_requests", "message": "Too Many Requests"}
USAGE = {"input_tokens": 500, "output_tokens": 1}
START = {"type": "message_start", "message": {"id": "refused", "usage": USAGE}}
OVERLOAD = {"type": "error", "error": {"type": "overloaded_error"}}
ROLE = {"id": "refused", "choices": [{"delta": {"role": "assistant", "content": ""}}]}
ROUTES = {
    "chat": (openai_api, "/chat/completions"),
    "responses": (openai_api, "/responses"),
    "messages": (anthropic_api, "/messages"),
    "gemini": (gemini_api, "streamGenerateContent"),
}


def failed(error, usage=None):
    return {"type": "response.failed", "response": {"error": error, "usage": usage}}


def fail_once(monkeypatch, api, events):
    module, suffix = ROUTES[api]
    path = next(path for path in module.ROUTES if path.endswith(suffix))
    # Long comments put the events into separate reads.
    streams = [Stream([f": {' ' * 70_000}\n\n{data_event(event)}" for event in events])]
    route = module.ROUTES[path]
    monkeypatch.setitem(module.ROUTES, path, lambda r: streams.pop() if streams else route(r))


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch):
    monkeypatch.setattr(job_calls, "_BACKOFF_NS", 10_000_000)


@pytest.mark.parametrize("wait_max_s", [0, HANG_S])
@pytest.mark.parametrize(
    ("api", "events"),
    [
        pytest.param(
            "responses",
            [CREATED, failed(None), {"type": "error", "error": BUSY}],
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "responses",
            [CREATED, failed({"code": "rate_limit_exceeded"})],
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "responses",
            [CREATED, failed(BUSY, dict.fromkeys(USAGE, 0))],
            marks=pytest.mark.slow,
        ),
        ("messages", [START, {"type": "ping"}, OVERLOAD]),
        pytest.param(
            "chat",
            [{"choices": [], "prompt_filter_results": [{}]}, ROLE, {"error": BUSY}],
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "chat", [ROLE, {"error": {"code": "insufficient_quota"}}], marks=pytest.mark.slow
        ),
        pytest.param(
            "gemini",
            [{"id": "refused", "usageMetadata": {"promptTokenCount": 9}}, {"error": {"code": 503}}],
            marks=pytest.mark.slow,
        ),
    ],
)
def test_refusal_before_content_is_free(monkeypatch, api, events, wait_max_s):
    fail_once(monkeypatch, api, events)
    with session(wait_max_s=wait_max_s) as s:
        reply = s.call(api, maximum=300, stream=True)
    assert ("refused" in reply.text, len(s.invoice.lines)) == (not wait_max_s, bool(wait_max_s))
    assert (s.records()[0].used, s.records()[0].blocker) == (NOTHING, "")
    assert s.billed_microusd == s.invoice.total_microusd


@pytest.mark.parametrize(
    ("api", "events"),
    [
        ("messages", [START, {"type": "content_block_start"}, OVERLOAD]),
        ("responses", [CREATED, {"type": "response.output_item.added"}, failed(BUSY)]),
        ("responses", [CREATED, failed(BUSY, USAGE)]),
        ("chat", [{"choices": [{"delta": {"tool_calls": [{"index": 0}]}}]}, {"error": BUSY}]),
    ],
)
def test_failure_after_work_is_charged_and_not_sent_again(monkeypatch, api, events):
    fail_once(monkeypatch, api, events)
    with session(wait_max_s=HANG_S) as s:
        s.call(api, maximum=300, stream=True)
    (record,) = s.records()
    assert record.used.cost_microusd > 0


def test_bedrocks_preamble_is_no_content():
    events = [{"messageStart": {}}, START, OVERLOAD, {"contentBlockDelta": {}}]
    assert list(map(bedrock.Invoke().is_content, events)) == [False, False, False, True]


@pytest.mark.parametrize(("kind", "blocker"), [("allocation", "credit"), ("no-figures", "")])
def test_refusal_that_lasts_is_relayed(monkeypatch, kind, blocker):
    monkeypatch.setattr(lasting_refusals, "_PATIENCE_NS", 100_000_000)
    with session(wait_max_s=HANG_S) as s:
        s.provider.traffic.fail(kind)
        assert s.call("chat", maximum=2_000).status_code == 429
    *earlier, last = s.records()
    assert {(one.is_deferred, one.blocker) for one in earlier} == {(True, "")}
    assert (last.is_deferred, last.blocker, s.billed_microusd) == (False, blocker, 0)
