"""Under a soft limit, requests go out unchanged, and only a spent limit refuses them."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from maxwell.gateway.engine.call_state import Call
from maxwell.gateway.engine.funds.budget import Purse, Reservation
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.gateway.shared.billing_ipc import Forecast, Reserve
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import CallRecord, total
from maxwell.units import NS_PER_S
from support.gateway.constant_calls import CHAT_MICROUSD, MINI, user_messages
from support.gateway.harness import KILOJOULE, wait_until

FILE = {"type": "file", "file": {"file_id": "file-1"}}


def chat(run, content="?", headers=None, **more):
    body = {"model": MINI, "messages": user_messages(content)} | more
    url = run.variables["OPENAI_BASE_URL"] + "/chat/completions"
    return run.http().post(url, json=body, headers=headers).status_code


@pytest.mark.parametrize("kind", ["job", "sub-budget", "conversation"])
def test_limit_refuses_calls_once_it_is_spent(start, provider, kind):
    limit, text = CHAT_MICROUSD + 1, "word " * 5_000
    purse = Purse(None, limit if kind == "job" else 1_000_000)
    options = {"conversation_spend_max_microusd": limit} if kind == "conversation" else {}
    headers = {"X-Maxwell-Conversation": "one"}
    with start(purse, is_soft=True, **options) as run:
        if kind == "sub-budget":
            part = run.http().post("/parts", json={"spend_max": f"{limit / 1e6:.6f} USD"}).json()
            headers["Authorization"] = f"Bearer {part['OPENAI_API_KEY']}"
        statuses = [chat(run, text, headers) for _ in range(3)]
        assert statuses == [200, 200, 400 if kind == "conversation" else 402]
        assert chat(run, text) == (402 if kind == "job" else 200)
        bill = total(run.close())
    body = {"model": MINI, "messages": user_messages(text)}
    assert [request.json for request in provider.seen] == [body] * bill.calls
    assert bill.overrun_microusd == CHAT_MICROUSD - 1
    assert (purse.spent.cost_microusd, purse.reserved) == (bill.cost_microusd, NOTHING)


def test_call_waits_while_expected_costs_fill_the_limit(start, provider):
    purse = Purse(None, 2 * CHAT_MICROUSD + CHAT_MICROUSD // 2)
    with start(purse, is_soft=True) as run, ThreadPoolExecutor(3) as pool:
        assert chat(run) == 200
        statuses = pool.map(lambda _: chat(run, "hold"), range(3))
        wait_until(lambda: len(provider.seen) == 3 and run.gateway.calls.waiting)
        provider.released.set()
        assert sorted(statuses) == [200, 200, 402]


def test_file_of_unknown_size_does_not_reserve_the_context(start):
    steps = []
    with start(Purse(None, 1_000_000), is_soft=True, on_step=steps.append) as run:
        assert chat(run, [FILE, {"type": "text", "text": "?"}], model="gpt-5") == 200
    assert 2_000 < steps[0].amount.cost_microusd < 20_000


@pytest.mark.parametrize("fault", ["silent", "break"])
def test_call_without_usage_costs_an_estimate_beyond_the_limit(start, provider, fault):
    with start(Purse(None, 1), is_soft=True) as run:
        chat(run, fault + " word" * 20_000, max_tokens=100)
        bill = total(run.close())
    # 25,000 tokens cost 3,750 micro-dollars, and a token for each byte 15,000.
    assert 3_750 < bill.unconfirmed_microusd < 7_500
    assert len(provider.seen) == 1


@pytest.mark.parametrize(("duration_s", "cost"), [(0, 300), (10, 2_600), (1_000, 8_100)])
def test_lost_call_costs_more_the_longer_it_ran(duration_s, cost):
    record, forecast = CallRecord(provider="openai", model=MINI), Forecast(100, 1_000_000, 8_000)
    call = Call(Reserve(1, 0, NOTHING, NOTHING, record, forecast=forecast))
    call.funds, call.granted_ns = Reservation(Amount(5, 300)), 0
    assert call.unconfirmed_cost(duration_s * NS_PER_S) == Amount(5, cost)


def test_energy_stays_hard(start, provider):
    with start(Purse(KILOJOULE, 1), is_soft=True) as run:
        assert chat(run) == 200
    assert 256 < provider.seen[0].json["max_completion_tokens"] < 16_384
    with start(Purse(1, 1_000_000), is_soft=True) as run:
        assert chat(run) == 402


def test_later_hard_limit_bounds_requests_again(start, provider):
    class Owner(PurseOwner):
        has_daily_limit = False

        def requires_bounds(self):
            return self.has_daily_limit

    owner = Owner()
    with start(Purse(None, 5_000), is_soft=True, owner=owner) as run:
        assert chat(run, service_tier="scale") == 200
        owner.has_daily_limit = True
        assert chat(run, service_tier="scale") == 400
        assert chat(run) == 200
        bill = total(run.close())
    assert ["max_completion_tokens" in request.json for request in provider.seen] == [False, True]
    assert "surcharge for the tier 'scale'" in bill.cost_source
