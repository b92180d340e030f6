"""Loop detection, on requests in each protocol's format and with a simulated clock."""

from __future__ import annotations

import json
import pickle
import random
import string
import uuid

import pytest

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.worker.loops.branches import LOOP_STEPS
from maxwell.gateway.worker.loops.replies import Reply
from maxwell.gateway.worker.loops.steps import latest_step
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import Loop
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
from support.gateway.session import session
from support.scripted.constant_usage import EVENTS


def identifier(number):
    return str(uuid.UUID(int=random.Random(number).getrandbits(128)))


def token(number, alphabet, length):
    return "".join(random.Random(number).choices(alphabet, k=length))


@pytest.mark.parametrize("form", FORMATS)
def test_a_loop_is_reported_with_its_tools_and_cost(form):
    records = Job().run(alternating, form=form, count=2 + LOOP_STEPS)
    assert {record.conversation for record in records} == {1}
    assert records[0].novelty_bits is None
    assert records[1].novelty_bits > 100
    assert [record.novelty_bits for record in records[3:]] == [0] * LOOP_STEPS
    assert records[-2].loop is None
    tools = () if form is text_only else ("status", "logs")
    assert records[-1].loop == Loop(tools=tools, steps=8, cost=Amount(0, 800), is_runaway=True)


@pytest.mark.parametrize("form", FORMATS)
def test_new_results_are_not_a_loop(form):
    records = Job().run(lambda n: ("next", {}, f"record {n}"), form=form)
    assert not any(record.loop for record in records)


LOOPS = {
    "cycle": lambda n: ("read", {"path": "abcde"[n % 5]}, "vwxyz"[n % 5] * 20_000),
    "attempts": lambda n: ("status", {"attempt": n}, "No change."),
    "guesses": lambda n: ("open", {"port": 8000 + n}, "Error: permission denied"),
    "iso time": lambda n: ("status", {}, f"2026-01-02T03:04:{n:02}.{n * 37}Z No change."),
    "unix time": lambda n: ("status", {}, f'{{"at": {1_790_000_000 + n}.5, "state": "same"}}'),
    "duration": lambda n: ("test", {}, f"1 failed in {n}.{n}s"),
    "uuid": lambda n: ("status", {}, f'{{"request_id": "{identifier(n)}", "state": "same"}}'),
}
BATCHES = {
    "edits": lambda n: ("edit", {"path": f"src/file_{n}.py", "old": "a", "new": "b"}, "ok"),
    "updates": lambda n: ("update", {"id": n}, '{"error": null, "updated": true}'),
    "deletes": lambda n: ("delete", {"id": identifier(n)}, "Deleted."),
    "days": lambda n: ("events", {"since": f"2026-01-01T00:{n:02}:00"}, "[]"),
    "pages": lambda n: ("list", {"page": n}, f"rows {n * 10} to {n * 10 + 9}"),
    "queue": lambda n: ("pop", {}, f'{{"id": "{identifier(n)}", "state": "done"}}'),
    "orders": lambda n: ("process_next", {}, f"Processed order {identifier(n)}"),
    "listings": lambda n: ("more", {}, " ".join(identifier(n * 9 + i) for i in range(9))),
    "progress": lambda n: ("work", {}, f"{n} of 30 done"),
    "missing records": lambda n: ("get", {"id": n}, f"404 Not Found (ref {identifier(n)})"),
    "shorter ids": lambda n: ("pop", {}, f"Processed order {token(n, BASE62, 12)}"),
    "cursors": lambda n: ("more", {}, f'{{"error": null, "next": "{token(n, BASE62, 22)}"}}'),
    "no failures": lambda n: ("work", {}, f"batch {n}: 0 failed, errors: 0"),
    "some failures": lambda n: ("work", {}, f"{n} passed, 2 failed"),
    "not ready": lambda n: ("fetch", {}, f"Error: not ready, {n}% of {n}/30"),
    "error log": lambda n: ("more", {}, "".join(f"error: row {n * 9 + i}\n" for i in range(9))),
    "bare steps": lambda n: ("poll", {}, f"Step {n}/30"),
    "finished steps": lambda n: ("poll", {}, f"Step {n} of 30 done"),
    "json steps": lambda n: ("poll", {}, f'{{"step": {n}, "state": "busy"}}'),
    "training": lambda n: ("poll", {}, f"[step {n * 50}] no checkpoint yet"),
}
BASE62 = string.ascii_letters + string.digits
IDS = {
    "hex": lambda n: token(n, "0123456789abcdef", 20),
    "short hex": lambda n: token(n, "0123456789abcdef", 8),
    "base62": lambda n: "req_" + token(n, BASE62, 10),
    "uuid": identifier,
    "number": lambda n: token(n, string.digits, 5 + n % 6),
    "counter": lambda n: n + 1,
}
FAILURES = [
    "401 Unauthorized (ref {})",
    '{{"error": {{"message": "bad key"}}, "id": "{}"}}',
    "<returncode>1</returncode>\n<output>[{}] no luck</output>",
    "Request {} failed.",
]
COUNTERS = [
    lambda n, text: f"[step {n}] {text}",
    lambda n, text: f"Turn {n}/250\n{text}",
    lambda n, text: f"{text}\nYou have {105 - n} steps remaining.",
    lambda n, text: f"{text}\n<iteration>{n}</iteration>",
]


