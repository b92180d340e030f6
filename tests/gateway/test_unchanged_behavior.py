"""A limit neither serializes concurrent calls nor keeps a cancelled stream running."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from random import Random

import pytest

from maxwell.errors import ConfigError
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.gateway.engine.stream_cancellation import cancelling_providers
from maxwell.gateway.shared.billing_ipc import Provider
from maxwell.gateway.shared.providers import PROVIDERS
from maxwell.records.energy_cost_pair import NOTHING
from maxwell.records.model_bill import total
from support.gateway.harness import GatewayHarness, ThreadGateway, wait_until
from support.scripted.reasoning import CACHED_TOKENS, Reasoning

CHAT = "/openai/v1/chat/completions"


@contextmanager
def limited(microusd, owner=None, **options):
    purse = Purse(None, microusd)
    with (
        Reasoning(**options) as provider,
        closing(GatewayHarness(ThreadGateway(purse, owner=owner), provider.environ)) as run,
    ):
        run.purse, run.client = purse, run.http()
        yield provider, run
    assert purse.reserved == purse.overrun == NOTHING
    assert sum(provider.invoice) <= purse.spent.cost_microusd <= microusd


def body(text, model="gpt-5", **more):
    return {"model": model, "messages": [{"role": "user", "content": text}], **more}


def call(run, tokens=100, **more):
    return run.client.post(CHAT, json=body(str(tokens), **more)).status_code


def cancel(run, path=CHAT, text="9000 stall", **more):
    # An unknown client gets comments while a stream is withheld.
    options = {"json": body(text, stream=True, **more), "headers": {"User-Agent": "test"}}
    with run.client.stream("POST", path, **options) as response:
        next(response.iter_bytes())


def test_a_pool_stays_concurrent_after_its_first_round():
    with ThreadPoolExecutor(20) as pool, limited(8_000_000) as (provider, run):
        provider.release(holds_more=True)
        calls = pool.map(lambda _: call(run), range(20))
        wait_until(lambda: len(run.gateway.calls.waiting) + provider.waiting == 20)
        provider.release(holds_more=False)
        assert set(calls) == {200}
        provider.release(holds_more=True)
        calls = pool.map(lambda _: call(run), range(20))
        wait_until(lambda: provider.waiting == 20)
        provider.release(holds_more=False)
        assert set(calls) == {200}
        (bill,) = run.close()
    assert bill.truncated == 0


def test_a_call_that_waits_for_funds_is_reported():
    with ThreadPoolExecutor(2) as pool, limited(500_000) as (provider, run):
        provider.release(holds_more=True)
        first = pool.submit(call, run)
        wait_until(lambda: provider.waiting == 1)
        second = pool.submit(call, run)
        wait_until(lambda: run.gateway.calls.needs_retry)
        provider.release(holds_more=False)
        assert (first.result(), second.result()) == (200, 200)
        (bill,) = run.close()
    assert (bill.delayed, bill.delay_ns > 0) == (1, True)


def test_a_lone_call_gets_all_funds_after_concurrent_ones():
    with ThreadPoolExecutor(8) as pool, limited(500_000) as (provider, run):
        assert set(pool.map(lambda _: call(run), range(16))) == {200}
        wait_until(lambda: run.purse.reserved == NOTHING)
        left = run.purse.cost.free
        assert call(run) == 200
    assert provider.maxima[-1] * 10 > left - 2_000


def test_cancelled_stream_stops_and_is_estimated():
    with limited(5_000_000) as (provider, run):
        cancel(run)
        wait_until(lambda: provider.invoice and run.purse.reserved == NOTHING)
        assert call(run) == 200
        (bill,) = run.close()
    assert (bill.estimated, bill.reserve_charged, bill.failed) == (1, 0, 0)
    assert 0 < bill.estimated_microusd < 1_280_000


def test_cancelled_stream_keeps_its_reported_cache_discount():
    with limited(5_000_000) as (provider, run):
        text = "9000 stall " + "word " * CACHED_TOKENS
        cancel(run, "/anthropic/v1/messages", text, model="claude-sonnet-4-6", max_tokens=1_000)
        wait_until(lambda: provider.invoice and run.purse.reserved == NOTHING)
        (bill,) = run.close()
    assert (bill.estimated, bill.cached_tokens) == (1, CACHED_TOKENS)
    assert bill.cost_microusd < 35_000


def test_provider_that_keeps_billing_is_read_to_the_end():
    with limited(500_000, keeps_billing=True) as (provider, run):
        cancel(run)
        wait_until(lambda: provider.invoice and run.purse.reserved == NOTHING)
        (bill,) = run.close()
    assert (bill.estimated, bill.output_tokens) == (0, 9_000)


class PausingOwner(PurseOwner):
    def __init__(self, seed):
        self.random = Random(seed)

    def hold_if_needed(self, request):
        return self.random.random() < 0.3


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))]
)
def test_invoice_stays_within_the_limit(seed):
    """Mixes pauses, cancellations, hidden reasoning and a provider that keeps billing."""
    random = Random(seed)
    plan = [
        (random.random() < 0.3, int(10 ** random.uniform(1, 4.3)), random.choice([None, None, 800]))
        for _ in range(40)
    ]

    def step(is_cancelled, tokens, maximum):
        if is_cancelled:
            cancel(run, text=f"{tokens} stall", max_completion_tokens=maximum)
        else:
            assert call(run, tokens, max_completion_tokens=maximum) in {200, 402}

    limit = random.choice([60_000, 300_000, 1_000_000])
    with (
        ThreadPoolExecutor(8) as pool,
        limited(limit, PausingOwner(seed), keeps_billing=seed % 2) as (provider, run),
    ):
        list(pool.map(step, *zip(*plan, strict=True)))
        wait_until(lambda: len(provider.invoice) == len(provider.maxima))
        assert total(run.close()).calls == len(provider.invoice) > 0


def test_setting_applies_only_to_custom_urls():
    defaults = {name: Provider(spec.address, {}, True) for name, spec in PROVIDERS.items()}
    named = {"MAXWELL_GATEWAY_CANCEL": "groq, ollama"}
    assert cancelling_providers(named, defaults) == {
        "openai", "anthropic", "deepseek", "together", "xai",
    }  # fmt: skip
    custom = dict.fromkeys(("openai", "ollama"), Provider("http://localhost:1/v1", {}, True))
    assert cancelling_providers(named, custom) == {"ollama"}
    with pytest.raises(ConfigError, match="unknown provider: 'opneai'"):
        cancelling_providers({"MAXWELL_GATEWAY_CANCEL": "opneai"}, custom)
