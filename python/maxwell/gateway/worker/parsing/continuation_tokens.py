"""Finds the tokens with which a request continues an answer of Gemini's.

Google's APIs have a field for them. OpenRouter passes them as encrypted reasoning.
"""

from __future__ import annotations

from hashlib import sha256
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.parsing.json_values import as_objects, as_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.gateway.worker.parsing.json_values import Json

_CONTAINERS: Final = (
    "candidates", "choices", "content", "content_block", "delta", "interaction", "item", "message",
    "output", "reasoning_details", "response",
)  # fmt: skip
"""The keys that lead to a token. A tool's arguments are not among them."""
_ENCRYPTED_FIELDS: Final = {
    "reasoning.encrypted": "data",
    "redacted_thinking": "data",
    "reasoning": "encrypted_content",
}
"""Where the reasoning of Chat Completions, Messages and Responses has its token."""
_END_FIELDS: Final = ("native_finish_reason", "status", "stop_reason")


def token_key(token: str) -> str:
    """Returns a short name for a token. Google's SDK sends it back in base64's other alphabet."""
    text = token.replace("+", "-").replace("/", "_").rstrip("=")
    return sha256(text.encode()).hexdigest()


def own_field(fields: Json) -> str:
    """Returns the token in an object of Google's APIs, or an empty string."""
    return as_text(fields.get("continuationToken") or fields.get("continuation_token"))


def add_issued_tokens(keys: dict[str, bool], payload: Json, *, is_finished: bool) -> None:
    """Adds the keys of the tokens in a response or an event, with whether each ends a part.

    Before that end, Google's streams have checkpoints. Encrypted reasoning also comes with a whole
    answer, so it ends a part only if the reply says so.
    """
    is_continued = False
    for part in _parts([payload]):
        if token := own_field(part):
            keys[token_key(token)] = is_finished
        elif token := _encrypted(part):
            keys.setdefault(token_key(token), False)
        is_continued |= any(part.get(field) == "CONTINUATION" for field in _END_FIELDS)
    if keys and is_continued:
        keys[next(reversed(keys))] = True


def returned_tokens(history: object) -> list[str]:
    """Returns the encrypted reasoning of the model's messages that end a history, latest last."""
    trailing = list(takewhile(_is_from_model, reversed(as_objects(history))))
    return list(filter(None, map(_encrypted, _parts(trailing[::-1]))))


def _is_from_model(item: Json) -> bool:
    return item.get("role") == "assistant" or item.get("type") == "reasoning"


def _encrypted(part: Json) -> str:
    field = _ENCRYPTED_FIELDS.get(as_text(part.get("type")))
    return as_text(part.get(field)) if field else ""


def _parts(objects: list[Json]) -> Iterator[Json]:
    """Yields objects and those within their `_CONTAINERS`, in order."""
    pending = objects[::-1]
    while pending:
        yield (part := pending.pop())
        for key in _CONTAINERS:
            if key in part:
                pending += reversed(as_objects(part[key]))
