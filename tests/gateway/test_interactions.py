"""Gemini's Interactions API and the Decisions APIs are billed, limited and followed like others."""

import json
import random
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.parsing.model_request import parse_request
from maxwell.gateway.worker.protocols.base import StreamState
from maxwell.gateway.worker.serving.routes import INTERACTIONS
from maxwell.records.model_bill import total
from support.gateway.hosted_calls import QUESTION, assert_exact
from support.gateway.scripted_provider import scripted
from support.gateway.session import session
from support.provider import ANSWER, directive

MODEL = "gemini-2.5-flash"
PATH = "/gemini/v1beta/interactions"
LOOKUP = {
    "type": "function",
    "name": "look_up",
    "parameters": {"type": "object", "properties": {"word": {"type": "string"}}},
}
PDF = {"type": "document", "uri": "files/report", "mime_type": "application/pdf"}


def create(client, *, stream, **fields):
    """Returns an interaction's ID and its last step's type, streamed or not."""
    reply = client.interactions.create(model=MODEL, stream=stream, **fields)
    if not stream:
        return reply.id, reply.steps[-1].type
    events = list(reply)
    starts = [event for event in events if event.event_type == "step.start"]
    return events[-1].interaction.id, starts[-1].step.type


def test_googles_sdk_gets_its_reply_and_the_bill_equals_the_invoice():
    with session(cached_tokens=40) as s:
        client = s.run.google()
        assert client.interactions.create(model=MODEL, input="word " * 90).output_text == ANSWER
        events = client.interactions.create(model=MODEL, input="word " * 90, stream=True)
        deltas = [event.delta.text for event in events if event.event_type == "step.delta"]
        assert "".join(deltas) == ANSWER
        for stream in (False, True):
            create(client, stream=stream, input="Tides?", tools=[{"type": "google_search"}])
    assert_exact(s)
    assert [(one.output_tokens, one.changes) for one in s.records()] == [(100, ())] * 4


@pytest.mark.parametrize("stream", [False, True])
def test_a_stored_conversation_is_one_and_reserves_its_history(stream):
    with session(200_000, output_tokens=3_000) as s:
        client, previous = s.run.google(), {}
        for turn in range(5):
            config = {"max_output_tokens": 3_000}
            identifier, _ = create(
                client, stream=stream, input=f"{turn}" * 9_000, generation_config=config, **previous
            )
            previous = {"previous_interaction_id": identifier}
    assert_exact(s)
    assert [(one.conversation, one.changes) for one in s.records()] == [(1, ())] * 5
    assert s.records()[-1].input_tokens > 4 * 5_000


@pytest.mark.parametrize(
    "fields", [{"previous_interaction_id": "v1_0"}, {"continuation_token": "t"}]
)
def test_history_of_unknown_size_reserves_the_context(fields):
    with session(100_000) as s:
        assert s.call("interactions", maximum=300, **fields).status_code == 402
    assert not s.invoice.lines


def test_a_file_is_counted_instead_of_reserving_the_context():
    with session(100_000) as s:
        question = {"type": "text", "text": "Summarize."}
        create(s.run.google(), stream=False, input=[PDF, question])
    assert s.token_counts == 1
    assert_exact(s)


@pytest.mark.parametrize("stream", [False, True])
def test_a_hard_limit_holds_against_long_parallel_replies(stream):
    with session(100_000, output_tokens=9_000) as s, ThreadPoolExecutor(8) as pool:
        replies = list(pool.map(lambda n: s.call("interactions", f"{n}", stream=stream), range(16)))
    assert {reply.status_code for reply in replies} == {200, 402}
    assert s.billed_microusd == s.invoice.total_microusd > 90_000
    assert any(record.truncated for record in s.records())


@pytest.mark.parametrize(
    ("model", "token_microusd"), [("gemini-omni-1.1-flash", 17.5), ("gemini-nano-banana-2.1", 30)]
)
@pytest.mark.parametrize(
    ("path", "fields"),
    [
        (PATH, {"input": "A cat."}),
        ("/gemini/v1beta/models/{}:generateContent", {"contents": {"parts": {"text": "A cat."}}}),
        ("/gemini/v1beta/openai/chat/completions", {"messages": QUESTION}),
    ],
)
def test_media_that_a_model_generates_unasked_is_reserved(model, token_microusd, path, fields):
    with scripted(100_000) as (provider, run):
        run.http().post(path.format(model), json={"model": model} | fields)
    [maximum] = set(re.findall(rb'"max\w+":(\d+)', provider.seen[0].body))
    assert 90_000 < int(maximum) * token_microusd <= 100_000


