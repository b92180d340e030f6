"""Tests limits and billing under provider failures, disconnects and concurrency."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import httpx2
import openai
import pytest

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.worker.serving import client_stream
from maxwell.records.energy_cost_pair import NOTHING, Amount
from support.gateway.constant_calls import CHAT_MICROUSD, MINI, SONNET, user_messages
from support.gateway.harness import KILOJOULE, StartRun, wait_until
from support.scripted.constant_usage import ConstantUsage

SPEND_LIMIT_MICROUSD = 10 * CHAT_MICROUSD
"""A spend limit that covers ten calls."""


def test_concurrent_calls_stay_within_spend_limit(provider: ConstantUsage, start: StartRun) -> None:
    purse = Purse(None, SPEND_LIMIT_MICROUSD)
    with start(purse) as run:
        client = run.openai(max_retries=0)

        def call(_: int) -> int:
            try:
                client.chat.completions.create(
                    model=MINI, messages=user_messages("hold slow"), max_completion_tokens=500
                )
            except openai.APIStatusError as error:
                return error.status_code
            return 200

        with ThreadPoolExecutor(50) as pool:
            answers = pool.map(call, range(50))
            wait_until(lambda: provider.peak_concurrency > 1)
            provider.released.set()
            codes = list(answers)
        (bill,) = run.close()
    assert set(codes) == {200, 402}
    succeeded = codes.count(200)
    # The last call may be rejected, because its reservation exceeds its actual cost.
    assert 9 <= succeeded <= 10
    assert bill.calls == succeeded == len(provider.seen)
    assert bill.refused == 50 - succeeded
    assert (
        bill.cost_microusd
        == succeeded * CHAT_MICROUSD
        == purse.spent.cost_microusd
        <= SPEND_LIMIT_MICROUSD
    )
    assert purse.reserved == NOTHING


def test_parallel_calls_without_token_limit_share_the_budget(start: StartRun) -> None:
    purse = Purse(100 * KILOJOULE, 20_000)
    with start(purse) as run:
        client = run.openai(max_retries=0)

        def call(_: int) -> int:
            try:
                client.chat.completions.create(model=MINI, messages=user_messages("slow"))
            except openai.APIStatusError as error:
                return error.status_code
            return 200

        with ThreadPoolExecutor(30) as pool:
            codes = list(pool.map(call, range(30)))
        (bill,) = run.close()
    # Calls whose reservation does not fit yet wait for earlier calls to settle.
    assert codes == [200] * 30
    assert bill.cost_microusd == 30 * CHAT_MICROUSD


@pytest.mark.slow
@pytest.mark.parametrize("interface", ["chat", "responses", "messages"])
def test_stream_truncated_at_any_event_is_billed(start: StartRun, interface: str) -> None:
    purse = Purse(None, 10_000_000)
    exact = {"chat": CHAT_MICROUSD, "responses": CHAT_MICROUSD, "messages": 9_420}[interface]
    with start(purse) as run:
        outcomes: list[tuple[bool, int]] = []
        for events in range(14):
            before = purse.spent.cost_microusd
            try:
                text = f"cut {events:02}"
                if interface == "chat":
                    stream = run.openai(max_retries=0).chat.completions.create(
                        model=MINI,
                        messages=user_messages(text),
                        stream=True,
                        max_completion_tokens=9_000,
                    )
                elif interface == "responses":
                    stream = run.openai(max_retries=0).responses.create(
                        model=MINI, input=text, stream=True, max_output_tokens=9_000
                    )
                else:
                    stream = run.anthropic(max_retries=0).messages.create(
                        model=SONNET, messages=user_messages(text), stream=True, max_tokens=9_000
                    )
                list(stream)
                completed = True
            except Exception:
                completed = False
            wait_until(lambda: purse.reserved == NOTHING)
            outcomes.append((completed, purse.spent.cost_microusd - before))
        (bill,) = run.close()
    costs = [cost for _, cost in outcomes]
    estimates = costs[: costs.index(exact)]
    assert set(costs[len(estimates) :]) == {exact}, "known from the event that carries the usage on"
    assert min(estimates) > 0
    assert bill.calls == len(outcomes)
    assert bill.cost_microusd == purse.spent.cost_microusd == sum(costs)
    assert bill.reserve_charged == bill.failed == len(estimates)
    assert bill.unconfirmed_microusd == sum(estimates)


def test_response_without_usage_is_charged_an_estimate(start: StartRun) -> None:
    purse = Purse(100 * KILOJOULE, 500_000)
    with start(purse) as run:
        run.openai().chat.completions.create(
            model=MINI, messages=user_messages("silent"), max_tokens=1_000
        )
        (bill,) = run.close()
    assert bill.reserve_charged == 1
    assert 0 < bill.cost_microusd == bill.unconfirmed_microusd < 600
    assert purse.spent.cost_microusd == bill.cost_microusd


def test_provider_timeout_or_disconnect_is_charged_an_estimate(
    provider: ConstantUsage, start: StartRun
) -> None:
    purse = Purse(None, 500_000)
    with start(purse, read_timeout_s=0.05) as run:
        with pytest.raises(openai.InternalServerError, match="timed out waiting for a response"):
            run.openai(max_retries=0).chat.completions.create(
                model=MINI, messages=user_messages("hold"), max_tokens=1_000
            )
        (timed_out,) = run.close()
    with start(purse) as run:
        with pytest.raises(openai.InternalServerError, match="was interrupted"):
            run.openai(max_retries=0).chat.completions.create(
                model=MINI, messages=user_messages("break"), max_tokens=1_000
            )
        (interrupted,) = run.close()
    for bill in (timed_out, interrupted):
        assert (bill.calls, bill.failed, bill.reserve_charged) == (1, 1, 1)
    assert timed_out.cost_microusd + interrupted.cost_microusd == purse.spent.cost_microusd
    # The client waited, so the timeout came after 0.3 s, or 75 tokens at 0.6 microdollars.
    assert timed_out.unconfirmed_microusd >= 45


def test_unreachable_provider_is_not_billed(provider: ConstantUsage, start: StartRun) -> None:
    purse = Purse(None, 500_000)
    with start(purse, {"OPENAI_BASE_URL": "http://127.0.0.1:1/v1"}) as run:
        with pytest.raises(openai.InternalServerError, match=r"127\.0\.0\.1:1"):
            run.openai(max_retries=0).chat.completions.create(
                model=MINI, messages=user_messages("?")
            )
        (bill,) = run.close()
    assert (bill.calls, bill.failed, bill.cost_microusd) == (1, 1, 0)


def test_call_is_settled_after_client_disconnects(provider: ConstantUsage, start: StartRun) -> None:
    purse = Purse(None, 500_000)
    with start(purse) as run:
        client = run.openai(max_retries=0)
        stream = client.chat.completions.create(
            model=MINI, messages=user_messages("step"), stream=True
        )
        next(iter(stream))
        stream.close()
        provider.steps.release(100)
        provider.abandon_call(run.gateway, {"model": MINI, "messages": user_messages("hold")})
        provider.released.set()
        wait_until(lambda: purse.reserved == NOTHING)
        (bill,) = run.close()
    # The gateway drains both responses, so it bills their actual cost.
    assert (bill.calls, bill.cost_microusd) == (2, 2 * CHAT_MICROUSD)


def test_call_is_settled_when_client_stalls(
    start: StartRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_stream, "CLIENT_WRITE_TIMEOUT_S", 0.2)
    purse = Purse(None, 500_000)
    with start(purse) as run:
        client = run.openai(max_retries=0)
        stream = client.chat.completions.create(
            model=MINI, messages=user_messages("flood"), stream=True
        )
        wait_until(lambda: purse.spent.cost_microusd == CHAT_MICROUSD)
        assert purse.reserved == NOTHING
        with pytest.raises((openai.APIError, httpx2.HTTPError)):
            # The truncated response must raise an error instead of looking complete.
            list(stream)


def test_stream_events_are_not_buffered(provider: ConstantUsage, start: StartRun) -> None:
    with start(Purse(None, 500_000)) as run:
        stream = iter(
            run.openai().chat.completions.create(
                model=MINI, messages=user_messages("step"), stream=True
            )
        )
        # The provider sends each event only after the client has received the previous one.
        for _ in range(8):
            next(stream)
            provider.steps.release()
        provider.steps.release(100)
        list(stream)


def test_calls_in_flight_at_shutdown_are_charged(provider: ConstantUsage, start: StartRun) -> None:
    purse = Purse(None, 500_000)
    with start(purse) as run, ThreadPoolExecutor(1) as pool:
        call = pool.submit(
            run.openai(max_retries=0).chat.completions.create,
            model=MINI,
            messages=user_messages("hold"),
            max_tokens=1_000,
        )
        wait_until(lambda: len(provider.seen) == 1)
        (bill,) = run.close()
        with pytest.raises(openai.OpenAIError):
            call.result()
    assert (bill.calls, bill.reserve_charged) == (1, 1)
    assert bill.cost_microusd == purse.spent.cost_microusd > 600
    assert purse.reserved == NOTHING


def test_cpu_time_and_calls_share_one_energy_limit(start: StartRun) -> None:
    purse = Purse(1_000_000_000)
    with start(purse) as run:
        run.openai().chat.completions.create(model=MINI, messages=user_messages("?"))
        (bill,) = run.close()
    assert purse.charge(Amount(energy_uj=1_000_000_000)) == Amount(energy_uj=bill.energy_uj)
    assert purse.energy.spent == 1_000_000_000
