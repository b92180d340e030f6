"""Other endpoints pass through for a job without a hard limit, and the bill names them."""

import json
import threading

import httpx2
import pytest

from maxwell.gateway.worker.calls.uncounted_requests import ENDPOINTS_MAX
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.judge_rules import provider_error
from maxwell.records.model_bill import UNCOUNTED, Bill, CallRecord, total
from maxwell.views.model_call_format import omissions, spending_line
from support.gateway.scripted_provider import KEY, scripted
from support.program import HANG_S

BATCHES = "/openai/v1/batches"
BACKGROUND = {"model": "gpt-4o", "input": "hi", "background": True}
EVENTS = {"content-type": "text/event-stream"}


def test_method_path_query_and_body_arrive_unchanged():
    target = "/v1/stores/a%2Fb%3Ac//items/?key=k&ids%5B%5D=1+2&flag"
    methods = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"]
    with scripted() as (provider, run):
        for method in methods:
            url = f"/{run.gateway.key}/openai{target}&key={run.gateway.key}"
            assert run.http().request(method, url, content=b"\xff{").status_code == 200
    assert [(seen.method, seen.target, seen.body) for seen in provider.seen] == [
        (method, target, b"\xff{") for method in methods
    ]
    assert {seen.headers["authorization"] for seen in provider.seen} == {f"Bearer {KEY}"}


def test_bill_names_a_bounded_number_of_endpoints_without_ids():
    with scripted() as (_, run):
        for name in ("batch_1", "payroll"):
            run.openai().batches.retrieve(name)
        for number in range(2 * ENDPOINTS_MAX):
            run.http().get(f"/openai/v1/{'a' * (1 + number // 2)}/{'bc'[number % 2]}")
    bills = run.close()
    assert (len(bills), total(bills).uncounted) == (ENDPOINTS_MAX + 1, 2 + 2 * ENDPOINTS_MAX)
    assert omissions(bills[:1]) == ["not counted: 2 requests to GET /batches/*"]
    assert spending_line(bills, None).startswith("spent an unknown amount of money")


def test_uncounted_request_is_neither_an_answer_nor_a_model_error():
    bill = Bill()
    bill.add(CallRecord(provider="openai", model="gpt-4o", failed=True, error="503"), NOTHING)
    passed = CallRecord(provider="openai", model="DELETE /stores/*", operation=UNCOUNTED)
    bill.add(passed, NOTHING)
    bill.add_interrupted(passed, NOTHING)
    sums = total(bill.models())
    assert (sums.calls, sums.failed, sums.reserve_charged, sums.uncounted) == (1, 1, 0, 2)
    assert provider_error(bill.models()) == "503"


@pytest.mark.parametrize(
    ("options", "sub_budget", "advice"),
    [
        ({"microusd": 5_000_000}, None, "hard dollar limit"),
        ({"conversation_spend_max_microusd": 5_000_000}, None, "hard dollar limit"),
        ({}, {"spend_max": "5USD"}, "limit"),
        ({}, {"budget": "5MJ"}, "no energy"),
        ({"is_confined": True}, None, "outside a sandbox"),
        ({"object_owner": "holder"}, None, "data or have an uncounted cost; use your own provider"),
    ],
)
def test_other_jobs_are_told_what_would_work(tmp_path, options, sub_budget, advice):
    if "object_owner" in options:
        options = {"object_owner": (str(tmp_path / "owners"), "holder")}
    with scripted(**options) as (provider, run):
        http = run.http()
        if sub_budget:
            key = http.post("/parts", json=sub_budget).json()["OPENAI_API_KEY"]
            http.headers["Authorization"] = f"Bearer {key}"
        responses = [http.get(BATCHES), http.post("/openai/v1/responses", json=BACKGROUND)]
    assert [response.status_code for response in responses] == [404, 400]
    assert all(advice in response.text for response in responses)
    assert provider.seen == []


def test_websocket_is_refused_by_name():
    with scripted() as (provider, run):
        upgrade = {"Upgrade": "websocket", "Connection": "Upgrade"}
        response = run.http().get("/gemini/ws/live", headers=upgrade)
    assert (response.status_code, provider.seen) == (426, [])
    assert "WebSockets" in response.text


