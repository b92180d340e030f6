"""Says in one line how a request differs from a recorded one."""

from __future__ import annotations

from itertools import zip_longest
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.worker.parsing.json_values import as_list, as_object, is_list

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.gateway.worker.replay.matching import Shape

_CONTEXT_LENGTH: Final = 20
_EXCERPT_LENGTH: Final = 50
_PLACE_LENGTH_MAX: Final = 60


def shared_length(old: Sequence[object], new: Sequence[object]) -> int:
    """Returns how many items at the start of two sequences are equal."""
    pairs = enumerate(zip(old, new, strict=False))
    return next((place for place, (one, other) in pairs if one != other), min(len(old), len(new)))


def difference(recorded: Shape, asked: Shape) -> str:
    """Describes the first place in which a request differs from a recorded one."""
    number = shared_length(recorded.parts, asked.parts)
    if number == min(len(recorded.parts), len(asked.parts)):
        return f"it had {len(recorded.parts) - 1} messages, and now has {len(asked.parts) - 1}"
    old, new = (msgspec.json.decode(shape.parts[number]) for shape in (recorded, asked))
    steps: list[str] = []
    while inner := next((one for one in _children(old, new) if _differ(*one[1:])), None):
        step, old, new = inner
        steps.append(step)
    field = repr(".".join(steps))[1:-1][:_PLACE_LENGTH_MAX]
    place = f"message {number}" if number else field or "the request"
    start = 0
    if isinstance(old, str) and isinstance(new, str):
        start = max(0, shared_length(old, new) - _CONTEXT_LENGTH)
    return f"{place} had {_excerpt(old, start)}, and now has {_excerpt(new, start)}"


def _children(old: object, new: object) -> Iterator[tuple[str, object, object]]:
    """Pairs the fields of two objects, or the items of two lists."""
    if (before := as_object(old)) and (after := as_object(new)):
        yield from ((key, before.get(key), after.get(key)) for key in before | after)
    elif is_list(old) and is_list(new):
        pairs = enumerate(zip_longest(as_list(old), as_list(new)))
        yield from ((str(index), *pair) for index, pair in pairs)


def _differ(old: object, new: object) -> bool:
    return msgspec.json.encode(old) != msgspec.json.encode(new)  # In Python, True equals 1.


def _excerpt(value: object, start: int) -> str:
    """Returns a printable part of a value."""
    if value is None:
        return "nothing"
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    end = start + _EXCERPT_LENGTH
    shown = repr(("…" if start else "") + text[start:end] + ("…" if text[end:] else ""))
    return shown if isinstance(value, str) else shown[1:-1]
