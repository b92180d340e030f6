"""Merges the parts of a reply that a stream's events carry."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from maxwell.gateway.worker.parsing.json_values import as_object, decode

if TYPE_CHECKING:
    from collections.abc import Container

    from maxwell.gateway.worker.parsing.json_values import Json


class Text:
    """A string that arrives in pieces, which are joined only once."""

    __slots__ = ("pieces",)

    def __init__(self, *pieces: str) -> None:
        self.pieces = list(pieces)

    def value(self) -> object:
        return "".join(self.pieces)


class JsonText(Text):
    """A JSON value that arrives in pieces. It stays a string if the stream was cut within it."""

    __slots__ = ()

    def value(self) -> object:
        text = "".join(self.pieces)
        value = decode(text.encode() or b"{}")
        return text if value is None else value


class Indexed:
    """A list of objects that events address by their index."""

    __slots__ = ("items",)

    def __init__(self) -> None:
        self.items: dict[int, Json] = {}

    def at(self, index: object) -> Json:
        """Returns the object with an index, which is 0 unless it is a number."""
        return self.items.setdefault(index if isinstance(index, int) else 0, {})

    def value(self) -> object:
        return [self.items[index] for index in sorted(self.items)]


def encode(reply: object) -> bytes:
    """Encodes JSON that may contain `Text` and `Indexed`."""
    return msgspec.json.encode(reply, enc_hook=lambda part: part.value())


def append(target: Json, key: str, piece: object, kind: type[Text] = Text) -> None:
    """Continues a string of `target`, if `piece` is one."""
    if not isinstance(piece, str):
        return
    text = target.get(key)
    if not isinstance(text, Text):
        text = target[key] = kind(text) if isinstance(text, str) else kind()
    text.pieces.append(piece)


def indexed(target: Json, key: str) -> Indexed:
    """Returns a list of `target`, which then takes objects by their index."""
    found = target.get(key)
    if not isinstance(found, Indexed):
        earlier: list[Any] = target[key] if isinstance(found, list) else []
        found = target[key] = Indexed()
        for index, item in enumerate(earlier):
            merge(found.at(index), as_object(item))
    return found


def child(target: Json, key: str) -> Json:
    """Returns an object of `target`, and adds it if necessary."""
    if not isinstance(target.get(key), dict):
        target[key] = {}
    return target[key]


def merge(target: Json, part: Json, *, texts: Container[str] = (), extends: bool = False) -> None:
    """Copies `part` into `target`. A null or empty value replaces nothing.

    Args:
        texts: the keys whose strings continue earlier ones.
        extends: whether lists continue earlier ones.
    """
    for key in part:
        value = part[key]
        if isinstance(value, dict):
            merge(child(target, key), part[key], texts=texts, extends=extends)
        elif isinstance(value, str) and key in texts:
            append(target, key, value)
        elif isinstance(value, list) and extends and isinstance(target.get(key), list):
            target[key] += part[key]
        elif value in (None, "", []):
            target.setdefault(key, [] if value == [] else value)
        else:
            target[key] = list(part[key]) if isinstance(value, list) else value


def without(source: Json, *keys: str) -> Json:
    return {key: value for key, value in source.items() if key not in keys}
