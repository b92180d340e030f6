"""Reads the messages in requests and replies of every provider's format, or of any other JSON.

No format is detected as such. Each table below has the providers' names for one thing, and
`_Message.add` sorts a message's parts into tool calls, tool results, reasoning and text by those.
"""

from __future__ import annotations

from itertools import groupby
from typing import Any, Final

import msgspec

from maxwell.records.transcript import Role, ToolCall, Turn

type _Json = dict[str, Any]

_SYSTEM_KEYS: Final = ("system", "instructions", "systemInstruction", "system_instruction")
_INPUT_KEYS: Final = ("messages", "contents", "input", "prompt", "inputText", "message", "content")
_OUTPUT_KEYS: Final = ("output", "steps", "outputs", "results", "generations", "message")
_TEXT_KEYS: Final = ("text", "response", "generation", "completion", "outputText", "refusal")
_REASONING_KEYS: Final = ("reasoning_content", "reasoning", "thinking")
_ROLES: Final[dict[str, Role]] = {
    "system": "system",
    "developer": "system",
    "user": "user",
    "user_input": "user",
    "assistant": "assistant",
    "model": "assistant",
    "model_output": "assistant",
    "tool": "tool",
    "function": "tool",
}
_CALL_WRAPPERS: Final = ("function", "custom", "functionCall", "function_call", "toolUse")
_RESULT_WRAPPERS: Final = ("functionResponse", "function_response", "toolResult")
_IDENTITY_KEYS: Final = frozenset({"type", "id", "call_id", "status", "name", "signature"})
_MARKERS: Final = frozenset({"cachePoint", "thoughtSignature", "redactedContent"})
_FORM_LENGTH_MAX: Final = 2_000


def request_parts(request: object) -> tuple[list[Turn], list[Any]]:
    """Returns a request's system prompt or other leading turns, and its unread messages."""
    if isinstance(request, str):  # A form, or invalid JSON.
        return [Turn("user", request[:_FORM_LENGTH_MAX])] if request else [], []
    body = _object(request)
    # Each block is a turn, so that one that changes does not repeat the others.
    prompts = (_text(block) for key in _SYSTEM_KEYS for block in _items(body.get(key)))
    found = [Turn("system", text) for text in prompts if text]
    key = next((key for key in _INPUT_KEYS if body.get(key)), "")
    if body and not key:
        found.append(Turn("user", _json(body)[:_FORM_LENGTH_MAX]))
    return found, _items(body.get(key))


def reply_turns(reply: object) -> list[Turn]:
    """Returns the messages of a reply; none for an error, or for a result without text."""
    body = _object(reply)
    if "choices" in body:
        messages = [_object(one).get("message", one) for one in _items(body["choices"])]
    elif "candidates" in body:
        messages = [_object(one).get("content") for one in _items(body["candidates"])]
    elif key := next((key for key in _OUTPUT_KEYS if isinstance(body.get(key), dict | list)), ""):
        messages = _items(_object(body[key]).get("message", body[key]))
    else:
        messages = [body] if any(key in body for key in ("content", *_TEXT_KEYS)) else []
    found = [turn for message in messages for turn in message_turns(message, "assistant")]
    return found if "choices" in body or "candidates" in body else _joined(found)


def _joined(found: list[Turn]) -> list[Turn]:
    """Joins the consecutive items of a reply, which lists its thoughts, text and calls apart."""
    joined: list[Turn] = []
    for role, group in groupby(found, key=lambda turn: turn.role):
        parts = list(group)
        text = "\n".join(part.text for part in parts if part.text)
        reasoning = "\n".join(part.reasoning for part in parts if part.reasoning)
        calls = tuple(call for part in parts for call in part.tool_calls)
        joined += [Turn(role, text, calls, reasoning)] if role == "assistant" else parts
    return joined


