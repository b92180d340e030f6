"""Shortens the longest of many texts, so that all of them fit in a number of bytes."""

from __future__ import annotations

from typing import Final

from maxwell.util.printable_text import encodable
from maxwell.views.pages.assembly import script_json

CHARS_MAX: Final = 200_000
"""A browser lays out a text of this length in a fraction of a second."""
CHARS_MIN: Final = 80
"""Shortening a text any further would save little more than its mark takes."""
_FULL_BYTES_MIN: Final = 1 << 20
"""A smaller excess is not worth leaving out whole texts."""


class Excerpt:
    """A text whose middle may be left out. Answers and errors tend to be at the end."""

    __slots__ = ("_end", "_start", "omitted_chars", "size_bytes")

    def __init__(self, text: str, chars_max: int) -> None:
        self._start, self._end = text, ""
        self.omitted_chars = 0
        self.size_bytes = 0
        """The size of `encoded()` in the page."""
        self.shorten(chars_max)

    def shorten(self, chars_max: int) -> None:
        kept = self._start + self._end
        if len(kept) > chars_max:
            half = chars_max // 2
            self._start, self._end = kept[:half], kept[-half:]
            self.omitted_chars += len(kept) - 2 * half
        elif self.size_bytes:
            return
        self.size_bytes = _size(self.encoded())

    def encoded(self) -> str | tuple[str, int, str]:
        """Returns the text, or its start, the number of missing characters and its end."""
        return (self._start, self.omitted_chars, self._end) if self.omitted_chars else self._start


type Text = str | Excerpt


class Excerpts:
    """Keeps texts within `bytes_max`, by lowering one limit on their length as more arrive."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._chars_max = CHARS_MAX
        self._long: list[Excerpt] = []
        self.size_bytes = 0

    @property
    def shortened_count(self) -> int:
        return sum(1 for excerpt in self._long if excerpt.omitted_chars)

    @property
    def is_full(self) -> bool:
        """Whether even the shortest excerpts no longer fit."""
        return self.size_bytes > max(self._bytes_max, _FULL_BYTES_MIN)

    def keep(self, text: str) -> Text:
        """Returns the text as the page has it. Later calls can still shorten it."""
        text = encodable(text)
        if len(text) <= CHARS_MIN:
            kept = text
            self.size_bytes += _size(text) if text else 0
        else:
            kept = Excerpt(text, self._chars_max)
            self._long.append(kept)
            self.size_bytes += kept.size_bytes
        while self.size_bytes > self._bytes_max and self._chars_max > CHARS_MIN:
            self._lower_limit()
        return kept

    def _lower_limit(self) -> None:
        self._chars_max = max(CHARS_MIN, self._chars_max * 3 // 4)
        for excerpt in self._long:
            self.size_bytes -= excerpt.size_bytes
            excerpt.shorten(self._chars_max)
            self.size_bytes += excerpt.size_bytes


def _size(value: object) -> int:
    return len(script_json(value).encode())