@pytest.mark.parametrize("path", ["/v1/videos/v_1/content", "/v1/files/f_1/content"])
def test_download_may_exceed_the_size_of_a_buffered_response(path):
    with scripted() as (provider, run):
        provider.reply(path, [bytes(1 << 20)] * 65)
        with run.http().stream("GET", f"/openai{path}") as response:
            assert sum(map(len, response.iter_raw())) == 65 << 20


def test_stream_arrives_as_it_is_sent_without_the_key_and_fails_if_it_is_cut():
    has_read = threading.Semaphore(0)

    def chunks():
        for text in (f"first\n{KEY[:9]}", f"{KEY[9:]}\n"):
            yield text.encode()
            has_read.acquire(timeout=HANG_S)
        yield None

    with scripted() as (provider, run):
        provider.reply("/v1/threads/runs", chunks(), headers=EVENTS)
        with run.http().stream("POST", "/openai/v1/threads/runs") as response:
            lines = response.iter_lines()
            for expected in ("first", "*" * len(KEY)):
                assert next(lines) == expected
                has_read.release()
            with pytest.raises(httpx2.TransportError):
                next(lines)


def test_only_redirects_within_the_provider_return_to_the_gateway():
    with scripted() as (provider, run):
        for location in (f"{provider.url}/v1/b?a=%2F", "b?a=%2F", "/outside"):
            provider.reply("/v1/a", {}, 302, {"location": location})
            assert run.http().get("/openai/v1/a", follow_redirects=True).status_code == 200
        provider.reply("/v1/a", {}, 302, {"location": "https://storage.invalid/b"})
        assert run.http().get("/openai/v1/a").headers["location"] == "https://storage.invalid/b"
    assert [seen.target for seen in provider.seen[1::2]] == ["/v1/b?a=%2F"] * 2 + ["/outside"]
    assert {seen.headers["authorization"] for seen in provider.seen} == {f"Bearer {KEY}"}


def test_anthropic_sdk_fetches_a_batchs_results_through_the_gateway():
    path = "/v1/messages/batches/msgbatch_1"
    with scripted() as (provider, run):
        provider.reply(path, {"results_url": f"{provider.url}{path}/results"})
        provider.reply(f"{path}/results", [b'{"custom_id": "a"}\n', b'{"custom_id": "b"}\n'])
        results = run.anthropic().messages.batches.results("msgbatch_1")
        assert [result.custom_id for result in results] == ["a", "b"]
    assert [seen.headers["x-api-key"] for seen in provider.seen] == [KEY, KEY]


def test_background_response_is_billed_once_if_it_streams_and_otherwise_named():
    done = {"id": "r", "model": "gpt-4o", "usage": {"input_tokens": 10, "output_tokens": 70}}
    events = [f"data: {json.dumps({'type': 'response.completed', 'response': done})}\n\n".encode()]
    with scripted() as (provider, run):
        responses = run.openai().responses
        provider.reply("/v1/responses", {"id": "r", "status": "queued"})
        assert responses.create(**BACKGROUND).status == "queued"
        responses.retrieve("r")
        responses.cancel("r")
        for path in ("/v1/responses", "/v1/responses/r"):
            provider.reply(path, events, headers=EVENTS)
        assert len(list(responses.create(**BACKGROUND, stream=True))) == 1
        assert len(list(responses.retrieve("r", stream=True))) == 1
    assert [(bill.model, bill.uncounted, bill.output_tokens) for bill in run.close()] == [
        ("POST /responses (background)", 1, 0),
        ("POST /responses/*/cancel", 1, 0),
        ("gpt-4o", 0, 70),
    ]
    assert spending_line(run.close(), None).startswith("spent at least")


def test_holder_is_told_who_can_add_a_price_but_not_where(tmp_path):
    with scripted(5_000_000, object_owner=(str(tmp_path / "owners"), "holder")) as (_, run):
        text = run.http().post("/openai/v1/responses", json={"model": "nova-99"}).text
    assert "operator to run `maxwell prices update`" in text
    assert not any(private in text for private in ("/nonexistent", "127.0.0.1"))


def test_hard_limit_refuses_a_background_stream_as_unbounded_and_not_as_uncounted():
    with scripted(5_000_000) as (provider, run):
        reply = run.http().post("/openai/v1/responses", json=BACKGROUND | {"stream": True})
    assert (reply.status_code, provider.seen) == (400, [])
    assert "its cost has no known bound" in reply.text
