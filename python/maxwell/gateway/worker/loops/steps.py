"""Finds the latest step in a request: the model's last action, and the result that follows it.

Only the first message and the last two steps are read, however long the history is.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.gateway.worker.loops.digests import ReplyDigest
from maxwell.gateway.worker.loops.fingerprints import Fingerprint, of_action, of_result
from maxwell.gateway.worker.loops.messages import (
    ToolCall,
    action_text,
    content_text,
    is_from_model,
    tool_calls,
    tool_names,
)
from maxwell.gateway.worker.parsing.json_values import Json, as_list, as_object, as_text

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.request_history import EncodedHistory

_OPERATIONS: Final = frozenset({"chat", "generate_content"})
_MESSAGES_MAX: Final = 256
"""The most messages that are read as one action or one result."""
_EDGE_LENGTH: Final = 2_048
_NO_RESULT: Final = of_result("")


class Place(NamedTuple):
    """Identifies a step, so that the next request can be matched to it.

    Attributes:
        opening: a hash of the first message after the system prompt.
        position: the index of the action in the history.
        action: a hash of the action and its call IDs; 0 before the model's first action.
        result: a hash of the result.
    """

    opening: int
    position: int
    action: int
    result: int


class Step(msgspec.Struct, frozen=True):
    """The latest step of a request.

    Attributes:
        place: identifies this step.
        previous: identifies the step before it.
        reference: a hash of the ID of the stored response or conversation that it extends, or 0.
        is_named: whether `reference` names a conversation, and so is the same in each request.
        tools: the tools that the action called.
        action: None if the request holds no action.
        marks: identify the reply that the action repeats.
    """

    place: Place
    previous: Place
    reference: int
    is_named: bool
    tools: tuple[str, ...]
    action: Fingerprint | None
    result: Fingerprint
    marks: tuple[int, ...]


class _Span(msgspec.Struct):
    place: Place
    action: list[Json]
    calls: list[ToolCall]
    action_text: str
    result: str


class _History:
    """A request's messages. Encoded ones are decoded when they are first read."""

    def __init__(self, messages: list[object], encoded: EncodedHistory | None) -> None:
        self._messages, self._encoded = messages, encoded
        self._decoded: dict[int, Json] = {}
        self.length = len(encoded or messages)

    def message(self, index: int) -> Json:
        if index not in self._decoded:
            encoded = self._encoded
            value = self._messages[index] if encoded is None else encoded.message(index)
            self._decoded[index] = (
                {"content": value} if isinstance(value, str) else as_object(value)
            )
        return self._decoded[index]

    def objects(self, start: int, end: int) -> list[Json]:
        return list(filter(None, map(self.message, range(start, end))))

    def opening(self) -> list[Json]:
        """Returns the first message after the system prompt, if there is one."""
        for index in range(min(8, self.length)):
            message = self.message(index)
            if message and message.get("role") not in ("system", "developer"):
                return [message]
        return []


def latest_step(operation: str, body: Json, encoded: EncodedHistory | None = None) -> Step | None:
    """Returns None for a request that is not part of a conversation."""
    messages = as_list(body.get("messages") or body.get("contents") or body.get("input"))
    if operation not in _OPERATIONS or not messages:
        return None
    history = _History(messages, encoded)
    opening = _hash(content_text(history.opening()))
    # A request may end with the start of the reply that it wants.
    end = _run_start(history, history.length, from_model=True) or history.length
    last = _span(history, end, opening)
    previous = _span(history, last.place.position, opening).place
    named = as_text(as_object(body.get("conversation")).get("id", body.get("conversation")))
    reference = named or as_text(
        body.get("previous_response_id")
        or body.get("previous_interaction_id")
        or as_object(body.get("thread")).get("previous_message_id")
    )
    action, tools, marks = None, (), ()
    if last.action:
        digest = ReplyDigest()
        tools = tool_names(call.name for call in digest.add(last.action, last.calls))
        action, marks = of_action(last.action_text), digest.marks()
    # An opening prompt is often long, and is not the result of an action.
    result = of_result(last.result) if last.action or reference else _NO_RESULT
    return Step(
        last.place, previous, stable_hash(reference), bool(named), tools, action, result, marks
    )


def _span(history: _History, end: int, opening: int) -> _Span:
    """Reads the step before `end`: the model's messages up to `middle`, and then their result."""
    middle = _run_start(history, end, from_model=False)
    start = _run_start(history, middle, from_model=True)
    result = content_text(history.objects(middle, end)) if end else ""
    calls: list[ToolCall] = []
    text, identity = "", 0
    if action := history.objects(start, middle) if middle else []:
        calls = tool_calls(action)
        text = action_text(action, calls)
        identity = hash((_hash(text), *(stable_hash(call.id) for call in calls)))
    return _Span(Place(opening, start, identity, _hash(result)), action, calls, text, result)


def _run_start(history: _History, end: int, *, from_model: bool) -> int:
    """Returns where the messages from one side that end at `end` begin."""
    start, lowest = end, max(0, end - _MESSAGES_MAX)
    while start > lowest and is_from_model(history.message(start - 1)) == from_model:
        start -= 1
    return start


def stable_hash(text: str) -> int:
    """Returns a hash that is the same on every node, and 0 for an empty text."""
    if not text:
        return 0
    return int.from_bytes(blake2b(text.encode(errors="replace"), digest_size=7).digest())


def _hash(text: str) -> int:
    return hash((len(text), stable_hash(text[:_EDGE_LENGTH] + text[-_EDGE_LENGTH:])))