def test_a_soft_limit_stops_the_calls():
    with session(100_000, gateway={"is_soft": True}) as s:
        statuses = [s.call("interactions", "word" * 125_000).status_code for _ in range(4)]
        s.invoice.lines, lines = [], s.invoice.lines  # A soft limit may be exceeded.
    assert statuses == [200, 200, 200, 402]
    assert s.billed_microusd == sum(line.cost_microusd for line in lines)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("is_stored", [False, True])
def test_a_repeated_tool_call_is_a_loop(stream, is_stored):
    with session(None, tool_calls=99) as s:
        client = s.run.google()
        steps = [{"type": "user_input", "content": [{"type": "text", "text": "Look it up."}]}]
        fields = {"store": is_stored, "tools": [LOOKUP]}
        for number in range(1, 12):
            identifier, _ = create(client, stream=stream, input=steps, **fields)
            call = {"id": f"call{number}", "name": "look_up", "arguments": {"word": "two"}}
            result = {"type": "function_result", "call_id": call["id"], "result": {"found": False}}
            if is_stored:
                steps, fields["previous_interaction_id"] = [result], identifier
            else:
                steps += [{"type": "thought"}, {"type": "function_call", **call}, result]
    assert {(one.conversation, one.tools) for one in s.records()} == {(1, ("look_up",))}
    assert s.records()[-1].loop.tools == ("look_up",)


def test_streamed_replies_that_differ_only_at_their_end_are_no_loop():
    def events(number):
        pieces = ["The", " next", " word", " is", f" {'abcdefghijklm'[number] * 9}"]
        usage = {"total_input_tokens": 5, "total_output_tokens": 5}
        found = [{"event_type": "interaction.created", "interaction": {"id": f"v1_{number}"}}]
        found += [
            {"event_type": "step.delta", "delta": {"type": "text", "text": p}} for p in pieces
        ]
        found += [{"event_type": "interaction.completed", "interaction": {"usage": usage}}]
        return [f"data: {json.dumps(event)}\n\n".encode() for event in found]

    steps = []
    with scripted(on_step=steps.append) as (provider, run):
        for number in range(12):
            headers = {"content-type": "text/event-stream"}
            provider.reply("/v1beta/interactions", events(number), headers=headers)
            body = {"model": MODEL, "input": "Go on.", "stream": True}
            run.http().post(PATH, json=body | {"previous_interaction_id": f"v1_{number - 1}"})
    assert {(step.call.conversation, step.call.loop) for step in steps} == {(1, None)}


@pytest.mark.parametrize("fault", [{"disconnect": 1}, {"omit_usage": 1}])
def test_a_reply_without_usage_is_not_undercharged(fault):
    with session() as s, suppress(Exception):
        s.call("interactions", directive(**fault), stream=True)
    assert s.billed_microusd >= s.invoice.total_microusd > 0


def test_a_failed_interaction_is_a_model_error_and_is_billed():
    usage = {"total_input_tokens": 1_000_000, "total_output_tokens": 0}
    failed = {"status": "failed", "errors": [{"message": "It broke."}], "usage": usage}
    event = {"event_type": "interaction.completed", "interaction": failed}
    with scripted() as (provider, run):
        provider.reply("/v1beta/interactions", failed)
        run.http().post(PATH, json={"model": MODEL, "input": "hi"})
        chunks = [f"data: {json.dumps(event)}\n\n".encode()]
        provider.reply(
            "/v1beta/interactions", chunks, headers={"content-type": "text/event-stream"}
        )
        run.http().post(PATH, json={"model": MODEL, "input": "hi", "stream": True})
    bill = total(run.close())
    assert (bill.failed, bill.cost_microusd) == (2, 2 * 300_000)


