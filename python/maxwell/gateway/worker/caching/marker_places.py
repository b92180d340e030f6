"""Identifies a request's prompt, and finds the blocks that can have a cache marker.

Markers go on blocks, since not every platform accepts one at the top level of a request.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.gateway.worker.parsing.json_values import Json, as_list, as_object, as_text
from maxwell.gateway.worker.pricing.token_count_cache import message_digests

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.model_request import ModelRequest

CACHE_CONTROL: Final = "cache_control"
CACHE_POINT: Final = "cachePoint"
_CACHED_SETTINGS: Final = (
    "additionalModelRequestFields", "output_config", "reasoning", "response_format", "speed",
    "system", "thinking", "tool_choice", "toolConfig", "tools",
)  # fmt: skip
"""A change to one of these invalidates the cached messages."""
_MARKABLE_TYPES: Final = ("document", "image", "search_result", "tool_result", "tool_use")
_MARKABLE_CONVERSE_KEYS: Final = ("image", "text", "toolResult", "toolUse")
"""Bedrock rejects a cache point after a document, a video or reasoning."""
_SEARCHED_MESSAGES: Final = 4
_INSTRUCTIONS_MAX: Final = 32
"""Bounds the search among the system messages that follow the latest user message."""
_BYTES_PER_TOKEN: Final = 4


class MarkerPlace(NamedTuple):
    """The last block of a prefix to cache, and the key of its marker."""

    message: int
    block: int
    key: str


class PromptShape(NamedTuple):
    """The parts of a prompt that a later request can extend.

    Attributes:
        digests: the key and the number of messages of the longest prefixes, longest first.
        passing_tokens: the estimated size of the prompt's end that cannot be cached, because it
            begins with a reminder.
    """

    digests: list[tuple[str, int]]
    passing_tokens: int = 0


def prompt_shape(request: ModelRequest) -> PromptShape:
    """Identifies a request's prompt."""
    if not isinstance(request.body.get("messages"), list):
        return PromptShape([])
    settings = msgspec.json.encode([request.body.get(key) for key in _CACHED_SETTINGS])
    digests = message_digests(request, "messages", settings)
    role = _message(request, digests[0][1] - 1).get("role") if digests else None
    if role == "assistant":
        del digests[0]  # The next request will have the whole reply instead of its start.
    if not digests or role not in ("assistant", "system"):
        return PromptShape(digests)
    length = digests[0][1]
    passing = (_message(request, index) for index in range(_lasting(request, length), length))
    size_bytes = sum(len(msgspec.json.encode(message.get("content"))) for message in passing)
    return PromptShape(digests, size_bytes // _BYTES_PER_TOKEN)


def find_places(key: str, lengths: list[int], request: ModelRequest) -> tuple[MarkerPlace, ...]:
    """Returns the places that cache the request's first messages, for each number of them."""
    places = {_last_place(request, key, length) for length in lengths}
    return tuple(sorted(place for place in places if place is not None))


def _lasting(request: ModelRequest, length: int) -> int:
    """Returns how many of the first `length` messages the model will see unchanged later."""
    lasting = length
    for index in reversed(range(max(0, length - _INSTRUCTIONS_MAX), length)):
        message = _message(request, index)
        if message.get("role") != "system":
            break
        if _is_reminder(message):
            lasting = index
    return lasting


def _is_reminder(message: Json) -> bool:
    """The provider hides such a message after the next user message, and rejects its marker."""
    return message.get("clear_at") not in (None, "never")


def _last_place(request: ModelRequest, key: str, length: int) -> MarkerPlace | None:
    end = _lasting(request, length)
    for index in reversed(range(max(0, end - _SEARCHED_MESSAGES), end)):
        message = _message(request, index)
        content = None if _is_reminder(message) else message.get("content")
        if isinstance(content, str) and content.strip() and key == CACHE_CONTROL:
            return MarkerPlace(index, 0, key)
        blocks = [] if as_object(content) else as_list(content)
        for position in reversed(range(len(blocks))):
            if _is_markable(as_object(blocks[position]), key):
                return MarkerPlace(index, position, key)
    return None


def _is_markable(block: Json, key: str) -> bool:
    if key == CACHE_POINT:
        return any(map(block.get, _MARKABLE_CONVERSE_KEYS))
    if block.get("type") == "text":
        return bool(as_text(block.get("text")).strip())
    return block.get("type") in _MARKABLE_TYPES


def _message(request: ModelRequest, index: int) -> Json:
    """Returns a message, or an empty one if the gateway cannot decode it."""
    if request.history is None:
        return as_object(request.body["messages"][index])
    try:
        return as_object(request.history.message(index))
    except msgspec.DecodeError, RecursionError:
        return {}
