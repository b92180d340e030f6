"""A cost that the price list lacks is bounded, refused or named on the bill."""

from datetime import UTC, datetime
from decimal import Decimal
from math import ceil

import pytest

from maxwell.gateway.worker.parsing.model_request import ModelRequest
from maxwell.gateway.worker.pricing.model_rate_lookup import Tariff
from maxwell.gateway.worker.protocols.bedrock import inspect_headers
from maxwell.records.model_bill import Bill, omitted_costs
from support.gateway.session import session
from support.provider import anthropic_api, gemini_api, media_api, openai_api

CHAT_USAGE = {"prompt_tokens": 1_000, "completion_tokens": 100}
USAGE = {"input_tokens": 1_000, "output_tokens": 100}


@pytest.fixture
def reply(monkeypatch):
    def answer_with(api, path, **response):
        monkeypatch.setitem(api.ROUTES, path, lambda _: response)

    return answer_with


def test_unlisted_tier_stays_within_the_limit_and_is_labelled():
    with session(1_000_000) as s:
        while s.call("responses", model="gpt-6-astra", service_tier="ultrafast").status_code == 200:
            pass
    assert s.billed_microusd == s.invoice.total_microusd > 800_000
    assert "ultrafast tier at an upper bound of 6 × list price" in s.records()[0].cost_source


@pytest.mark.parametrize(("tier", "microusd"), [("priority", 830), ("flex", 215), ("", 415)])
def test_gemini_tiers(reply, tier, microusd):
    usage = {"promptTokenCount": 1_000, "cachedContentTokenCount": 500, "candidatesTokenCount": 100}
    reply(gemini_api, ":generateContent", usageMetadata=usage)
    with session() as s:
        s.call("gemini", serviceTier=tier)
    assert s.billed_microusd == microusd


@pytest.mark.parametrize(
    ("model", "provider", "usd"),
    [
        ("gemini-2.5-flash", "google", "0.03"),
        ("gemini-3-flash-preview", "google", "0.05"),
        ("gemini-3.1-flash-lite", "google", "0.0125"),
        ("gemini-3.5-flash", "google", "0.08"),
        ("gemini-3.5-flash-lite", "google", "0.02"),
        ("gemini-3.6-flash", "google", "0.075"),
        ("gemini-3.7-flash", "google", "0.075"),
        ("gemini-3.8-flash", "google", "0.075"),
        ("amazon.nova-pro-v1:0", "aws", "0.1"),
    ],
)
def test_flex_price_of_a_million_cached_tokens(model, provider, usd):
    prices = Tariff({}, "").terms(model, provider, "").prices
    counts = {"input_tokens": 1_000_000, "cache_read_tokens": 1_000_000, "output_tokens": 0}
    cost = prices.cost_microusd(counts, {"service_tier": "flex"}, datetime(2027, 1, 4, tzinfo=UTC))
    assert ceil(cost) == Decimal(usd) * 1_000_000


def test_flex_call_to_a_newer_gemini_pays_half_for_cached_input(reply):
    usage = {
        "promptTokenCount": 100_000,
        "cachedContentTokenCount": 98_000,
        "candidatesTokenCount": 300,
    }
    reply(gemini_api, ":generateContent", usageMetadata=usage)
    with session() as s:
        s.call("gemini", model="gemini-3.6-flash", serviceTier="flex")
    assert s.billed_microusd == 1_500 + 7_350 + 1_125


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"service_tier": "warp"}, "the tier 'warp'"),
        ({"tools": [{"type": "code_interpreter"}]}, "the tool 'code_interpreter'"),
    ],
)
def test_unbounded_cost_is_refused_under_a_limit_and_otherwise_named(reply, fields, name):
    reply(openai_api, "/responses", usage=USAGE)
    with session() as s:
        refusal = s.call("responses", **fields)
    assert refusal.status_code == 400
    assert name in refusal.json()["error"]["message"]
    with session(None) as s:
        s.call("responses", **fields)
        s.call("responses")
        (bill,) = s.run.close()
    (omitted,) = omitted_costs(bill.cost_source)
    assert name in omitted


@pytest.mark.parametrize(
    ("usage", "microusd"),
    [
        ({"cost": 0.0008}, 800),
        (
            {"cost": 0.0001, "is_byok": True, "cost_details": {"upstream_inference_cost": 0.002}},
            2_100,
        ),
        ({"cost_in_usd_ticks": 37_756_000}, 3_776),
        ({}, 1_697),
    ],
)
def test_reported_cost_or_usage_is_used_although_the_counts_overlap(reply, usage, microusd):
    details = {"cached_tokens": 4_900, "cache_write_tokens": 4_900}
    counts = {"prompt_tokens": 5_000, "completion_tokens": 20, "prompt_tokens_details": details}
    reply(openai_api, "/chat/completions", usage=counts | usage)
    with session() as s:
        s.call("openrouter", model="gemini-2.5-flash")
    (record,) = s.records()
    assert record.counted
    assert usage or record.used.cost_microusd < 3_000
    assert not usage or record.used.cost_microusd == microusd


