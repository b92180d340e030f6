"""Affordable calls are served, and the provider's invoice stays within the limit."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from support.gateway.harness import KILOJOULE, wait_until
from support.gateway.session import session
from support.provider import openai_api
from support.provider.request import ApiError

RATES = {
    "chat": (2.5, 10),
    "responses": (2.5, 10),
    "azure": (2.5, 10),
    "messages": (3, 15),
    "gemini": (0.3, 2.5),
}
"""Micro-dollars per input and output token of each API's default model."""


@pytest.fixture
def no_token_count(monkeypatch):
    monkeypatch.delitem(openai_api.ROUTES, "/responses/input_tokens")


def spend_in_cents(api, limit, input_percent, maximum):
    """Makes distinct one-cent calls until one is refused; returns the share of the limit spent."""
    read, written = RATES[api]
    text = "word" * int(100 * input_percent / read)
    with session(limit, output_tokens=int(100 * (100 - input_percent) / written)) as s:
        statuses = [
            s.call(api, f"{n} {text}", maximum).status_code for n in range(limit // 10_000 + 3)
        ]
    assert statuses == sorted(statuses)
    assert set(statuses) == {200, 402}
    assert s.billed_microusd == s.invoice.total_microusd
    assert sum(line.truncated for line in s.invoice.lines) <= 1
    assert len(s.records("refused")) == statuses.count(402)
    return s.billed_microusd / limit


@pytest.mark.parametrize(
    "api",
    [
        "chat",
        pytest.param("responses", marks=pytest.mark.slow),
        pytest.param("messages", marks=pytest.mark.slow),
        pytest.param("gemini", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize(("input_percent", "maximum"), [(1, None), (95, 16_000)])
def test_one_cent_calls_spend_most_of_a_small_limit(api, input_percent, maximum):
    assert spend_in_cents(api, 150_000, input_percent, maximum) >= 0.9


def test_one_cent_calls_spend_most_of_the_limit_without_token_counts(no_token_count):
    assert spend_in_cents("azure", 500_000, 95, None) >= 0.9


@pytest.mark.parametrize(
    "api",
    ["chat", *(pytest.param(api, marks=pytest.mark.slow) for api in RATES if api != "chat")],
)
@pytest.mark.parametrize("stream", [False, True])
def test_only_responses_limited_by_gateway_are_marked_truncated(api, stream):
    with session(30_000, output_tokens=15_000) as s:
        for maximum in (20, 16_000):
            assert s.call(api, maximum=maximum, stream=stream).status_code == 200
    assert [record.truncated for record in s.records()] == [False, True]
    assert s.billed_microusd == s.invoice.total_microusd > 25_000
    assert s.token_counts == 0


@pytest.mark.parametrize("api", ["chat", "ollama", "ollama-v1"])
@pytest.mark.parametrize("maximum", [None, 4_000])
def test_energy_limit_reaches_ollama(api, maximum, tmp_path):
    tariff = tmp_path / "tariff.toml"
    tariff.write_text('"llama3.2" = { output_energy = "1 J" }')
    with session(None, KILOJOULE, tariff=tariff, output_tokens=5_000) as s:
        s.call(api, maximum=maximum, model="llama3.2:latest", stream=True)
    (record,) = s.records()
    assert 950 < record.output_tokens == s.invoice.lines[0].output_tokens <= 1_000
    assert record.truncated


def test_rejected_limit_keys_are_retried_once_and_remembered():
    with session(100_000) as s:
        for model in ("o3", "gpt-4o", "gpt-4o"):
            assert s.call("chat", model=model).status_code == 200
    assert [request.status for request in s.provider.requests] == [200, 400, 200, 200]


def test_injected_maximum_is_lowered_to_the_servers_context(monkeypatch):
    def small_context(request):
        if request.body["max_tokens"] > 4_000:
            raise ApiError(400, "This model's maximum context length is 4096 tokens.")
        return openai_api.chat(request)

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", small_context)
    with session(100_000) as s:
        assert s.call("openrouter").status_code == 200
        assert s.call("openrouter", maximum=5_000).status_code == 400


def test_thinking_budget_is_preserved():
    with session(100_000) as s:
        thinking = {"type": "enabled", "budget_tokens": 4_000}
        assert s.call("messages", maximum=64_000, thinking=thinking).status_code == 200
        assert s.last_body["thinking"] == thinking
        thinking["budget_tokens"] = 10_000
        assert s.call("messages", maximum=64_000, thinking=thinking).status_code == 402


def test_cache_warming_keeps_its_maximum_of_zero():
    with session() as s:
        assert s.call("messages", maximum=0, cache_control={"ttl": "1h"}).status_code == 200
    assert s.last_body["max_tokens"] == 0
    assert s.billed_microusd == s.invoice.total_microusd


@pytest.mark.parametrize(
    "api",
    ["chat", *(pytest.param(api, marks=pytest.mark.slow) for api in RATES if api != "chat")],
)
def test_refusal_names_the_smallest_limit_that_works(api):
    def attempt(limit):
        with session(limit) as s:
            status = s.call(api, "word" * 5_000, 16_000).status_code
        return status, s.steps[0].amount.cost_microusd

    _, needed = attempt(1)
    assert attempt(needed - 1) == (402, needed)
    assert attempt(needed) == (200, needed)


def test_concurrent_calls_wait_instead_of_being_truncated():
    with session(output_tokens=3_000) as s, ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: s.call("messages", maximum=20_000), range(8)))
    assert [line.output_tokens for line in s.invoice.lines] == [3_000] * 8


def test_calls_without_a_maximum_stay_concurrent_under_a_generous_limit():
    with ThreadPoolExecutor(8) as pool, session(3_000_000, hold=True) as s:
        calls = [pool.submit(s.call, "responses") for _ in range(8)]
        wait_until(lambda: len(s.invoice.lines) == 8)
        s.provider.release.set()
        assert {call.result().status_code for call in calls} == {200}


@pytest.mark.parametrize("project_tier", ["default", "priority"])
def test_an_unknown_tier_does_not_cut_an_affordable_reply(project_tier):
    with session(500_000, project_tier=project_tier, output_tokens=30_000) as s:
        s.call("chat", model="gpt-5")
    assert [line.output_tokens for line in s.invoice.lines] == [30_000]
    assert s.billed_microusd == s.invoice.total_microusd < 500_000


def test_project_default_tier_stays_within_the_limit():
    with (
        session(50_000, project_tier="priority", output_tokens=1_000) as s,
        ThreadPoolExecutor(8) as pool,
    ):
        list(pool.map(lambda _: s.call("responses", maximum=1_000), range(8)))
    assert {line.passes[0].tier for line in s.invoice.lines} == {"priority"}
    assert s.billed_microusd == s.invoice.total_microusd > 40_000


@pytest.mark.slow
@pytest.mark.parametrize("item", ["word" * 5_000, [12_345] * 5_000], ids=["text", "token-ids"])
def test_embedding_batches_are_reserved_in_full(item):
    with session(50_000) as s, ThreadPoolExecutor(3) as pool:
        responses = list(pool.map(lambda _: s.call("embeddings", [item] * 50), range(3)))
    assert sorted(response.status_code for response in responses) == [200, 402, 402]


@pytest.mark.parametrize("kind", ["previous_response_id", "conversation", "item_reference"])
def test_stored_input_is_bounded_by_remembered_usage(kind, no_token_count):
    with session(200_000, output_tokens=3_000) as s:
        more = {}
        if kind == "conversation":
            more[kind] = s.http.post("/openai/v1/conversations", json={}).json()["id"]
        while (response := s.call("responses", **more)).status_code == 200:
            if kind == "previous_response_id":
                more[kind] = response.json()["id"]
            elif kind == "item_reference":
                item = {"type": kind, "id": response.json()["output"][0]["id"]}
                more.setdefault("input", []).append(item)
    assert response.status_code == 402
    assert len(s.invoice.lines) >= 4


def test_unknown_stored_input_is_counted():
    with session(50_000) as s:
        s.provider.stored_tokens |= {"small": 3_000, "large": 90_000}
        for name, status in (("large", 402), ("small", 200)):
            assert (
                s.call("responses", [{"type": "item_reference", "id": name}]).status_code == status
            )


def test_threads_are_bounded_by_remembered_usage():
    with session(100_000) as s:
        small, large = (
            s.call("messages", text, 100, thread={"type": "create"}).json()["id"]
            for text in ("hi", "word" * 20_000)
        )
        for previous, status in ((small, 200), (large, 402), ("unknown", 402)):
            thread = {"type": "continue", "previous_message_id": previous}
            assert s.call("messages", maximum=100, thread=thread).status_code == status


def test_growing_history_is_bounded_by_the_previous_turn(no_token_count):
    messages = [{"role": "user", "content": "word" * 4_000}]
    with session(100_000, output_tokens=10) as s:
        while s.call("openrouter", messages=messages).status_code == 200:
            messages.append({"role": "user", "content": "go on"})
    assert s.invoice.total_microusd > 90_000
    assert s.token_counts == 1
