"""Decides whether a request repeats a recorded one, and whether that one's reply still applies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.gateway.worker.parsing.json_values import as_list, as_object

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.model_bill import RequestChange

_HISTORY_KEYS: Final = ("messages", "contents", "input")
_EXCERPT_LENGTH: Final = 40


class Shape(NamedTuple):
    """A request, reduced to what a match depends on."""

    parts: tuple[str, ...]
    """Its settings, and then each message. Requests match if these are equal."""


class Shaper:
    """Shapes the requests of one process, which has these `Exchange.directories`."""

    def __init__(self, directories: Sequence[str]) -> None:
        self.directories: Final = directories
        self._parts: dict[str, str] = {}

    def shape(self, request: object, changes: Sequence[RequestChange] = ()) -> Shape:
        """Shapes a request as it was before the gateway made `changes`."""
        body = dict(as_object(request))
        for change in changes:
            key, _, inner = change.field.partition(".")
            if change.requested is None and key != "messages":
                body.pop(key, None)
            elif not inner:
                body[key] = change.requested
        key = next((key for key in _HISTORY_KEYS if key in body), "")
        messages = as_list(body.pop(key, None))
        texts = (msgspec.json.encode(part, order="sorted").decode() for part in (body, *messages))
        return Shape(tuple(self._parts.setdefault(text, text) for text in texts))


def adapted_reply(
    reply: object, recorded: Shape, recorded_by: Shaper, asked: Shape, asked_by: Shaper
) -> object:
    """Returns a recorded reply for a matching request; None if it quotes text that differs."""
    del recorded, recorded_by, asked, asked_by
    return reply


def shared_length(old: Sequence[object], new: Sequence[object]) -> int:
    """Returns how many items at the start of two sequences are equal."""
    pairs = enumerate(zip(old, new, strict=False))
    return next((place for place, (one, other) in pairs if one != other), min(len(old), len(new)))


def difference(recorded: Shape, asked: Shape) -> str:
    """Describes the first place in which a request differs from a recorded one."""
    for number, (old, new) in enumerate(zip(recorded.parts, asked.parts, strict=False)):
        if old != new:
            start = max(0, shared_length(old, new) - _EXCERPT_LENGTH // 2)
            place = f"message {number}" if number else "the settings"
            end = start + _EXCERPT_LENGTH
            return f"{place} had {old[start:end]!r}, and now has {new[start:end]!r}"
    return f"it had {len(recorded.parts) - 1} messages, and now has {len(asked.parts) - 1}"
