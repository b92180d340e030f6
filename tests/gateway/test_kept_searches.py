"""A conversation with Claude keeps its maximum of searches, on which its thinking depends."""

import hashlib
import json
from concurrent.futures import ThreadPoolExecutor

import anthropic
import pytest

from support.gateway.session import session
from support.provider import anthropic_api
from support.provider.request import ApiError

SEARCH = {"type": "web_search_20250305", "name": "web_search"}
QUESTION = {"role": "user", "content": "Tide times?"}


@pytest.fixture(autouse=True)
def _prefix_check(monkeypatch):
    """Makes the provider sign its thinking with the tools, and reject it under other tools."""

    def create_message(request):
        signature = hashlib.sha256(json.dumps(request.body["tools"]).encode()).hexdigest()
        replies = (one["content"] for one in request.body["messages"] if one["role"] == "assistant")
        is_checked = request.body["model"] == "claude-opus-5-5"
        if is_checked and any(blocks[0]["signature"] != signature for blocks in replies):
            raise ApiError(400, "The thinking block is bound to a different conversation.")
        reply = anthropic_api.create_message(request)
        reply["content"][-1]["text"] += f" That is answer {request.number}."
        reply["content"].insert(0, {"type": "thinking", "thinking": "", "signature": signature})
        return reply

    monkeypatch.setitem(anthropic_api.ROUTES, "/messages", create_message)


def converse(s, turns, tool=SEARCH, model="claude-opus-5-5", history=(QUESTION,), maximum=4_096):
    """Returns the history after so many turns."""
    client, messages = s.run.anthropic(), list(history)
    for turn in range(turns):
        reply = client.messages.create(
            model=model, max_tokens=maximum, tools=[tool], messages=messages
        )
        messages.append({"role": "assistant", "content": reply.content})
        messages.append({"role": "user", "content": f"And on day {turn}?"})
    return messages


def sent(s):
    return [one.body for one in s.provider.requests if one.path.endswith("/messages")]


def maxima(s):
    return [body["tools"][0]["max_uses"] for body in sent(s)]


@pytest.mark.parametrize("limit_microusd", [5_000_000, 10_000_000, 12_000_000])
@pytest.mark.parametrize("tool", [SEARCH, SEARCH | {"max_uses": 20}])
def test_twenty_turns_pass_with_one_maximum_and_whole_replies(limit_microusd, tool):
    with session(limit_microusd, searches=2) as s:
        converse(s, 20, tool)
    assert len(set(maxima(s))) == 1
    assert maxima(s)[0] >= 3
    assert {body["max_tokens"] for body in sent(s)} == {4_096}
    assert s.billed_microusd == s.invoice.total_microusd > 1_500_000


def test_a_high_output_maximum_does_not_cost_the_conversation_its_searches():
    with session(5_000_000, searches=2) as s:
        converse(s, 20, SEARCH | {"max_uses": 5}, maximum=16_000)
    assert set(maxima(s)) == {3}


def test_a_conversation_limit_is_treated_alike():
    gateway = {"conversation_spend_max_microusd": 5_000_000}
    with session(50_000_000, gateway=gateway, searches=2) as s:
        converse(s, 20)
    assert len(set(maxima(s))) == 1


def test_an_affordable_maximum_is_never_changed_and_the_limit_ends_the_conversation():
    with session(5_000_000) as s, pytest.raises(anthropic.APIStatusError) as raised:
        converse(s, 99, SEARCH | {"max_uses": 5})
    assert raised.value.status_code == 402
    assert set(maxima(s)) == {5}


def test_a_branch_from_an_earlier_turn_has_the_same_maximum():
    with session(5_000_000, searches=2) as s:
        history = converse(s, 15)
        converse(s, 2, history=[*history[:4], {"role": "user", "content": "And the moon?"}])
    assert len(set(maxima(s))) == 1


def test_parallel_conversations_with_one_prompt_each_keep_their_own():
    with session(12_000_000, searches=2, latency_ms=5) as s, ThreadPoolExecutor(6) as pool:
        histories = list(pool.map(lambda _: converse(s, 6), range(6)))
    assert [len(history) for history in histories] == [13] * 6


def test_an_older_model_gets_fewer_searches_rather_than_a_refusal():
    with session(2_000_000) as s:
        converse(s, 14, model="claude-sonnet-4-6")
    assert maxima(s) == sorted(maxima(s), reverse=True)
    assert maxima(s)[0] > maxima(s)[-1]