@pytest.mark.parametrize(
    ("fields", "feature"),
    [
        ({"tools": [{"type": "url_context"}]}, "'url_context'"),
        (
            {"model": "gemini-3-flash-preview", "tools": [{"type": "google_search"}]},
            "google_search",
        ),
        (
            {"input": [{"type": "system_input", "added_tools": [{"type": "google_search"}]}]},
            "google",
        ),
        ({"input": [{"type": "video", "uri": "files/v", "processing": "agentic"}]}, "agentic"),
        ({"environment": "remote"}, "a remote environment"),
        ({"generationConfig": {}, "generation_config": {}}, "two spellings"),
    ],
)
def test_a_hard_limit_refuses_what_has_no_bound(fields, feature):
    with scripted(5_000_000) as (provider, run):
        reply = run.http().post(PATH, json={"model": MODEL, "input": "hi"} | fields)
    assert (reply.status_code, provider.seen) == (400, [])
    assert feature in reply.json()["error"]["message"]


def test_the_sdk_raises_the_gateways_refusal_without_retrying():
    with session(10) as s, pytest.raises(Exception, match="402") as raised:
        create(s.run.google(), stream=False, input="hi")
    assert (raised.value.status_code, len(s.records("refused"))) == (402, 1)


@pytest.mark.parametrize(
    ("fields", "label"),
    [
        ({"agent": "deep-research", "stream": True}, "agent"),
        ({"model": MODEL, "background": True}, "background"),
    ],
)
def test_agents_and_background_work_pass_uncounted_and_no_limit_is_advised(fields, label):
    with scripted() as (_, run):
        assert run.http().post(PATH, json={"input": "hi"} | fields).status_code == 200
    assert [(bill.model, bill.uncounted) for bill in run.close()] == [
        (f"POST /v1beta/interactions ({label})", 1)
    ]
    with scripted(5_000_000) as (provider, run):
        reply = run.http().post(PATH, json={"input": "hi"} | fields)
    assert (reply.status_code, provider.seen) == (400, [])
    assert "no limit would count it" in reply.text
    assert "--soft-limit" not in reply.text


def test_a_stored_interaction_is_fetched_and_deleted_free_of_charge():
    with scripted(10) as (provider, run):
        provider.reply("/v1/interactions/v1_a", {"id": "v1_a", "status": "completed"})
        assert run.google().interactions.get("v1_a").status == "completed"
        run.google().interactions.delete("v1_a")
    assert ([seen.method for seen in provider.seen], run.close()) == (["GET", "DELETE"], [])


def test_decisions_cost_only_their_input():
    with scripted(50_000) as (provider, run):
        usage = {"input_tokens": 2_000, "output_tokens": 9}
        provider.reply("/v1/decisions", {"model": "gpt-6-luna", "answers": [], "usage": usage})
        question = {"type": "predicate", "instructions": "Is it long?"}
        run.openai().decisions.create(model="gpt-6-luna", input="ab " * 900, questions=[question])
        provider.reply("/v1/decisions", {"answers": {}, "usage": {"total_input_tokens": 3_000}})
        questions = {"long": {"type": "noul", "instructions": "Is it long?"}}
        run.google().decisions.create(
            model="gemini-decision-1", input="a " * 900, questions=questions
        )
    # Both cost 0.10 USD per million input tokens.
    costs = {bill.model: bill.cost_microusd for bill in run.close()}
    assert costs == {"gpt-6-luna": 200, "gemini-decision-1": 300}


def test_fuzzed_requests_and_replies_are_read_or_refused():
    rng = random.Random(5)
    keys = [
        "type", "content", "result", "input", "tools", "added_tools", "usage", "steps", "step",
        "delta", "interaction", "event_type", "status", "errors", "id", "arguments", "queries",
        "data", "uri", "generation_config", "max_output_tokens", "tokens", "total_input_tokens",
        "input_tokens_by_modality", "modality", "grounding_tool_count", "count",
    ]  # fmt: skip
    words = ["image", "system_input", "google_search_call", "interaction.completed", "failed"]

    def value(depth):
        if depth == 0 or rng.random() < 0.3:
            return rng.choice([None, True, -1, 7, 1.5, 10**30, *words])
        if rng.random() < 0.3:
            return [value(depth - 1) for _ in range(rng.randrange(3))]
        return fields(depth)

    def fields(depth):
        return {key: value(depth - 1) for key in rng.sample(keys, 9)}

    parsed = 0
    for _ in range(400):
        with suppress(Refusal):
            request = parse_request(INTERACTIONS, json.dumps(fields(3) | {"model": MODEL}).encode())
            INTERACTIONS.count_request(request)
            state, reply = StreamState(created={}), fields(3)
            INTERACTIONS.read_event(state, reply)
            state.read_reply(reply)
            INTERACTIONS.read_usage(request, reply)
            parsed += 1
    assert parsed > 300
