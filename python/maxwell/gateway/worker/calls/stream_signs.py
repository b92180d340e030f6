"""Chooses the events that the gateway itself writes to a stream: signs of life, and late errors.

A sign keeps a client from timing out while its call waits or its reply is withheld.
"""

from __future__ import annotations

import re
import time
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import ANTHROPIC, BEDROCK, OLLAMA, OPENAI
from maxwell.gateway.worker.parsing.json_values import Json, as_object, as_objects, as_text, decode
from maxwell.gateway.worker.protocols.gemini_interactions import Interactions
from maxwell.gateway.worker.protocols.openai import Chat, Completions, Responses
from maxwell.gateway.worker.serving.client_timeouts import (
    drops_pings,
    is_codex,
    is_hand_written,
    is_python_sdk,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.serving.routes import Route

COMMENT: Final = b": keep-alive\n\n"
_PING: Final = b'event: ping\ndata: {"type":"ping"}\n\n'
_KEEPALIVE: Final = b'event: keepalive\ndata: {"type":"keepalive","sequence_number":0}\n\n'
"""OpenAI sends this too, but never before `response.created`, which many clients demand first."""
_LOSSY_CHUNK_AFTER_S: Final = 25.0
_ERROR_BYTES_MAX: Final = 1 << 16
_CHAT_CHUNK: Final = "chat.completion.chunk"
_IDENTITY_KEYS: Final = ("id", "created", "model", "service_tier", "system_fingerprint")
_DATA: Final = re.compile(rb"^data: ?(\{[^\r\n]*)", re.MULTILINE)
_PREAMBLE_BYTES_MAX: Final = 1 << 16
"""Bounds the search for the chunks that begin a chat, which have a few hundred bytes each."""


class Sign(NamedTuple):
    """The event that restarts the timeout of a client that ignores comments.

    Attributes:
        event: the encoded event, or a comment if every event could harm the client.
        after_s: how long an open stream gets comments before the first such event.
        allows_trial: whether the event keeps the client waiting without harm, so that a whole reply
            may be withheld. A trial needs that, because it is sent again if its reply is cut.
        role_event: replaces the first event, for clients that need a role in the first chunk.
            Others join the roles of all chunks, so the reply then goes out `without_role`.
        copies_identity: whether the client takes the reply's ID and model from the first chunk,
            and accepts others later. It gets a `chunk_like` the provider's, if there is one.
    """

    event: bytes
    after_s: float = 0
    allows_trial: bool = True
    role_event: bytes = b""
    copies_identity: bool = False


_NO_EVENT: Final = Sign(COMMENT, allows_trial=False)


def has_comments(route: Route) -> bool:
    """Returns whether the clients of an endpoint's streams skip comments."""
    return route.protocol in {OPENAI, ANTHROPIC} or isinstance(route.api, Interactions)


def choose_sign(route: Route, headers: Mapping[str, str], parsed: ModelRequest) -> Sign:
    """Returns the sign of life for a stream that `has_comments`."""
    if route.protocol == ANTHROPIC:
        return Sign(_PING, allows_trial=not drops_pings(headers))
    if isinstance(route.api, Responses):
        takes_event = parsed.is_from_langchain or is_codex(headers) or is_hand_written(headers)
        return Sign(_KEEPALIVE) if takes_event else _NO_EVENT
    # Vercel's AI SDK counts only content, so an empty chunk would not help.
    if not isinstance(route.api, Chat) or "ai-sdk/" in headers.get("user-agent", ""):
        return _NO_EVENT
    if isinstance(route.api, Completions):
        return Sign(_empty_chunk("text_completion", {"text": ""}))
    # This helper takes the reply's ID from the first chunk. LangChain's structured output uses it.
    is_helper = headers.get("x-stainless-helper-method", "").endswith("chat.completions.stream")
    if parsed.is_from_langchain:
        identity = {"model": parsed.model, "created": int(time.time())}
        chunk = _empty_chunk(_CHAT_CHUNK, {"delta": {}}, identity)
        if is_helper:
            return Sign(chunk, _LOSSY_CHUNK_AFTER_S, allows_trial=False, copies_identity=True)
        return Sign(chunk, copies_identity=True)
    # Any program may use that helper's accumulator, and comments restart this SDK's timeout.
    if is_helper or is_python_sdk(headers):
        return _NO_EVENT
    return Sign(
        _empty_chunk(_CHAT_CHUNK, {"delta": {"content": ""}}),
        role_event=_empty_chunk(_CHAT_CHUNK, {"delta": {"role": "assistant", "content": ""}}),
    )


def chunk_like(withheld: bytes | bytearray) -> bytes:
    """Returns an empty chunk with the identity of a chat's first one; nothing if it has none."""
    match = _DATA.search(withheld, 0, _PREAMBLE_BYTES_MAX)
    first = as_object(decode(bytes(match[1]))) if match else {}
    identity = {key: first[key] for key in _IDENTITY_KEYS if key in first}
    return _empty_chunk(_CHAT_CHUNK, {"delta": {}}, identity) if identity else b""


def without_role(withheld: bytes) -> bytes:
    for match in _DATA.finditer(withheld, 0, _PREAMBLE_BYTES_MAX):
        chunk = as_object(decode(match[1])) if b'"role"' in match[1] else {}
        for choice in as_objects(chunk.get("choices")):
            if not choice.get("index") and as_object(choice.get("delta")).pop("role", None):
                changed = msgspec.json.encode(chunk)
                return withheld[: match.start(1)] + changed + withheld[match.end(1) :]
    return withheld


def error_event(route: Route, headers: Mapping[str, str], status: int, body: bytes) -> bytes:
    """Encodes an error response as the event that the client treats most like it."""
    if route.protocol == BEDROCK:
        return b""
    body = body[:_ERROR_BYTES_MAX]
    event = as_object(decode(body))
    if not event.get("error"):  # Such as a proxy's HTML page, which no client would report.
        text = f"the provider answered with status {status}: {body.decode(errors='replace')}"
        event = as_object(decode(Refusal("failed", text).body(route.protocol)))
    if route.protocol == OLLAMA:
        return msgspec.json.encode(event) + b"\n"
    if route.protocol == ANTHROPIC:
        return b"event: error\n" + _encode(event)
    if isinstance(route.api, Interactions):
        return _interaction_error(event["error"])
    if route.protocol == OPENAI and isinstance(route.api, Responses):
        if is_codex(headers):
            return _codex_failure(status, event["error"])
        event |= {"type": "error", "sequence_number": 0}
    return _encode(event)


def _interaction_error(error: object) -> bytes:
    """This API's events have a code that is text, where Google's other errors have a `status`."""
    fields = as_object(error)
    code = as_text(fields.get("code")) or as_text(fields.get("status")).lower()
    message = as_text(fields.get("message")) or str(error)
    event = {"event_type": "error", "error": {"code": code, "message": message}}
    return b"event: error\n" + _encode(event)


def _codex_failure(status: int, error: object) -> bytes:
    """Codex ignores most `error` events, and retries a failure unless it knows the code."""
    code = as_text(as_object(error).get("code"))
    message = as_text(as_object(error).get("message")) or str(error)
    if status in {400, 402} and code != "context_length_exceeded":
        code = "invalid_prompt"  # It then shows the message and stops, as after a 400.
    response = {"status": "failed", "error": {"code": code, "message": message}}
    return _encode({"type": "response.failed", "sequence_number": 0, "response": response})


def _empty_chunk(kind: str, content: Json, identity: Json | None = None) -> bytes:
    """Clients pass over an empty ID and model, because Azure's streams begin with those."""
    choice = {"index": 0, **content, "finish_reason": None}
    chunk: Json = {"id": "", "object": kind, "created": 0, "model": "", "choices": [choice]}
    return _encode(chunk | (identity or {}))


def _encode(event: Json) -> bytes:
    return b"data: %b\n\n" % msgspec.json.encode(event)