@pytest.mark.parametrize("kind", IDS)
@pytest.mark.parametrize("failure", FAILURES)
def test_an_action_that_keeps_failing_is_a_runaway(failure, kind):
    assert is_runaway(Job().run(lambda n: ("get", {}, failure.format(IDS[kind](n))), count=10))


@pytest.mark.parametrize("counted", COUNTERS)
@pytest.mark.parametrize("kind", LOOPS | BATCHES)
def test_a_step_counter_changes_no_verdict(kind, counted):
    def step_at(number):
        *action, result = (LOOPS | BATCHES)[kind](number)
        return *action, counted(number + 3, result)

    if "steps" not in kind:  # Those advance with the harness, and cannot be told from it.
        assert is_runaway(Job().run(step_at, count=14)) == (kind in LOOPS)


def test_a_counter_that_outlasts_actions_belongs_to_the_harness():
    def step_at(number):
        return "read", {"path": "abc"[min(number, 2)]}, f'{{"step": {number}, "text": "same"}}'

    assert is_runaway(Job().run(step_at, count=12))


@pytest.mark.parametrize("kind", LOOPS)
def test_noise_does_not_hide_a_loop(kind):
    assert is_runaway(Job().run(LOOPS[kind], count=13))


@pytest.mark.parametrize("kind", BATCHES)
def test_a_batch_is_not_a_runaway(kind):
    assert not is_runaway(Job().run(BATCHES[kind]))


@pytest.mark.parametrize("steps_per_poll", [1, 2, 5])
def test_polling_is_a_loop_but_not_a_runaway(steps_per_poll):
    records = Job().run(alternating, wait_s=lambda n: 0 if n % steps_per_poll else 60)
    assert records[-1].loop
    assert not is_runaway(records)


def test_a_slow_model_does_not_hide_a_runaway():
    assert is_runaway(Job().run(alternating, model_s=300, count=10))


def test_a_new_step_ends_a_loop():
    records = Job().run(lambda n: alternating(n) if n < 29 else ("status", {"job": 7}, "Done."))
    assert records[-2].loop
    assert records[-1].loop is None


@pytest.mark.parametrize("form", [chat, text_only])
@pytest.mark.parametrize(
    "shorten",
    [
        lambda history: history[-4:],
        lambda history: history[:2] + history[2:][-6:],
        lambda history: [{"role": "user", "content": f"Summary {len(history)}"}, *history[-4:]],
    ],
)
def test_a_conversation_survives_a_shortened_history(form, shorten):
    records = Job().run(lambda _: alternating(0), form=form, shorten=shorten, count=12)
    assert is_runaway(records)
    assert len({record.conversation for record in records[2:]}) == 1


def test_retries_after_errors_are_one_step():
    job, history = Job(), OPENING + text_only("", *alternating(0)) * 3
    records = [job.call({"messages": history}, failed=True) for _ in range(20)]
    assert {(record.conversation, record.loop) for record in records} == {(1, None)}


def test_identical_parallel_evaluations_are_separate_conversations():
    job = Job()
    for depth in range(5):
        body = {"messages": OPENING + text_only("", *alternating(0)) * depth}
        records = [job.call(body) for _ in range(20)]
        assert {record.conversation for record in records} == set(range(1, 21))
        assert not any(record.loop for record in records)


def test_sampling_each_step_several_times_does_not_hide_a_loop():
    job, history = Job(), list(OPENING)
    for number in range(2 + LOOP_STEPS):
        history += chat(f"call_{number}", *alternating(number))
        records = [job.call({"messages": history}) for _ in range(3)]
    assert is_runaway(records)


def test_an_unlabelled_id_in_each_result_still_shows_a_loop():
    assert Job().run(lambda n: ("status", {}, f"No change. {identifier(n)}"), count=9)[-1].loop


def test_samples_of_one_prompt_with_examples_are_not_a_loop():
    job = Job()
    history = OPENING + text_only("", *alternating(0)) + text_only("", *alternating(1))
    assert not any(job.call({"messages": history}).loop for _ in range(30))


@pytest.mark.parametrize("link", ["previous_response_id", "conversation", "thread"])
@pytest.mark.parametrize("is_batch", [False, True])
def test_stored_conversations_are_followed(link, is_batch):
    job, records = Job(), []
    body = {"input": "Fix job 7."} | ({link: "conv_1"} if link == "conversation" else {})
    for number in range(12):
        key, step = f"id_{number}", ("edit", {"path": identifier(number * is_batch)}, "ok")
        if link == "thread":
            action, result = anthropic(key, *step)
            response = action | {"type": "message", "id": key}
            following = {"messages": [result], link: {"previous_message_id": key}}
        else:
            *output, result = responses(key, *step)
            response = {"id": key, "output": output}
            following = {"input": [result], link: body.get("conversation", key)}
        records.append(job.call(body, response=response))
        body = following
    assert {record.conversation for record in records} == {1}
    assert (records[-1].loop and records[-1].loop.tools) == (None if is_batch else ("edit",))