def test_advisor_is_billed_at_its_own_price(reply):
    advice = USAGE | {"type": "advisor_message", "model": "claude-opus-4-6"}
    reply(
        anthropic_api,
        "/messages",
        usage=USAGE | {"iterations": [advice, USAGE | {"type": "message"}]},
    )
    with session(None) as s:
        s.call("messages", maximum=100)
    assert s.billed_microusd == (3_000 + 1_500) + (5_000 + 2_500)


def test_reported_tool_usage_is_billed(reply):
    details = {"text_tokens": 100, "image_tokens": 0}
    image = {"input_tokens": 100, "output_tokens": 4_160, "input_tokens_details": details}
    tools = {"image_gen": image, "web_search": {"num_requests": 2}}
    reply(openai_api, "/responses", usage=USAGE, tool_usage=tools)
    with session(None) as s:
        s.call("responses", tools=[{"type": "image_generation", "model": "gpt-image-1.5"}])
    assert s.billed_microusd == 3_500 + (100 * 5 + 4_160 * 32) + 2 * 10_000


def test_image_tool_is_billed_as_its_default_model(reply):
    details = {"text_tokens": 200, "image_tokens": 0}
    image = {"input_tokens": 200, "output_tokens": 7_000, "input_tokens_details": details}
    reply(openai_api, "/responses", usage=USAGE, tool_usage={"image_gen": image})
    with session(None) as s:
        tools = [{"type": "image_generation"}]
        s.run.openai().responses.create(model="gpt-4o", input="A heron", tools=tools)
    assert s.billed_microusd == 3_500 + 211_000


@pytest.mark.parametrize("model", ["gpt-image-2.6-sunburst", "gpt-image-2.6-flare"])
def test_image_model_that_the_list_lacks_is_allowed_under_a_limit(reply, model):
    reply(media_api, "/images/generations", usage={"input_tokens": 200, "output_tokens": 7_000})
    with session(2_000_000) as s:
        s.run.openai().images.generate(model=model, prompt="A heron")
    assert s.billed_microusd == 211_000


def test_svg_author_is_billed_and_refused_under_a_limit(reply):
    reply(media_api, "/images/generations", usage=USAGE, svg_usage=USAGE | {"model": "gpt-4o"})
    body = {"model": "gpt-image-1", "prompt": "a demon", "output_format": "svg"}
    for limit, status, microusd in ((500_000, 400, 0), (None, 200, 9_000 + 3_500)):
        with session(limit) as s:
            assert s.http.post("/openai/v1/images/generations", json=body).status_code == status
        assert s.billed_microusd == microusd


def test_mistrals_cache_hits_are_read(reply):
    reply(openai_api, "/chat/completions", usage=CHAT_USAGE | {"num_cached_tokens": 900})
    with session() as s:
        s.call("chat", model="mistral-medium-3-5")
    assert s.billed_microusd == 150 + 135 + 750


@pytest.mark.parametrize(
    ("model", "provider", "address", "usd", "search_microusd"),
    [
        ("gpt-5.4", "openai", "https://eu.api.openai.com/v1", "2.75", 10_000),
        ("gpt-4o", "openai", "https://eu.api.openai.com/v1", "2.5", 10_000),
        ("gpt-5", "azure", "https://a.openai.azure.com", "1.25", 14_000),
        ("grok-4", "xai", "https://api.x.ai/v1", "3", 5_000),
        ("eu.amazon.nova-pro-v1:0", "bedrock", "", "1.056", 10_000),
        ("mistral-medium", "mistral", "", "1.5", 10_000),
    ],
)
def test_prices_that_differ_from_the_package(model, provider, address, usd, search_microusd):
    prices, now = Tariff({}, "").terms(model, provider, address).prices, datetime.now(UTC)
    assert float(prices.cost_microusd({"input_tokens": 1}, {}, now)) == float(usd)
    assert prices.search_microusd(now, is_preview=False) == search_microusd


@pytest.mark.parametrize(
    ("is_invoke", "body", "header", "billed"),
    [
        (False, None, "flex", None),
        (False, "flex", None, "flex"),
        (False, "flex", "priority", "priority"),
        (True, "flex", None, None),
        (True, None, "flex", "flex"),
        (True, "flex", "priority", "priority"),
    ],
)
def test_bedrock_tier_in_the_wrong_place_gives_no_discount(is_invoke, body, header, billed):
    request = ModelRequest(body={}, model="m", input_tokens=1)
    request.context = {"service_tier": body} if body else {}
    headers = {"X-Amzn-Bedrock-Service-Tier": header} if header else {}
    inspect_headers(request, headers, is_invoke=is_invoke)
    assert request.context.get("service_tier") == billed


def test_job_cannot_grow_the_labels_of_its_bill_without_bound(reply):
    reply(openai_api, "/responses", usage=USAGE)
    with session(None) as s:
        for number in range(20):
            s.call("responses", service_tier=f"{number}; \x1b" * 200)
        (bill,) = Bill(s.run.close()).models()
    assert len(bill.cost_source) < 1_200
    assert bill.cost_source.isprintable()
