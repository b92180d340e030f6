"""A running gateway takes a new price list, and bills each call at the prices that it reserved."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from maxwell.gateway.shared.price_list import updates
from maxwell.gateway.shared.price_list.storage import list_path
from maxwell.gateway.worker.pricing import list_watcher
from maxwell.records.model_bill import cost_labels
from maxwell.records.price_labels import DAMAGED_LIST_LABEL
from support.gateway.session import session
from support.price_lists import PublishedList
from support.program import await_true
from support.provider import directive, openai_api

pytestmark = pytest.mark.slow

USAGE = {"prompt_tokens": 1_000, "completion_tokens": 100}


@pytest.fixture(autouse=True)
def data_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(tmp_path))
    monkeypatch.setattr(list_watcher.WATCHER, "_next_check_s", 0.0)
    yield
    list_watcher.WATCHER._next_check_s = 0.0


@pytest.fixture
def answer_as(monkeypatch):
    def answer(model):
        reply = {"model": model, "usage": USAGE}
        monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", lambda _: reply)

    return answer


def install(published):
    updates.store_list(updates.check_published(published.encode(), is_fresh=False))


def costs(opened):
    return [record.used.cost_microusd for record in opened.records()]


def test_refused_model_is_served_after_the_update_that_the_refusal_names(answer_as):
    answer_as("newcomer")
    published = PublishedList().price("openai", "newcomer", 2, 8)
    for provider in published.providers:  # Usage is read by the package's rules.
        provider.pop("extractors", None)
    with session() as s:
        refusal = s.call("chat", model="newcomer", maximum=100)
        assert refusal.status_code == 400
        assert "run `maxwell prices update`" in refusal.json()["error"]["message"]
        install(published)
        assert s.call("chat", model="newcomer", maximum=100).status_code == 200
        updates.remove_list()
        assert s.call("chat", model="newcomer", maximum=100).status_code == 400
    assert costs(s) == [2_800]
    assert s.records()[0].cost_source.startswith("genai-prices list ")


@pytest.mark.parametrize("stream", [False, True])
def test_call_in_flight_keeps_its_prices(stream):
    with session() as s, ThreadPoolExecutor(1) as pool:
        held = pool.submit(s.call, "chat", directive(hold=True), 100, stream=stream)
        await_true("the provider has the call", lambda: s.provider.requests)
        install(PublishedList().price("openai", "gpt-4o", 25, 100))
        s.call("chat", maximum=100)
        s.provider.release.set()
        assert held.result().status_code == 200
    new, old = s.records()
    assert new.used.cost_microusd == 25 * new.input_tokens + 100 * new.output_tokens
    assert old.used.cost_microusd == s.invoice.lines[0].cost_microusd
    assert old.cost_source != new.cost_source


def test_retried_call_keeps_its_prices():
    checked = PublishedList().price("openai", "gpt-4o", 25, 100)
    with session(wait_max_s=600) as s, ThreadPoolExecutor(1) as pool:
        s.provider.traffic.fail("overload")
        retried = pool.submit(s.call, "chat", maximum=100)
        await_true("the call was declined", lambda: s.provider.traffic.log)
        install(checked)
        s.call("chat", model="unlisted")  # The job takes the new list.
        s.provider.traffic.fail(None)
        assert retried.result().status_code == 200
    assert len(s.provider.traffic.log) > 1
    assert s.billed_microusd == s.invoice.total_microusd


def test_model_that_answers_in_place_of_another_is_priced_from_the_same_list(monkeypatch):
    def update_and_answer(_):
        if len(s.provider.requests) == 1:
            install(PublishedList().price("openai", "gpt-4o", 25, 100))
            s.call("chat", model="unlisted")  # The job takes the new list.
        return {"model": "gpt-4o", "usage": USAGE}

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", update_and_answer)
    with session() as s:
        for _ in range(2):
            s.call("chat", model="gpt-4.1-mini", maximum=100)
    assert costs(s) == [2_500 + 1_000, 25_000 + 10_000]
    reserved = [step.amount.cost_microusd for step in s.steps if step.step == "reserved"]
    assert reserved[0] < 100 * 100 < reserved[1]


def test_list_that_is_damaged_later_stays_in_use_and_the_bill_says_so(answer_as):
    answer_as("newcomer")
    with session() as s:
        install(PublishedList().price("openai", "newcomer", 2, 8))
        s.call("chat", model="newcomer", maximum=100)
        list_path().write_bytes(list_path().read_bytes()[:-100])
        list_watcher.WATCHER._next_check_s = 0.0
        s.call("chat", model="newcomer", maximum=100)
    assert costs(s) == [2_800, 2_800]
    assert DAMAGED_LIST_LABEL in cost_labels(s.records()[1].cost_source)


def test_calls_between_checks_do_not_touch_the_file(monkeypatch):
    checks = []
    with session() as s:
        monkeypatch.setattr(list_watcher, "CHECK_INTERVAL_S", 3_600)
        s.call("chat", maximum=1)
        monkeypatch.setattr(list_watcher, "_read_inputs", lambda: checks.append(1))
        for _ in range(10):
            s.call("chat", maximum=1)
    assert (len(s.records()), checks) == (11, [])