class _Message:
    """Collects the parts of one message. The tool results in it become turns of their own."""

    def __init__(self) -> None:
        self.texts: list[str] = []
        self.thoughts: list[str] = []
        self.calls: list[ToolCall] = []
        self.results: list[str] = []

    def add(self, part: object) -> None:
        block = _object(part)
        kind = _string(block.get("type"))
        if wrapper := next((key for key in _CALL_WRAPPERS if _object(block.get(key))), ""):
            self.calls.append(_tool_call(block[wrapper], ""))
        elif kind.endswith(("tool_use", "_call")):
            self.calls.append(_tool_call(block, kind))
        elif wrapper := next((key for key in _RESULT_WRAPPERS if key in block), ""):
            self.results.append(_result_text(_object(block[wrapper])))
        elif kind.endswith(("_result", "_call_output")):
            self.results.append(_result_text(block))
        elif kind in ("thinking", "reasoning", "thought"):
            keys = ("thinking", "content", "summary")
            self.thoughts.append(_text(next(filter(None, map(block.get, keys)), None)))
        elif block.get("thought") or "reasoningContent" in block:
            self.thoughts.append(_text(_object(block.get("reasoningContent", block))))
        else:
            self.texts.append(_part_text(part))

    def turns(self, role: Role) -> list[Turn]:
        found = [Turn("tool", text) for text in self.results]
        text, thoughts = ("\n".join(filter(None, parts)) for parts in (self.texts, self.thoughts))
        if text or thoughts or self.calls:
            role = "assistant" if self.calls or thoughts else role
            found.append(Turn(role, text, tuple(self.calls), thoughts))
        return found or ([Turn(role)] if role == "tool" else [])


def message_turns(message: object, default_role: Role) -> list[Turn]:
    """Returns the turns in one message, which has `default_role` unless it states another."""
    body, collected = _object(message), _Message()
    role = _ROLES.get(_string(body.get("role") or body.get("type")))
    if role is None and "parts" not in body:
        collected.add(message)  # An item of the Responses or Interactions API, or a plain text.
        return collected.turns(default_role)
    for part in (
        *_items(body.get("content") or body.get("parts")),
        *_items(body.get("tool_calls")),
    ):
        collected.add(part)
    if body.get("function_call"):
        collected.add({"function_call": body["function_call"]})
    collected.texts += [_string(body.get(key)) for key in ("text", "refusal")]
    collected.thoughts.append(
        next(filter(None, (_string(body.get(k)) for k in _REASONING_KEYS)), "")
    )
    return collected.turns(role or default_role)


def _tool_call(call: _Json, kind: str) -> ToolCall:
    name = _string(call.get("name")) or kind.removesuffix("_call")
    rest = {key: value for key, value in call.items() if key not in _IDENTITY_KEYS}
    arguments = next((call[key] for key in ("arguments", "input", "args") if key in call), rest)
    return ToolCall(name, arguments if isinstance(arguments, str) else _json(arguments))


def _result_text(result: _Json) -> str:
    keys = ("content", "output", "result", "response")
    value = next((result[key] for key in keys if key in result), None)
    return _json(value) if _object(value) else _text(value)


def _text(value: object) -> str:
    """Returns the text of a string, a block, or a list of them."""
    return "\n".join(filter(None, map(_part_text, _items(value))))


def _part_text(part: object) -> str:
    """Returns a part's text, or a placeholder such as `[image]`."""
    if isinstance(part, str):
        return part
    block = _object(part)
    for key in _TEXT_KEYS:
        if isinstance(block.get(key), str):
            return block[key]
    for key in ("parts", "reasoningText"):
        if key in block:
            return _text(block[key])
    if "json" in block:
        return _json(block["json"])
    kind = _string(block.get("type")) or next((key for key in block if key not in _MARKERS), "")
    return f"[{kind}]" if kind else ""


def _object(value: object) -> _Json:
    return value if isinstance(value, dict) else {}  # pyright: ignore[reportUnknownVariableType]


def _items(value: object) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) else [value]  # pyright: ignore[reportUnknownVariableType]


def _string(value: object) -> str:
    return value if isinstance(value, str) else ""


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()
