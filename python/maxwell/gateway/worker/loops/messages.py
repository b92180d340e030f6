"""Reads the text and tool calls of messages in every protocol. Their key names do not clash."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.worker.parsing.json_values import Json, as_list, as_object, as_objects, as_text
from maxwell.util.printable_text import masked

if TYPE_CHECKING:
    from collections.abc import Iterable

_TOOLS_MAX: Final = 16
_NAME_LENGTH_MAX: Final = 64
_DEPTH_MAX: Final = 8
_MODEL_ITEMS: Final = ("model_output", "reasoning", "thought")
_CALL_KEYS: Final = ("function_call", "functionCall", "toolUse")
_ARGUMENT_KEYS: Final = ("arguments", "input", "args", "action", "actions", "operation")
_ENVELOPE_KEYS: Final = frozenset({
    "cache_control", "cachePoint", "call_id", "id", "name", "role", "status", "tool_call_id",
    "tool_name", "tool_use_id", "toolUseId", "type", "internal_chat_message_metadata_passthrough",
})  # fmt: skip
_DATA_KEYS: Final = frozenset({"json", "response", "result"})
"""Hold a tool's own JSON, in which every key counts."""


class ToolCall(msgspec.Struct, frozen=True):
    """A model's request to run a tool. `id` is empty in protocols that have none."""

    name: str
    arguments: object
    id: str


def is_from_model(message: Json) -> bool:
    """Returns whether a message, a Responses API item or a Gemini step is a part of a reply."""
    kind = as_text(message.get("type"))
    is_item = kind in _MODEL_ITEMS or kind.endswith(("_call", "_result"))
    return (is_item and kind != "function_result") or message.get("role") in ("assistant", "model")


def tool_calls(messages: Iterable[Json]) -> list[ToolCall]:
    """Returns the calls in messages, content blocks or stream deltas."""
    calls: list[ToolCall] = []
    for message in messages:
        for call in as_objects(message.get("tool_calls")):
            function = as_object(call.get("function") or call.get("custom"))
            calls.append(_tool_call(call | function))
        for block in (message, *as_objects(_content(message))):
            kind = block.get("type")
            if isinstance(kind, str) and kind.endswith(("tool_use", "_call")):
                calls.append(_tool_call({"name": kind.removesuffix("_call")} | block))
            calls += map(_tool_call, map(as_object, filter(None, map(block.get, _CALL_KEYS))))
    return calls


def tool_names(names: Iterable[str]) -> tuple[str, ...]:
    """Returns a bounded number of names, shortened and safe to print."""
    return tuple(
        masked(name[:_NAME_LENGTH_MAX]) for name in islice(filter(None, names), _TOOLS_MAX)
    )


def action_text(messages: list[Json], calls: list[ToolCall]) -> str:
    """Returns what the model did: its tool calls, or else its code blocks, or else its text.

    A model that repeats an action often rephrases the explanation, so that is left out.
    """
    if calls:
        return "\n".join(f"{call.name} {encode(call.arguments)}" for call in calls)
    text = plain_text(messages)
    return "\n".join(text.split("```")[1:-1:2]) or text


def plain_text(messages: list[Json]) -> str:
    """Returns what the model wrote, without its reasoning and tool calls."""
    texts: list[str] = []
    for message in messages:
        for block in () if message.get("type") == "reasoning" else as_list(_content(message)):
            if isinstance(block, str):
                texts.append(block)
            elif not (fields := as_object(block)).get("thought"):
                texts.append(as_text(fields.get("text")))
    return "\n".join(texts)


def content_text(messages: list[Json]) -> str:
    """Returns everything in messages except the protocol's labels and IDs."""
    return "\n".join(_strings(messages, 0))


def _content(message: Json) -> object:
    return message.get("content") or message.get("parts")


def _tool_call(call: Json) -> ToolCall:
    arguments = next(map(call.get, filter(call.__contains__, _ARGUMENT_KEYS)), "")
    identifier = call.get("call_id") or call.get("id") or call.get("toolUseId")
    return ToolCall(as_text(call.get("name")), arguments, as_text(identifier))


def _strings(value: object, depth: int) -> list[str]:
    texts: list[str] = []
    for item in as_list(value):
        fields = as_object(item)
        if not fields or depth == _DEPTH_MAX:
            texts.append(encode(item))
            continue
        for key, inner in fields.items():
            if key in _DATA_KEYS:
                texts.append(encode(inner))
            elif key not in _ENVELOPE_KEYS:
                texts += [inner] if isinstance(inner, str) else _strings(inner, depth + 1)
    return texts


def encode(value: object) -> str:
    """Returns text unchanged, and any other value as JSON."""
    try:
        return value if isinstance(value, str) else msgspec.json.encode(value).decode()
    except RecursionError:
        return ""
