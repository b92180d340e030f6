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


class MarkerPlace(NamedTuple):
    """The last block of a prefix to cache, and the key of its marker."""

    message: int
    block: int
    key: str


def prompt_digests(request: ModelRequest) -> list[tuple[str, int]]:
    """Returns the key and the number of messages of the longest prefixes, longest first."""
    if not isinstance(request.body.get("messages"), list):
        return []
    settings = msgspec.json.encode([request.body.get(key) for key in _CACHED_SETTINGS])
    digests = message_digests(request, "messages", settings)
    if digests and _message(request, digests[0][1] - 1).get("role") == "assistant":
        del digests[0]  # The next request will have the whole reply instead of its start.
    return digests


def find_places(key: str, lengths: list[int], request: ModelRequest) -> tuple[MarkerPlace, ...]:
    """Returns the places that cache the request's first messages, for each number of them."""
    places = {_last_place(request, key, length) for length in lengths}
    return tuple(sorted(place for place in places if place is not None))


def _last_place(request: ModelRequest, key: str, length: int) -> MarkerPlace | None:
    for index in reversed(range(max(0, length - _SEARCHED_MESSAGES), length)):
        content = _message(request, index).get("content")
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
    except (msgspec.DecodeError, RecursionError):
        return {}
