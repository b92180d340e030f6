"""Limits hold for calls that cost more than their requests suggest."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from decimal import Decimal

import pytest

from maxwell.gateway.worker.pricing.published_rates import find_prices
from support.gateway.harness import wait_until
from support.gateway.session import session
from support.provider import Limiter, anthropic_api
from support.virtual_crowd import Agent, Crowd


@pytest.mark.parametrize(
    ("provider", "region", "model", "usd"),
    [
        ("aws", "us-gov-west-1", "us-gov.anthropic.claude-sonnet-5", "2.4 12"),
        ("aws", "us-gov-west-1", "us-gov.anthropic.claude-opus-5", "6 30"),
        ("aws", "us-gov-west-1", "amazon.nova-pro-v1:0", "0.96 3.84"),
        ("aws", "", "us-gov.openai.gpt-oss-120b-1:0", "0.18 0.72"),
        ("aws", "us-east-1", "amazon.nova-2-lite-v1:0", "0.33 2.75"),
        ("aws", "eu-south-1", "global.amazon.nova-2-lite-v1:0", "0.492 4.1"),
        ("deepseek", "", "deepseek-v3.2", "0.28 0.4"),
        ("together", "", "Qwen/Qwen4-Max", "1.5 4.5"),
        ("mistral", "", "mistral-small", "0.15 0.6"),
        ("x-ai", "", "grok-4.20-reasoning", "1.25 2.5"),
    ],
)
def test_prices_that_the_package_lacks(provider, region, model, usd):
    address = region and f"https://bedrock-runtime.{region}.amazonaws.com"
    kinds, at = (("input_mtok",), ("output_mtok",)), datetime(2026, 12, 30, tzinfo=UTC)
    rates = find_prices(model, address, provider).rates_microusd(kinds, 1, {}, at)
    assert rates == tuple(map(Decimal, usd.split()))


def test_reservation_covers_images_at_their_full_size():
    photos = [{"type": "input_image", "image_url": "https://example.test/a.jpg"}] * 20
    content = [{"role": "user", "content": photos}]
    with session(100_000_000) as s:
        s.call("responses", content, 300, model="gpt-5.6-sol", service_tier="default")
    usage = {"input_tokens": 20 * 36_000, "output_tokens": 300}
    cost = find_prices("gpt-5.6-sol", "", "openai").cost_microusd(usage, {}, datetime.now(UTC))
    assert s.steps[0].amount.cost_microusd >= cost


def test_limit_covers_a_full_reply_in_each_round_of_a_search(monkeypatch):
    def two_rounds(request):
        tokens = request.body["max_tokens"]
        return {"usage": {"input_tokens": 30_000 + tokens, "output_tokens": 2 * tokens}}

    monkeypatch.setitem(anthropic_api.ROUTES, "/messages", two_rounds)
    tool = {"type": "web_search_20250305", "name": "web_search", "max_uses": 1}
    with session(800_000) as s:
        s.call("messages", maximum=32_000, tools=[tool])
    assert 600_000 < s.billed_microusd <= 800_000


@pytest.mark.parametrize("output_max", [8_000, None])
@pytest.mark.parametrize("short_calls", [0, 30])
def test_power_cap_holds_for_long_replies(output_max, short_calls):
    crowd = Crowd(Limiter("openai"), output_max=10, tokens_per_s=100)
    crowd.node(power_mw=1_000_000)
    crowd.start([Agent([(10, 10)]) for _ in range(short_calls)])
    crowd.run()
    crowd.output_max = output_max
    crowd.start([Agent([(10, 8_000)]) for _ in range(20)])
    crowd.run()
    assert 700e6 < crowd.energy_uj / crowd.now_s < 1_050e6


def test_power_cap_counts_every_completion():
    with session(wait_max_s=60, power_mw=10**12, hold=True) as s, ThreadPoolExecutor() as pool:
        pool.submit(s.call, "chat", maximum=4_000, n=8, service_tier="default")
        wait_until(lambda: s.provider.requests)
        charged_ns = s.run.rates.power.free_at_ns
        s.provider.release.set()
        wait_until(lambda: s.run.rates.power.free_at_ns != charged_ns)
    refund_uj = (charged_ns - s.run.rates.power.free_at_ns) * 10**6
    unused = s.steps[0].amount - s.records()[0].used
    assert refund_uj == pytest.approx(unused.energy_uj, rel=0.02)


@pytest.mark.parametrize("maximum", [300, None])
def test_uncapped_calls_run_together_as_far_as_their_allowances_fit(maximum):
    fitting = 4 if maximum else 2  # 128,000 tokens cost 0.32 USD.
    with session(1_400_000, wait_max_s=600, hold=True) as s, ThreadPoolExecutor(6) as pool:
        replies = pool.map(lambda _: s.call("chat", maximum=maximum, model="grok-4.3"), range(6))
        calls = s.run.gateway.calls
        wait_until(lambda: len(s.provider.requests) >= fitting)
        wait_until(lambda: len(s.provider.requests) + len(calls.waiting) == 6)
        in_flight = len(calls.in_flight)
        s.provider.release.set()
        assert [reply.status_code for reply in replies] == [200] * 6
    assert in_flight == fitting
