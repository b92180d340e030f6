"""Tells a job's conversations apart, and limits each one."""

from __future__ import annotations

import json
import os
import pickle
import random
import resource
import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from types import SimpleNamespace

import pytest

from maxwell.gateway.shared import conversation_state
from maxwell.gateway.worker.loops.replies import Reply
from maxwell.gateway.worker.loops.steps import latest_step
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import CallRecord
from support.gateway import session as sessions
from support.gateway.conversations import (
    FORMATS,
    OPENING,
    Job,
    alternating,
    anthropic,
    chat,
    converse,
    gemini,
    is_runaway,
    ollama,
    responses,
    text_only,
)
from support.gateway.harness import SoleGateway
from support.gateway.session import session
from support.program import await_true
from support.provider import anthropic_api, gemini_api, ollama_api, openai_api

HEADER = "X-Maxwell-Conversation"
LIMIT_MICROUSD = 30_000
WHOLE = {
    chat: lambda said: {"choices": [{"message": said[0]}]},
    text_only: lambda said: {"choices": [{"message": said[0]}]},
    responses: lambda said: {"output": said},
    anthropic: lambda said: said[0] | {"type": "message"},
    gemini: lambda said: {"candidates": [{"content": said[0]}]},
    ollama: lambda said: {"message": said[0]},
    converse: lambda said: {"output": {"message": said[0]}},
}


@pytest.mark.parametrize(
    ("form", "differs", "count"),
    [(chat, "id", 1_000), (converse, "id", 20), *((form, "arguments", 20) for form in WHOLE)],
)
def test_rollouts_of_one_prompt_are_separated_by_their_replies(form, differs, count):
    job, order = Job(), list(range(1, count + 1))
    histories = {number: list(OPENING) for number in order}
    for depth in range(3):
        for number in order:
            key, path = (number, 0) if differs == "id" else (0, number)
            step = form(f"c{key}", "read", {"path": path}, "ok")
            record = job.call({FORMATS[form]: histories[number]}, response=WHOLE[form](step[:-1]))
            assert record.conversation == number
            histories[number] += step
        random.Random(depth).shuffle(order)


def test_choosing_a_later_sample_of_each_step_does_not_hide_a_loop():
    job, history, records = Job(), list(OPENING), []
    for number in range(13):
        for sample in range(8):
            step = chat(f"c{number}_{sample}", *alternating(number))
            records.append(job.call({"messages": history}, response=WHOLE[chat](step)))
        history += step
    assert is_runaway(records)


@pytest.mark.parametrize("is_note", [True, False])
def test_numbered_call_ids_do_not_hide_a_loop(is_note):
    def noted(key, *_):
        note = {"id": key, "function": {"name": "run", "arguments": "lookup('x')"}}
        text = f"Calling tools: {[note]}" if is_note else f"transcribe({ {'id': key} })"
        return [{"role": "assistant", "content": text}, {"role": "user", "content": "nothing"}]

    job, history, records = Job(), list(OPENING), []
    for number in range(9):
        history += noted(f"call_{number}")
        records.append(job.call({"messages": history}))
    assert is_runaway(records) == is_note


def test_a_flood_is_bounded_and_displaces_no_active_conversation(monkeypatch):
    monkeypatch.setattr(conversation_state, "CONVERSATIONS_MAX", 20)
    job, saved, sizes = Job(), conversation_state.SavedConversations(), []
    job.run(alternating, count=1)
    for number in range(1_000, 1_900):
        step = latest_step("chat", {"input": f"Question {number}"})
        with job.conversations.follow(step, f"n{number}" * (number % 2)) as call:
            saved.save(call.state)
        if number % 400 == 200:
            kept = job.conversations.branches, job.conversations._named, saved
            sizes.append(len(pickle.dumps(kept)))
    assert sizes[2] < 1.05 * sizes[1]
    history = OPENING + chat("call_0", *alternating(0)) + chat("call_1", *alternating(1))
    assert job.call({"messages": history}).conversation == 1


def talk(opened, history, api="chat", form=chat, **more):
    """Continues a conversation until it is refused."""
    for number in range(len(history), 60):
        if (response := opened.call(api, **{FORMATS[form]: history}, **more)).status_code != 200:
            return response
        history += form(f"c{number}", *alternating(0))
    pytest.fail("the conversation was not refused")


@pytest.mark.parametrize(
    "limit", [{"refuses_loops": True}, {"conversation_spend_max_microusd": LIMIT_MICROUSD}]
)
def test_a_refused_conversation_stays_refused_and_others_continue(limit):
    history = OPENING[1:]
    with session(None, gateway=limit, output_tokens=700) as opened:
        response = talk(opened, history)
        assert (response.status_code, response.headers["x-should-retry"]) == (400, "false")
        error, said = ({"role": role, "content": response.text} for role in ("user", "assistant"))
        for added in ([], [error], [error, error], [said, error], [said, error] * 2, []):
            assert opened.call("chat", messages=history + added).text == response.text
        assert "refuses_loops" in limit or 20_000 < opened.invoice.total_microusd <= LIMIT_MICROUSD
        assert opened.call("chat", messages=OPENING[1:]).status_code == 200
    assert {record.conversation for record in opened.records("refused")} == {1}
    assert opened.records()[-1].conversation == 2


