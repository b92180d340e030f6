"""The bill equals the provider's invoice, or a cost computed here from list prices."""

from __future__ import annotations

import random
from datetime import UTC, datetime

import pytest
from genai_prices import Usage
from genai_prices.data_snapshot import get_snapshot

from maxwell.gateway.worker.pricing import published_rates
from maxwell.gateway.worker.pricing.prices import Prices
from support.gateway.session import session
from support.provider import anthropic_api, gemini_api, ollama_api, openai_api
from support.provider.request import Stream, data_event

STREAMS = pytest.mark.parametrize("stream", [False, True])
TARIFF = """
plain = { input = "4 USD", output = "20 USD" }
"plain@fast" = { input = "8 USD", output = "40 USD" }
custom = { input = "4 USD", output = "20 USD", cache_write = "6 USD", cache_write_long = "9 USD" }
"""
TOKENS = {"input_tokens": 1_000, "output_tokens": 100}
CHAT_TOKENS = {"prompt_tokens": 1_000, "completion_tokens": 100}
WRITES = {
    "cache_creation_input_tokens": 300,
    "cache_creation": {"ephemeral_5m_input_tokens": 100, "ephemeral_1h_input_tokens": 200},
}
LONG_WRITES = {
    "input_tokens_details": {
        "cache_write_tokens": 300,
        "cache_write_tokens_details": {"ttl_30m_tokens": 100, "ttl_12h_tokens": 200},
    }
}


@pytest.mark.slow
def test_every_published_model_costs_what_the_library_says():
    rng, at = random.Random(0), datetime(2026, 12, 1, tzinfo=UTC)
    for model in (model for seller in get_snapshot().providers for model in seller.models * 2):
        counts = {"input_tokens": rng.choice([900, 200_000, 200_001, 900_000]), "web_searches": 0}
        rare = ["cache_write_5m", "cache_write_1h", "output_reasoning", "input_audio"]
        for kind in ("cache_read", "cache_write", "output", rng.choice(rare)):
            counts[f"{kind}_tokens"] = rng.choice([0, 7, 501])
        try:
            usd = model.get_prices(at, {}).calc_price(Usage(**counts))["total_price"]
        except ValueError:
            with pytest.raises(ValueError, match="usage"):
                Prices(model, "").cost_microusd(counts, {}, at)
        else:
            assert Prices(model, "").cost_microusd(counts, {}, at) == usd * 10**6, model.id


@pytest.mark.parametrize(
    "api", [("openai", "chat"), ("openai", "responses"), ("anthropic", "default")]
)
def test_usage_is_read_as_the_library_reads_it(api, monkeypatch):
    rng, values = random.Random(0), [None, -1, 1.5, True, "1", [], {}, 10**30, *range(60)]

    def varied(value):
        if isinstance(value, dict) and rng.randrange(20):
            return {key: varied(one) for key, one in value.items() if rng.randrange(9)}
        return rng.choice(values)

    usage = TOKENS | CHAT_TOKENS | WRITES | LONG_WRITES | {"cache_read_input_tokens": 1}
    usage["prompt_tokens_details"] = {"cached_tokens": 1, "audio_tokens": 1}
    responses = [{"usage": varied(usage)} for _ in range(300)]
    found = [published_rates.read_usage(*api, one) for one in responses]
    monkeypatch.setattr(published_rates, "_usage_paths", lambda *_: [])
    assert found == [published_rates.read_usage(*api, one) for one in responses]
    assert any(found)


@STREAMS
def test_compaction_is_billed(stream):
    edit = {"type": "compact_20260112", "trigger": {"type": "input_tokens", "value": 50_000}}
    with session() as s:
        s.call(
            "messages", "word" * 50_000, 999, stream=stream, context_management={"edits": [edit]}
        )
    assert len(s.invoice.lines[0].passes) == 2
    assert s.billed_microusd == s.invoice.total_microusd


@STREAMS
@pytest.mark.parametrize("decline_after", [0, 900])
def test_fallback_is_reserved_and_billed_under_its_model(stream, decline_after):
    fallbacks = [{"model": "claude-opus-4-6", "max_tokens": 100_000}]
    with session(100_000, output_tokens=50_000, decline_after=decline_after) as s:
        s.call("messages", maximum=1_000, stream=stream, fallbacks=fallbacks)
    (record,) = s.records()
    assert (record.model, record.truncated) == ("claude-opus-4-6", True)
    assert s.billed_microusd == s.invoice.total_microusd


