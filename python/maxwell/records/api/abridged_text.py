"""Bounds the text in job statuses, so that a reply's size does not depend on what users submit.

Sizes are bytes of JSON, in which one character takes up to six.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

ELLIPSIS: Final = "…"
TEXT_BYTES_MAX: Final = 64 << 10
"""Limit on each of a status's five texts, which together must fit in a NATS message of 1 MiB."""
BRIEF_BYTES_MAX: Final = 4 << 10
"""Limit on text that many jobs can repeat: a batch's command line, and the reason for a kill."""
_LIST_BYTES: Final = 4 << 20
_LISTED_BYTES_MIN: Final = 512
"""Keeps a sample of 11,000 jobs and batches within the 64 MiB that clients accept as one line."""
_CHARACTER_BYTES_MAX: Final = 6
_ITEM_BYTES: Final = 3
"""The quotes and comma around a string in a list."""


def listed_bytes_max(count: int) -> int:
    """Returns the limit on each text in a list of `count` statuses.

    >>> [listed_bytes_max(count) for count in (0, 64, 1_024, 13_000)]
    [65536, 65536, 4096, 512]
    """
    return max(_LISTED_BYTES_MIN, min(TEXT_BYTES_MAX, _LIST_BYTES // max(1, count)))


def surely_fits(length: int, bytes_max: int) -> bool:
    """Returns whether any text of `length` characters is within a limit."""
    return length * _CHARACTER_BYTES_MAX <= bytes_max


def abridge(text: str, bytes_max: int) -> str:
    """Returns a text, or its start and an ellipsis.

    >>> abridge("abcdefgh", 8), abridge("abcdefghi", 8)
    ('abcdefgh', 'abcde…')
    """
    if surely_fits(len(text), bytes_max) or _size(text[: bytes_max + 1]) <= bytes_max:
        return text
    room = bytes_max - len(ELLIPSIS.encode())
    text = text[:room]
    while (size := _size(text)) > room:
        text = text[: len(text) * room // size]
    return text + ELLIPSIS


def abridge_arguments(argv: Iterable[str], bytes_max: int) -> list[str]:
    """Returns the start of a command line, in a time that does not depend on the rest.

    >>> abridge_arguments(["echo", "abcdefghi", "j"], 10)
    ['echo', 'abcde…']
    """
    kept: list[str] = []
    for argument in argv:
        if len(argument) > bytes_max:
            return [*kept, argument[: max(0, bytes_max)] + ELLIPSIS]
        kept.append(argument)
        bytes_max -= len(argument) + 1
    return kept


def abridge_warnings(warnings: tuple[str, ...], bytes_max: int) -> tuple[str, ...]:
    """Returns the newest warnings that fit, after one that counts the others."""
    kept: list[str] = []
    left = bytes_max
    for warning in reversed(warnings):
        kept.append(abridge(warning, bytes_max - _ITEM_BYTES))
        left -= _size(kept[-1]) + _ITEM_BYTES
        if left < 0:
            break
    else:
        return tuple(reversed(kept))
    # The note must fit too, so that abridging the result again changes nothing.
    while True:
        left += _size(kept.pop()) + _ITEM_BYTES
        note = f"earlier warnings not shown: {len(warnings) - max(1, len(kept)):,}"
        if not kept:
            return (note, abridge(warnings[-1], bytes_max - len(note) - 2 * _ITEM_BYTES))
        if len(note) + _ITEM_BYTES <= left:
            return (note, *reversed(kept))


def _size(text: str) -> int:
    return len(json.dumps(text, ensure_ascii=False).encode(errors="replace")) - len('""')