def test_a_name_joins_parallel_calls_and_embeddings():
    limit = {"conversation_spend_max_microusd": LIMIT_MICROUSD}
    with session(gateway=limit, output_tokens=700) as opened, ThreadPoolExecutor(8) as pool:
        opened.http.headers[HEADER] = "a"
        assert opened.call("embeddings").status_code == 200
        statuses = Counter(pool.map(lambda n: opened.call("chat", f"Q{n}").status_code, range(8)))
        assert statuses.keys() == {200, 400}
        assert 25_000 < opened.invoice.total_microusd <= LIMIT_MICROUSD
        assert "conversation 'a'" in opened.call("embeddings").text
        opened.http.headers[HEADER] = "b"
        assert opened.call("chat", "Q7").status_code == 200
        assert opened.call("chat", model="unpriced").status_code == 400
        opened.http.headers[HEADER] = "b" * 129
        assert "at most 128" in opened.call("chat").text
    assert {(r.conversation, r.conversation_name) for r in opened.records()} == {(1, "a"), (2, "b")}
    assert HEADER.lower() not in {h.lower() for r in opened.provider.requests for h in r.headers}


@pytest.mark.slow
def test_spending_refusals_and_numbers_outlive_a_worker(monkeypatch):
    monkeypatch.setattr(sessions, "ThreadGateway", SoleGateway)
    refused, active = OPENING[1:], [{"role": "user", "content": "Another task."}]
    limit = {"conversation_spend_max_microusd": LIMIT_MICROUSD}
    with session(gateway=limit, output_tokens=700) as opened:
        error = talk(opened, refused).text
        opened.call("chat", messages=active)
        opened.http.headers[HEADER] = "a"
        opened.call("chat")
        await_true("the calls are settled", lambda: not opened.run.gateway.in_flight)
        workers = opened.run.gateway.process.workers
        os.kill(opened.run.gateway.process.pid, signal.SIGKILL)
        await_true("the worker has exited", lambda: not workers.serving)
        opened.http = opened.run.http()
        assert opened.call("chat", messages=refused).text == error
        talk(opened, active + chat("c", *alternating(0)))
        opened.call("chat", "A new task.")
        opened.http.headers[HEADER] = "a"
        talk(opened, OPENING[1:])
    spent = Counter()
    for record in opened.records():
        spent[record.conversation] += record.used.cost_microusd
    assert spent.keys() == {1, 2, 3, 4}
    assert all(20_000 < spent[number] <= LIMIT_MICROUSD for number in (1, 2, 3))


@pytest.mark.parametrize(
    "api",
    [
        "chat",
        pytest.param("responses", marks=pytest.mark.slow),
        pytest.param("messages", marks=pytest.mark.slow),
        pytest.param("gemini", marks=pytest.mark.slow),
        pytest.param("ollama", marks=pytest.mark.slow),
    ],
)
def test_streamed_texts_that_differ_only_at_their_end_separate_rollouts(api, monkeypatch):
    key = {"responses": "input", "gemini": "contents"}.get(api, "messages")

    def message(role, text):
        if api == "gemini":
            return {"role": role.replace("assistant", "model"), "parts": [{"text": text}]}
        return {"role": role, "content": text}

    opening, texts = message("user", "Go on."), [f'I say "é"\nand then {n}' for n in range(3)]
    with session(None) as opened:
        for text in texts:
            for module in (anthropic_api, gemini_api, ollama_api, openai_api):
                monkeypatch.setattr(module, "ANSWER", text)
                monkeypatch.setattr(module, "PIECES", list(text))
            opened.call(api, maximum=50, stream=True, **{key: [opening]})
        for index in (1, 0, 2):
            history = [opening, message("assistant", texts[index]), opening]
            opened.call(api, maximum=50, **{key: history})
    assert [record.conversation for record in opened.records()] == [1, 2, 3, 2, 1, 3]


def test_a_converse_stream_has_the_digest_of_its_message():
    reply, history = Reply(), converse("c", "read", {"path": 1}, "ok")
    history[0]["content"].insert(0, {"text": "One moment."})
    reply.read({"contentBlockStart": {"start": {"toolUse": {"toolUseId": "c", "name": "read"}}}})
    for text, arguments in (("One ", '{"pa'), ("moment.", 'th": 1}')):
        for delta in ({"text": text}, {"toolUse": {"input": arguments}}):
            reply.read({"contentBlockDelta": {"delta": delta}})
    assert reply.digest.marks() == latest_step("chat", {"messages": history}).marks


@pytest.mark.slow
def test_a_thousand_conversations_can_connect_before_any_sends():
    if resource.getrlimit(resource.RLIMIT_NOFILE)[0] < 10_000:
        pytest.skip("requires a higher limit on open files")
    body = json.dumps({"model": "gpt-4o", "messages": OPENING})
    with session(None) as opened, ExitStack() as stack:
        gateway = opened.run.gateway
        clients = [HTTPConnection("127.0.0.1", gateway.port) for _ in range(1_000)]
        for client in clients:
            stack.enter_context(closing(client)).connect()
        for client in reversed(clients):
            client.request("POST", "/openai/v1/chat/completions", body, {"api-key": gateway.key})
            with client.getresponse() as response:
                assert response.status == 200
    assert len({record.conversation for record in opened.records()}) == 1_000


def test_named_conversation_counts_a_reply_once_across_a_restart():
    state = conversation_state.ConversationState(1, "a", requests=2, spent_microusd=200)
    conversations = Job().conversations
    limits = {"conversation_spend_max_microusd": None, "may_soften": False, "refuses_loops": False}
    conversations.restore(SimpleNamespace(conversations=[state], last_conversation=1, **limits))
    record = CallRecord(provider="openai", model="m", used=Amount(0, 100))
    spent = []
    for _ in range(3):
        with conversations.follow(None, "a") as call:
            call.settle_reused(record, Reply(), 0)
        spent.append(state.spent_microusd)
    assert spent == [200, 200, 300]
