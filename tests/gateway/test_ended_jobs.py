"""The calls of a job that has ended, and streams that stall."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.engine.funds.budget_hooks import PurseOwner
from maxwell.gateway.worker.calls import stalled_streams
from support.gateway.constant_calls import CHAT_MICROUSD, user_messages
from support.gateway.engine import BODY, CHAT, costs, running
from support.gateway.harness import ThreadProcess, wait_until


def test_sent_call_is_read_to_its_end_and_a_waiting_one_is_dropped(provider):
    with running(ThreadProcess(), provider) as engine:
        job = engine.job(owner=(owner := PurseOwner()))
        client = engine.hold(job)
        owner.hold_if_needed = lambda _: True
        engine.connect().request("POST", CHAT, json.dumps(BODY), {"x-api-key": job.key})
        engine.until(lambda: job.calls.waiting)
        job.stop()
        with pytest.raises(ConnectionError):
            engine.run(client.getresponse)
        provider.released.set()
        engine.until(lambda: not job.is_stopping)
        assert (costs(job), len(provider.seen)) == ([(1, CHAT_MICROUSD)], 1)


def test_provider_that_never_answers_leaves_the_call_unconfirmed(provider):
    with running(ThreadProcess(), provider) as engine:
        job = engine.job(read_timeout_s=0.5)
        engine.hold(job)
        job.stop()
        engine.until(lambda: not job.is_stopping)
        (bill,) = job.bill()
        assert bill.unconfirmed_microusd == bill.cost_microusd > 0


def test_stream_is_closed_where_that_stops_the_billing(provider):
    with running(ThreadProcess(), provider) as engine:
        job, client = engine.job({"MAXWELL_GATEWAY_CANCEL": "openai"}), engine.connect()
        body = BODY | {"messages": user_messages("step"), "stream": True}
        client.request("POST", CHAT, json.dumps(body), {"x-api-key": job.key})
        engine.until(lambda: provider.seen)
        job.stop()
        engine.until(lambda: not job.is_stopping)
        assert [bill.estimated for bill in job.bill()] == [1]


def test_stalled_stream_is_reported_until_it_continues(start, provider, monkeypatch):
    monkeypatch.setattr(stalled_streams, "STALLED_S", 0.1)
    owner, reports = PurseOwner(), []
    owner.on_silence = lambda *report: reports.append(report)
    with start(Purse(None), owner=owner) as run:
        body = BODY | {"messages": user_messages("step"), "stream": True}
        with ThreadPoolExecutor(1) as pool:
            pool.submit(lambda: list(run.openai().chat.completions.create(**body)))
            wait_until(lambda: reports)
            provider.steps.release(100)
        wait_until(lambda: reports[-1] == ("", 0))
    assert reports[0][0] == BODY["model"]
