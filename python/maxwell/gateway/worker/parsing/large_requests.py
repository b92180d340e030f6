"""Keeps the body of a large request encoded, so that only child processes decode it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import NAME_LENGTH_MAX
from maxwell.gateway.worker.parsing.json_values import (
    Json,
    as_object,
    as_text,
    decode,
    is_too_complex,
)
from maxwell.gateway.worker.parsing.model_request import parse_form_request, parse_request
from maxwell.gateway.worker.parsing.multipart_form import is_form
from maxwell.gateway.worker.parsing.offload import complexity_if_small, offload, offload_if_large
from maxwell.gateway.worker.parsing.request_history import EncodedHistory
from maxwell.gateway.worker.serving.job_limits import hold_bytes

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.parsing.settings_cache import SettingsCache
    from maxwell.gateway.worker.protocols.base import ApiAdapter

_REQUEST_COMPLEXITY_MAX: Final = 8_000_000
"""A million arrays or objects, which is more than fits in any context window."""
_BYTES_PER_COMPLEXITY: Final = 16
"""The approximate size of decoded values, in addition to their text."""
_REFERENCES_MAX: Final = 10_000
"""Further references to stored input count at their assumed size."""


def request_object(data: bytes) -> Json:
    """Returns the JSON object in a request's body; it is empty if there is none.

    Raises:
        Refusal: the body has too many values.
    """
    check_complexity(data)
    return as_object(decode(data))


def check_complexity(data: bytes) -> None:
    """Raises `Refusal` if a request's body has too many values to decode."""
    if is_too_complex(data, _REQUEST_COMPLEXITY_MAX):
        raise Refusal("size", "the request has too many JSON values")


async def requested_model(data: bytes) -> str:
    """Returns the model that a request's body names, shortened if it is too long to be valid.

    Raises:
        Refusal: the body has too many values.
    """
    return await offload_if_large(
        data, lambda: as_text(request_object(data).get("model"))[: NAME_LENGTH_MAX + 1]
    )


async def parse_body(
    api: ApiAdapter, data: bytes, model: str | None, content_type: str, cache: SettingsCache
) -> ModelRequest:
    """Calls `parse_request`. Read the result's body only through `with_body` or `with_history`."""
    if is_form(content_type):
        return parse_form_request(api, content_type, data, model)

    def parse() -> ModelRequest:
        check_complexity(data)
        return parse_request(api, data, model)

    history = EncodedHistory.find(data, api.history_key, api.notable_words)
    complexity = complexity_if_small(data) if history is None else history.complexity
    if complexity is None:
        return await offload(lambda: _pack(parse()))
    hold_bytes(complexity * _BYTES_PER_COMPLEXITY)
    return cache.parse(api, data, model, history)


async def with_body[Result](
    request: ModelRequest, work: Callable[[ModelRequest], Result]
) -> Result:
    """Calls `work` with a request whose `body` is complete; see `offload` for its restrictions."""
    if request.history is None:
        return await with_history(request, work)

    def decode_and_work() -> Result:
        body = msgspec.json.decode(msgspec.json.encode(request.body))
        return work(replace(request, body=body, history=None))

    return await offload(decode_and_work) if request.history.is_large else decode_and_work()


async def with_history[Result](
    request: ModelRequest, work: Callable[[ModelRequest], Result]
) -> Result:
    """Like `with_body`, but faster, because the messages may be encoded in `history`."""
    if not request.packed:
        return work(request)
    return await offload(lambda: work(_unpack(request)))


def _pack(request: ModelRequest) -> ModelRequest:
    references = request.references[:_REFERENCES_MAX]
    if rest := request.references[_REFERENCES_MAX:]:
        references.append(("", sum(assumed for _, assumed in rest)))
    packed = msgspec.json.encode(request.body)
    return replace(request, body={}, packed=packed, references=references)


def _unpack(request: ModelRequest) -> ModelRequest:
    return replace(request, body=msgspec.json.decode(request.packed), packed=b"")
