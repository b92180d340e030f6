"""A limit that covers a long answer of Gemini 4 changes neither the answer nor its cost."""

import random

import openai
import pytest

from maxwell.gateway.worker.parsing.continuation_tokens import add_issued_tokens, returned_tokens
from support.gateway.harness import NO_AUTHORITIES
from support.scripted.long_answers import ANSWER, MODEL, long_answers, token_for

pytestmark = pytest.mark.slow

USD = 1_000_000
QUESTION = "Think hard. " * 200
"""Long enough for the gateway to have it counted."""


def generate(run, maximum, stream):
    models = run.google().models
    arguments = {"model": MODEL, "contents": QUESTION, "config": {"max_output_tokens": maximum}}
    if stream:
        return "".join(one.text or "" for one in models.generate_content_stream(**arguments))
    return models.generate_content(**arguments).text or ""


def interact(run, maximum, stream, **more):
    if maximum:
        more["generation_config"] = {"max_output_tokens": maximum}
    reply = run.google().interactions.create(
        model=MODEL, input=QUESTION, stream=stream, automatic_continuation=True, **more
    )
    if stream:
        return "".join(event.delta.text for event in reply if event.event_type == "step.delta")
    return reply.output_text or ""


def interact_unstored(run, maximum, stream):
    return interact(run, maximum, stream, store=False)


def openrouter(run):
    return openai.OpenAI(
        base_url=run.variables["OPENROUTER_API_BASE"],
        api_key=run.gateway.key,
        http_client=openai.DefaultHttpxClient(verify=NO_AUTHORITIES),
    )


def chat(run, maximum, stream):
    messages = [{"role": "user", "content": QUESTION}]
    options = {"model": f"google/{MODEL}", "max_tokens": maximum or openai.omit, "stream": stream}
    with openrouter(run) as client:
        while True:
            reply = client.chat.completions.create(messages=messages, **options)
            choices = [one.choices[0] for one in (reply if stream else [reply])]
            message = choices[0].delta if stream else choices[0].message
            if choices[-1].native_finish_reason != "CONTINUATION":
                return message.content
            messages.append(message.to_dict())


def respond(run, maximum, stream):
    items = [{"role": "user", "content": QUESTION}]
    options = {"model": f"google/{MODEL}", "max_output_tokens": maximum or openai.omit}
    with openrouter(run) as client:
        while True:
            reply = client.responses.create(input=items, stream=stream, **options)
            response = list(reply)[-1].response if stream else reply
            if response.status != "CONTINUATION":
                return response.output_text
            items += [item.to_dict() for item in response.output]


CLIENTS = pytest.mark.parametrize("ask", [generate, interact, interact_unstored, chat, respond])


@CLIENTS
@pytest.mark.parametrize(
    ("maximum", "stream", "needed", "microusd", "answer", "output_tokens"),
    [
        (262_144, True, 150_000, 5 * USD, ANSWER, [65_536, 65_536, 18_928]),
        (None, False, 50_000, 3 * USD // 2, ANSWER, [32_768, 17_232]),
        (None, True, 120_000, 20 * USD, "", [65_536]),
        (70_000, True, 120_000, 17 * USD // 10, "", [65_536, 4_464]),
    ],
)
def test_requests_are_unchanged(
    tmp_path, ask, maximum, stream, needed, microusd, answer, output_tokens
):
    with long_answers(tmp_path, microusd, needed) as (provider, run):
        assert ask(run, maximum, stream) == answer
        (bill,) = run.close()
    sent = [(part.maximum, part.output_tokens) for part in provider.parts]
    assert sent == [(maximum, tokens) for tokens in output_tokens]
    assert bill.cost_microusd == provider.invoice_microusd


@CLIENTS
def test_lowered_maximum_includes_the_earlier_output(tmp_path, ask):
    with long_answers(tmp_path, 4 * USD, 150_000) as (provider, run):
        assert ask(run, 262_144, True) == ANSWER
        (bill,) = run.close()
    assert bill.truncated == 0
    first, second, last = provider.parts
    assert first.maximum == second.maximum == 262_144
    assert 150_000 < last.maximum < 131_072 + 65_536


@CLIENTS
def test_answer_beyond_the_limit_is_cut_within_it(tmp_path, ask):
    with long_answers(tmp_path, 2 * USD, 150_000) as (provider, run):
        assert ask(run, 262_144, True) == ""
    assert provider.invoice_microusd > 1.95 * USD


def test_answer_of_many_parts_is_whole(tmp_path):
    with long_answers(tmp_path, 100 * USD, 900_000) as (_, run):
        assert generate(run, 1_000_000, False) == ANSWER


def test_broken_stream_resumes_from_its_checkpoint(tmp_path):
    with long_answers(tmp_path, 4 * USD, 70_000, breaks_once=True) as (provider, run):
        assert generate(run, 262_144, True) == ANSWER
    assert [part.maximum for part in provider.parts] == [262_144] * 2


@pytest.mark.parametrize(("microusd", "status"), [(5 * USD, 402), (6 * USD, 200)])
def test_unknown_token_reserves_the_context_and_a_whole_part(tmp_path, microusd, status):
    body = {
        "contents": [{"parts": [{"text": QUESTION}]}],
        "generationConfig": {"maxOutputTokens": 1_000_000},
        "continuationToken": token_for(900_000),
    }
    with long_answers(tmp_path, microusd, 910_000) as (provider, run):
        reply = run.http().post(f"/gemini/v1beta/models/{MODEL}:generateContent", json=body)
    assert reply.status_code == status
    assert [part.reason for part in provider.parts] == ["STOP"] * (status == 200)


@pytest.mark.parametrize("reason", ["STOP", "CONTINUATION"])
def test_encrypted_reasoning_ends_a_part_only_if_the_reply_says_so(reason):
    delta = {"reasoning_details": [{"type": "reasoning.encrypted", "data": "token"}]}
    issued = {}
    for choice in ({"delta": delta}, {"native_finish_reason": reason}):
        add_issued_tokens(issued, {"choices": [choice]}, is_finished=True)
    assert list(issued.values()) == [reason == "CONTINUATION"]


def test_tokens_are_found_only_at_the_end_of_a_history():
    def turn(token):
        return {"role": "assistant", "content": [{"type": "redacted_thinking", "data": token}]}

    user = {"role": "user", "content": "Go on."}
    assert returned_tokens([turn("a"), user, turn("b"), turn("c")]) == ["b", "c"]
    assert returned_tokens([turn("a"), user]) == []


def test_json_of_any_form_is_searched_without_an_error():
    rng = random.Random(0)
    keys = ["type", "role", "content", "data", "choices", "continuation_token", "output"]

    def value(depth):
        if not depth or rng.random() < 0.3:
            return rng.choice([None, 1, "", "é", "assistant", "reasoning", "redacted_thinking"])
        fields = {key: value(depth - 1) for key in rng.sample(keys, 3)}
        return rng.choice([fields, [fields, value(depth - 1)]])

    for _ in range(500):
        add_issued_tokens(issued := {}, {"output": value(4)}, is_finished=True)
        assert all(len(key) == 64 for key in issued)
        assert all(returned_tokens(value(4)))