def test_default_fallback_is_reserved_at_the_highest_price(monkeypatch):
    def fall_back(request):
        request.body["fallbacks"] = [{"model": "claude-opus-4-6"}]
        return anthropic_api.create_message(request)

    monkeypatch.setitem(anthropic_api.ROUTES, "/messages", fall_back)
    with session(output_tokens=60_000, decline_after=60_000) as s:
        assert s.call("messages", maximum=60_000, fallbacks="default").status_code == 200
    assert s.billed_microusd == s.invoice.total_microusd


def test_error_event_is_billed_by_reported_usage():
    with session(stream_error=True) as s:
        assert "api_error" in s.call("messages", maximum=32_000, stream=True).text
    (record,) = s.records()
    assert (record.failed, record.counted) == (True, True)
    assert s.billed_microusd == s.invoice.total_microusd


def test_output_before_an_error_event_is_charged_as_unknown_usage(monkeypatch):
    events = [
        {"type": "message_start", "message": {"usage": {"input_tokens": 10, "output_tokens": 1}}},
        {"type": "content_block_delta", "delta": {"type": "text_delta", "text": "a" * 3_000}},
        {"type": "error", "error": {"type": "overloaded_error"}},
    ]
    stream = Stream([data_event(event) for event in events])
    monkeypatch.setitem(anthropic_api.ROUTES, "/messages", lambda _: stream)
    with session() as s:
        s.call("messages", maximum=32_000, stream=True)
    (record,) = s.records()
    assert (record.failed, record.counted) == (True, False)
    assert 3_000 * 15 <= s.billed_microusd < 4_000 * 15


def test_error_event_without_usage_does_not_cost_the_reservation(monkeypatch):
    error = Stream([data_event({"type": "response.failed", "response": {"usage": None}})])
    monkeypatch.setitem(openai_api.ROUTES, "/responses", lambda _: error)
    with session() as s:
        s.call("responses", stream=True)
    (record,) = s.records()
    assert (record.failed, record.counted) == (True, False)
    assert 0 < s.billed_microusd < 10_000


@pytest.mark.parametrize(
    ("api", "model", "usage", "microusd"),
    [
        ("messages", "claude-opus-4-6", TOKENS | {"inference_geo": "us"}, 8_250),
        ("messages", "plain", TOKENS | WRITES, 6_000 + 100 * 5 + 200 * 8),
        ("messages", "custom", TOKENS | WRITES, 6_000 + 100 * 6 + 200 * 9),
        ("messages", "plain", TOKENS | {"speed": "fast"}, 12_000),
        ("responses", "gpt-6-sol", TOKENS | LONG_WRITES, 700 * 2 + 250 + 200 * 4 + 1_000),
        ("responses", "custom", TOKENS | LONG_WRITES, 700 * 4 + 100 * 6 + 200 * 9 + 2_000),
        ("openrouter", "openai/gpt-4o", CHAT_TOKENS | {"cost": 0.001 + 0.008}, 9_000),
        ("chat", "gemini-2.5-flash", CHAT_TOKENS | {"total_tokens": 1_400}, 300 + 1_000),
    ],
)
def test_reported_usage_is_priced(api, model, usage, microusd, monkeypatch, tmp_path):
    monkeypatch.setitem(anthropic_api.ROUTES, "/messages", lambda _: {"usage": usage})
    for path in ("/responses", "/chat/completions"):
        monkeypatch.setitem(openai_api.ROUTES, path, lambda _: {"usage": usage})
    tariff = tmp_path / "tariff.toml"
    tariff.write_text(TARIFF)
    with session(tariff=tariff) as s:
        s.call(api, model=model)
    assert s.billed_microusd == microusd


def test_native_embeddings_and_compaction_are_billed(monkeypatch):
    metadata = {"usageMetadata": {"promptTokenCount": 20}}
    monkeypatch.setitem(gemini_api.ROUTES, ":batchEmbedContents", lambda _: metadata)
    monkeypatch.setitem(ollama_api.ROUTES, "/embed", lambda _: {"prompt_eval_count": 7})
    monkeypatch.setitem(openai_api.ROUTES, "/responses/compact", openai_api.create_response)
    with session() as s:
        s.http.post("/gemini/v1beta/models/gemini-embedding-001:batchEmbedContents", json={})
        s.http.post("/ollama/api/embed", json={"model": "nomic-embed-text", "input": "hi"})
        s.http.post("/openai/v1/responses/compact", json={"model": "gpt-4o", "input": "hi"})
    billed = [(record.input_tokens, record.used.cost_microusd) for record in s.records()]
    assert billed == [(20, 3), (7, 0), (1, s.invoice.total_microusd)]
    assert "max_output_tokens" not in s.last_body
