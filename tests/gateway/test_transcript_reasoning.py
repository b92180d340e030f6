"""A transcript joins streamed reasoning, and names the model that answered."""

import json
import random

import pytest

from maxwell.gateway.worker.transcripts.streamed_reply import StreamedReply
from support.gateway.reasoning_blocks import QUESTION, text, thinking
from support.gateway.scripted_provider import scripted
from support.gateway.transcripts import Transcript

EVENTS = {"content-type": "text/event-stream"}


def recorded_message(deltas):
    transcript = Transcript()
    choices = [{"index": 0, "delta": delta} for delta in deltas]
    choices.append({"index": 0, "delta": {}, "finish_reason": "stop"})
    events = [f"data: {json.dumps({'choices': [choice]})}\n\n".encode() for choice in choices]
    with scripted(owner=transcript) as (provider, run):
        provider.reply("/v1/chat/completions", events, headers=EVENTS)
        list(run.openai().chat.completions.create(model="gpt-4o", messages=QUESTION, stream=True))
    (exchange,) = transcript.read()
    assert not exchange.error
    return exchange.reply["choices"][0]["message"]


@pytest.mark.parametrize(("start", "before"), [("", []), ("Hm. ", [text("Hm. ")])])
def test_mistrals_reasoning_and_whole_answer_are_kept(start, before):
    contents = [
        start,
        *([thinking(words)] for words in ("Six ", "times ", "seven ")),
        [thinking("is 42."), text("The answer")],
        *(" is", " 42", ".", "", None),
    ]
    message = recorded_message([{"content": content} for content in contents])
    expected = [*before, thinking("Six times seven is 42."), text("The answer is 42.")]
    assert message["content"] == expected


def test_openrouters_reasoning_details_are_joined_with_their_signatures():
    def detail(kind, index, **fields):
        return {"type": f"reasoning.{kind}", "index": index, **fields}

    encrypted = [detail("encrypted", 0, data=data) for data in ("b25l", "dHdv")]
    pieces = [
        *(detail("text", 0, text=words, signature="") for words in ("Six ", "times ", "seven.")),
        detail("summary", 1, summary="Multi"),
        detail("text", 0, signature="c2ln"),
        detail("summary", 1, summary="plying"),
        *encrypted,
        detail("text", 0, text="Again."),
    ]
    deltas = [{"content": "", "reasoning_details": [piece]} for piece in pieces]
    none = {"reasoning_details": []}
    message = recorded_message([none, *deltas, {"content": "42"} | none])
    assert message["content"] == "42"
    assert message["reasoning_details"] == [
        detail("text", 0, text="Six times seven.", signature="c2ln"),
        detail("summary", 1, summary="Multiplying"),
        *encrypted,
        detail("text", 0, text="Again."),
    ]


def test_reply_names_the_fallback_model_as_anthropics_sdk_does():
    refusing, answering = "claude-opus-4-8", "claude-sonnet-4-6"
    usage = {"input_tokens": 9, "output_tokens": 2}
    started = {"type": "message", "role": "assistant", "model": refusing, "content": []}
    fallback = {"type": "fallback", "from": {"model": refusing}, "to": {"model": answering}}
    events = [{"type": "message_start", "message": started | {"id": "msg_1", "usage": usage}}]
    for index, block in enumerate([text("I"), fallback, text("42")]):
        events.append({"type": "content_block_start", "index": index, "content_block": block})
        events.append({"type": "content_block_stop", "index": index})
    events.append({"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage})
    events.append({"type": "message_stop"})
    chunks = [f"event: {one['type']}\ndata: {json.dumps(one)}\n\n".encode() for one in events]
    transcript = Transcript()
    with scripted(owner=transcript) as (provider, run):
        provider.reply("/v1/messages", chunks, headers=EVENTS)
        messages = run.anthropic().beta.messages
        with messages.stream(model=refusing, max_tokens=99, messages=QUESTION) as stream:
            final = stream.get_final_message()
    assert transcript.read()[0].reply["model"] == final.model == answering


def test_content_of_any_form_raises_nothing():
    rng = random.Random(0)
    keys = ["type", "text", "thinking", "index", "id", "data", "signature", "summary"]

    def value(depth):
        match rng.randrange(3 if depth else 1):
            case 0:
                return rng.choice([None, 0, "", "text", "thinking"])
            case 1:
                return [value(depth - 1) for _ in range(2)]
            case _:
                return {key: value(depth - 1) for key in rng.sample(keys, 3)}

    for _ in range(300):
        reply = StreamedReply()
        for _ in range(5):
            delta = {"content": value(4), "reasoning_details": value(3)}
            reply.add({"choices": [{"delta": delta}]}, 1)
        assert json.loads(reply.encode())
