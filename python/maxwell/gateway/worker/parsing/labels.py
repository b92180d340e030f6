"""Reads the labels that a request carries, by which reports split a bill."""

from __future__ import annotations

import hashlib
import heapq
from itertools import islice
from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.parsing.json_values import as_object, decode
from maxwell.util.printable_text import masked

if TYPE_CHECKING:
    from multidict import MultiMapping

    from maxwell.gateway.worker.parsing.json_values import Json

LABELS_MAX: Final = 24
"""OpenAI and Bedrock allow 16 metadata entries, which leaves room for the other labels."""
KEY_BYTES_MAX: Final = 80
VALUE_BYTES_MAX: Final = 128
_TEXT_FIELDS: Final = ("user", "safety_identifier")
_MAP_FIELDS: Final = ("metadata", "requestMetadata", "labels")
_TEXT_HEADERS: Final = {
    "x-litellm-trace-id": "trace",
    "x-litellm-session-id": "session",
    "x-litellm-agent-id": "agent",
    "x-claude-code-session-id": "session",
}
_TAGS_HEADER: Final = "x-litellm-tags"
_MAP_HEADERS: Final = ("x-litellm-spend-logs-metadata", "x-amzn-bedrock-request-metadata")


def body_labels(body: Json) -> dict[str, str]:
    """Returns the labels in a request's body.

    >>> body_labels({"user": "ann", "metadata": {"epoch": 2, "input": {"text": "a prompt"}}})
    {'user': 'ann', 'metadata.epoch': '2'}
    """
    labels = {key: text for key in _TEXT_FIELDS if key in body and (text := _text(body[key]))}
    for field in _MAP_FIELDS:
        if field in body:
            labels |= _metadata(as_object(body[field]))
    return labels


def call_labels(
    headers: MultiMapping[str], of_body: dict[str, str], sub_budget: int
) -> dict[str, str]:
    """Returns all labels of a call. If there are too many, metadata is left out."""
    labels = {"sub_budget": str(sub_budget)} if sub_budget else {}
    for header in filter(headers.get, _TEXT_HEADERS):
        labels.setdefault(_TEXT_HEADERS[header], _text(headers[header]))
    if _TAGS_HEADER in headers and (tags := _tags(headers.getall(_TAGS_HEADER))):
        labels["tags"] = tags
    labels |= of_body
    for value in filter(None, map(headers.get, _MAP_HEADERS)):
        labels |= _metadata(as_object(decode(value.encode(errors="replace"))))
    return labels if len(labels) <= LABELS_MAX else dict(islice(labels.items(), LABELS_MAX))


def _metadata(entries: Json) -> dict[str, str]:
    keys = (key for key, value in entries.items() if isinstance(value, str | int | float))
    return {
        _bounded(f"metadata.{key}", KEY_BYTES_MAX): text
        for key in heapq.nsmallest(LABELS_MAX, keys)
        if (text := _text(entries[key]))
    }


def _tags(lists: list[str]) -> str:
    """Makes one value of all tags, so that a call belongs to one group."""
    return _text(",".join(sorted({tag.strip() for tag in ",".join(lists).split(",")} - {""})))


def _text(value: object) -> str:
    """Arrays and objects are no labels, because frameworks put whole prompts in them."""
    if isinstance(value, int | float):
        value = str(value).lower()
    return _bounded(value, VALUE_BYTES_MAX) if isinstance(value, str) else ""


def _bounded(text: str, bytes_max: int) -> str:
    """Returns printable text. If that changes it, a hash keeps it apart from other texts."""
    data = text.encode(errors="surrogatepass")
    if len(data) <= bytes_max and text.isprintable():
        return text
    suffix = f"~{hashlib.sha256(data).hexdigest()[:16]}"
    start = masked(text[:bytes_max])
    return start.encode()[: bytes_max - len(suffix)].decode(errors="ignore") + suffix
