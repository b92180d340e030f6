"""Accessors for untrusted JSON: a value of the wrong type reads as empty."""

# `cast` is a function call, which would double the cost of the accessors.
# pyright: reportUnknownVariableType=false

from __future__ import annotations

from typing import Any, Final

import msgspec

type Json = dict[str, Any]
type FieldPath = tuple[str | int, ...]
"""The keys and indexes that lead to a value."""

TOKENS_MAX: Final = 10**12
_COMPLEXITY_MAX: Final = 40_000_000
"""Allows the largest responses with embeddings or log probabilities."""
_CONTAINER_COMPLEXITY: Final = 8
_NOT_PUNCTUATION: Final = bytes(byte for byte in range(256) if byte not in b"[{:,")


def is_too_complex(data: bytes, limit: int = _COMPLEXITY_MAX) -> bool:
    """Returns whether decoding JSON could take more time and memory than `limit` numbers.

    64 MiB of empty arrays would take seconds and 1.5 GiB.
    """
    return len(data) * _CONTAINER_COMPLEXITY > limit and complexity(data) > limit


def complexity(data: bytes) -> int:
    """Returns an upper bound on the cost of decoding JSON, in units of one number."""
    marks = data.translate(None, _NOT_PUNCTUATION)  # One pass over a long history, not four.
    containers = marks.count(b"[") + marks.count(b"{")
    return containers * _CONTAINER_COMPLEXITY + marks.count(b":") * 4 + marks.count(b",")


def decode(data: bytes) -> object:
    """Parses JSON; returns None if it is invalid or too complex."""
    if is_too_complex(data):
        return None
    try:
        return msgspec.json.decode(data)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None


def as_object(value: object) -> Json:
    """Returns `value` if it is a JSON object, otherwise an empty dict."""
    return value if isinstance(value, dict) else {}


def as_list(value: object) -> list[object]:
    """Returns the items of an array; a single value counts as one item."""
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def is_list(value: object) -> bool:
    return isinstance(value, list)


def as_objects(value: object) -> list[Json]:
    """Returns the objects among `as_list(value)`."""
    if isinstance(value, list):
        return [item for item in value if isinstance(item, dict)]
    return [value] if isinstance(value, dict) else []


def as_text(value: object) -> str:
    """Returns `value` if it is a string, otherwise an empty string."""
    return value if isinstance(value, str) else ""


def as_count(value: object) -> int:
    """Returns `value` if it is an integer between 0 and `TOKENS_MAX`, otherwise 0."""
    return value if type(value) is int and 0 <= value <= TOKENS_MAX else 0


def texts_of(source: Json, *keys: str) -> dict[str, str]:
    """Selects the keys that have a non-empty string value."""
    return {key: source[key] for key in keys if key in source and as_text(source[key])}