def test_state_is_bounded():
    job = Job()
    job.run(lambda n: ("read", {"n": n}, identifier(n) * 1_000), count=40)
    (conversation,) = job.conversations.branches._recent.values()
    assert len(pickle.dumps(conversation._recent)) < 4_096


CALL = ("c", "status", {"secret": 1}, "")
RESPONSES = {
    "chat": [{"choices": [{"message": chat(*CALL)[0]}]}],
    "chat stream": [
        {"choices": [{"delta": chat(*CALL)[0]}]},
        {"choices": [{"delta": {"tool_calls": [{"function": {"arguments": "{}"}}]}}]},
    ],
    "responses": [{"output": responses(*CALL)[:2]}],
    "responses stream": [
        {"type": "response.output_item.added", "item": responses(*CALL)[1]},
        {"type": "response.output_item.done", "item": responses(*CALL)[1]},
        {"type": "response.completed", "response": {"output": responses(*CALL)[:2]}},
    ],
    "anthropic": [anthropic(*CALL)[0] | {"type": "message"}],
    "anthropic stream": [
        {"type": "content_block_start", "content_block": anthropic(*CALL)[0]["content"][1]},
        {"type": "content_block_delta", "delta": {"partial_json": "{}"}},
    ],
    "gemini": [{"candidates": [{"content": gemini(*CALL)[0]}]}],
    "ollama": [{"message": ollama(*CALL)[0]}, {"done": True}],
    "converse": [{"output": {"message": converse(*CALL)[0]}}],
    "converse stream": [{"contentBlockStart": {"start": converse(*CALL)[0]["content"][0]}}],
}


@pytest.mark.parametrize("kind", RESPONSES)
def test_the_tools_of_a_response_are_named(kind):
    reply = Reply()
    for event in RESPONSES[kind]:
        reply.read(event)
    assert reply.tools == ("status",)


def test_tool_names_are_bounded_and_printable():
    reply = Reply()
    for _ in range(100):
        reply.read({"message": ollama("", "\x1b[2J" + "x" * 999, {}, "")[0]})
    assert reply.tools == ("?[2J" + "x" * 60,) * 16


def test_malformed_bodies_raise_nothing():
    rng = random.Random(1)

    def mutate(value):
        if rng.random() < 0.08:
            return rng.choice([None, 1, "", "text", [], {}, [value], {"content": value}, True])
        if isinstance(value, dict):
            return {key: mutate(inner) for key, inner in value.items()}
        return [mutate(item) for item in value] if isinstance(value, list) else value

    for _ in range(100):
        for form, key in FORMATS.items():
            body = {key: OPENING + form(*CALL) * 2, "conversation": {"id": "c"}}
            latest_step("chat", {name: mutate(value) for name, value in body.items()})
        for events in RESPONSES.values():
            Reply().read({name: mutate(value) for name, value in events[0].items()})


@pytest.mark.parametrize(
    ("api", "form", "stream", "padding"),
    [
        ("chat", chat, False, 0),
        pytest.param("chat", chat, True, 2 << 20, marks=pytest.mark.slow),
        pytest.param("responses", responses, True, 0, marks=pytest.mark.slow),
        pytest.param("messages", anthropic, True, 0, marks=pytest.mark.slow),
        pytest.param("gemini", gemini, False, 0, marks=pytest.mark.slow),
        pytest.param("ollama", ollama, False, 0, marks=pytest.mark.slow),
    ],
)
def test_the_gateway_reports_a_loop_before_it_sends_the_call(api, form, stream, padding):
    history = OPENING[1:]
    with session(None) as opened:
        for number in range(2 + LOOP_STEPS):
            history += form(f"call_{number}", *alternating(number))
            more = {FORMATS[form]: history}
            if padding and number > LOOP_STEPS:
                more["user"] = "x" * padding
            assert opened.call(api, maximum=50, stream=stream, **more).status_code == 200
    reserved, settled = opened.records("reserved"), opened.records()
    assert {record.conversation for record in settled} == {1}
    assert reserved[-1].loop == settled[-1].loop
    assert reserved[-1].loop.tools == ("status", "logs")
    cost_microusd = sum(record.used.cost_microusd for record in settled[1:-1])
    assert reserved[-1].loop.cost.cost_microusd == cost_microusd


@pytest.mark.parametrize("stream", [False, True])
def test_the_gateway_records_the_tools_that_a_response_called(start, stream, monkeypatch):
    events = [f"data: {json.dumps(event)}\n\n" for event in RESPONSES["anthropic stream"]]
    monkeypatch.setitem(EVENTS, "/v1/messages", lambda *_: events)
    steps = []
    with start(Purse(None, None), on_step=steps.append) as run:
        body = {"model": "claude-sonnet-4-6", "messages": [{"role": "user", "content": "tool"}]}
        url = run.variables["ANTHROPIC_BASE_URL"] + "/v1/messages"
        response = run.http().post(url, json=body | {"stream": stream, "max_tokens": 50})
    (name,) = steps[-1].call.tools
    assert f'"{name}"' in response.text
