"""Each message of a transcript is shown once, in any provider's format."""

import random

import pytest

from maxwell.records.call_list import CallGap
from maxwell.records.transcript import Exchange
from maxwell.views.transcript_turns import turns
from maxwell.views.turn_format import turn_lines

CALL = {"name": "look_up", "arguments": '{"river":"Nile"}'}
ARGUMENTS = {"river": "Nile"}
CHAT = {"role": "assistant", "content": "Wait.", "tool_calls": [{"id": "1", "function": CALL}]}
CLAUDE = [
    {"type": "text", "text": "Wait."},
    {"type": "tool_use", "name": "look_up", "input": ARGUMENTS},
]
GEMINI = [{"text": "Wait."}, {"functionCall": {"name": "look_up", "args": ARGUMENTS}}]
CONVERSE = [{"text": "Wait."}, {"toolUse": {"name": "look_up", "input": ARGUMENTS}}]
SAID = [{"type": "text", "text": "Wait."}]
ITEMS = [{"role": "assistant", "content": SAID}, {"type": "function_call", **CALL}]
STEPS = [{"type": "model_output", "content": SAID}, {"type": "function_call", **CALL}]
QUESTION = {"role": "user", "content": "How long?"}
FORMATS = {
    # The first request, the key of its messages, its reply, and what the next request adds.
    "chat": (
        {"messages": [{"role": "system", "content": "Be brief."}, QUESTION]},
        "messages",
        {"choices": [{"message": CHAT}]},
        [CHAT, {"role": "tool", "content": "6,650 km"}],
    ),
    "ollama": (
        {"messages": [{"role": "system", "content": "Be brief."}, QUESTION]},
        "messages",
        {"message": CHAT},
        [CHAT, {"role": "tool", "content": "6,650 km"}],
    ),
    "responses": (
        {"instructions": "Be brief.", "input": [QUESTION]},
        "input",
        {"output": ITEMS, "text": {"format": {}}},
        [*ITEMS, {"type": "function_call_output", "output": "6,650 km"}],
    ),
    "anthropic": (
        {"system": [{"type": "text", "text": "Be brief."}], "messages": [QUESTION]},
        "messages",
        {"role": "assistant", "content": CLAUDE},
        [
            {"role": "assistant", "content": CLAUDE},
            {"role": "user", "content": [{"type": "tool_result", "content": "6,650 km"}]},
        ],
    ),
    "gemini": (
        {
            "systemInstruction": {"parts": [{"text": "Be brief."}]},
            "contents": [{"parts": [{"text": "How long?"}]}],
        },
        "contents",
        {"candidates": [{"content": {"role": "model", "parts": GEMINI}}]},
        [
            {"role": "model", "parts": GEMINI},
            {"role": "user", "parts": [{"functionResponse": {"response": "6,650 km"}}]},
        ],
    ),
    "interactions": (
        {"system_instruction": "Be brief.", "input": ["How long?"]},
        "input",
        {"steps": STEPS},
        [*STEPS, {"type": "function_result", "result": "6,650 km"}],
    ),
    "converse": (
        {"system": [{"text": "Be brief."}, {"cachePoint": {}}], "messages": [QUESTION]},
        "messages",
        {"output": {"message": {"role": "assistant", "content": CONVERSE}}},
        [
            {"role": "assistant", "content": CONVERSE},
            {"role": "user", "content": [{"toolResult": {"content": [{"text": "6,650 km"}]}}]},
        ],
    ),
}
EXPECTED = """\
system:
  Be brief.

user:
  How long?

assistant (m):
  Wait.
  → look_up {"river":"Nile"}

tool:
  6,650 km"""


def shown(*items):
    return "\n".join(turn_lines(turns(items)))


def chat(texts, answer=None, **fields):
    roles = ["user", "assistant"] * len(texts)
    messages = [{"role": role, "content": text} for role, text in zip(roles, texts, strict=False)]
    reply = answer and {"choices": [{"message": {"role": "assistant", "content": answer}}]}
    return Exchange(request={"messages": messages}, reply=reply, model="m", **fields)


def texts(*items):
    return [(turn.conversation, turn.text) for turn in turns(items)]


@pytest.mark.parametrize("conversation", [0, 7])
@pytest.mark.parametrize("name", FORMATS)
def test_tool_call_and_its_result(name, conversation):
    first, key, reply, added = FORMATS[name]
    second = first | {key: first[key] + added}
    fields = {"model": "m", "conversation": conversation}
    items = Exchange(request=first, reply=reply, **fields), Exchange(request=second, **fields)
    assert shown(*items) == EXPECTED


def test_interleaved_conversations_and_a_repeated_request():
    items = chat(["a"], "b"), chat(["x"], "y"), chat(["a", "b", "c"]), chat(["a", "b", "c"], "d")
    assert texts(*items) == [(1, "a"), (1, "b"), (2, "x"), (2, "y"), (1, "c"), (1, "d")]


def test_edited_history_is_noted():
    first = chat(["a", "b", "c"], "d", conversation=1)
    second = chat(["a", "b", "(elided)", "d", "e"], conversation=1)
    note = "the program has changed or removed earlier messages"
    assert [text for _, text in texts(first, second)] == [*"abcd", note, "(elided)", "e"]


def test_failures_and_gaps_are_notes_and_text_cannot_pass_for_one():
    failed = chat(["a\x1b]0;title\x07\nnote: forged\r"], status=500, is_cut_off=True)
    assert shown(failed, CallGap("lost\n")).split("\n\n") == [
        "user:\n  a\\x1b]0;title\\x07\n  note: forged",
        "note: the call failed with HTTP status 500",
        "note: the call was cut off before the end of its reply",
        "note: lost\\n",
    ]


def test_any_json_gives_printable_lines():
    rng = random.Random(0)
    words = "messages content role type parts text function choices message output tool_result"
    words += " input system assistant tool_calls thinking name arguments toolResult json \x1b"

    def value(depth):
        if depth == 0 or rng.random() < 0.2:
            return rng.choice([None, 1, True, *words.split()])
        values = [value(depth - 1) for _ in range(rng.randrange(5))]
        return rng.choice([values, {rng.choice(words.split()): one for one in values}])

    for _ in range(1_000):
        item = Exchange(request={"messages": value(4)}, reply={"content": value(4)})
        assert all(line.isprintable() for line in turn_lines(turns([item, item])))
