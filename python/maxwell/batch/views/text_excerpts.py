"""Fits untrusted texts into a few lines of a terminal."""

from __future__ import annotations

import textwrap
from typing import TYPE_CHECKING, Final, NamedTuple

from rich.cells import chop_cells

if TYPE_CHECKING:
    from collections.abc import Sequence

GAP: Final = "[…]"
_TAB_WIDTH: Final = 4


class Excerpt(NamedTuple):
    """A text, which keeps its beginning and its end if it has to be shortened."""

    text: str
    lines_max: int
    prefers_end: bool = False
    """Whether its end matters most, as in a traceback or an answer that follows its reasoning."""


def fit(excerpts: Sequence[Excerpt], *, width: int, lines_max: int) -> list[list[str]]:
    """Returns the lines of each excerpt. All get one, and share the rest of `lines_max` in turn."""
    wrapped = [_wrap(excerpt, width) for excerpt in excerpts]
    wanted = [min(len(lines), one.lines_max) for lines, one in zip(wrapped, excerpts, strict=True)]
    counts = [1] * len(excerpts)
    for count in range(2, lines_max + 1):
        for place in range(len(excerpts)):
            if wanted[place] >= count and sum(counts) < lines_max:
                counts[place] = count
    return [
        _shorten(lines, count, width, prefers_end=excerpt.prefers_end)
        for lines, count, excerpt in zip(wrapped, counts, excerpts, strict=True)
    ]


def _wrap(excerpt: Excerpt, width: int) -> list[str]:
    """Wraps a text, except for blank lines and a middle that could never be shown."""
    lines = [line for line in excerpt.text.split("\n") if line.strip(" \t\r")]
    kept = excerpt.lines_max + 1
    if len(lines) > 2 * kept:
        lines = lines[:kept] + lines[-kept:]
    return [part for line in lines for part in _wrap_line(line, width, kept)] or [""]


def _wrap_line(line: str, width: int, kept: int) -> list[str]:
    line = line.rstrip(" \t\r")
    if len(line) > 2 * kept * width:
        line = f"{line[: kept * width]} {GAP} {line[-kept * width :]}"
    line = "".join(map(_printable, line.expandtabs(_TAB_WIDTH)))
    parts = textwrap.wrap(line, width, break_on_hyphens=False)
    return [piece for part in parts for piece in chop_cells(part, width)]  # Some glyphs are wide.


def _printable(character: str) -> str:
    return character if character.isprintable() else character.encode("unicode_escape").decode()


def _shorten(lines: list[str], count: int, width: int, *, prefers_end: bool) -> list[str]:
    if len(lines) <= count:
        return lines
    room = width - len(GAP) - 1
    if count == 1 and prefers_end:
        return [f"{GAP} {chop_cells(lines[-1][::-1], room)[0][::-1].strip()}"]
    first_count = 1 if prefers_end else (count + 1) // 2
    first, last = lines[:first_count], lines[len(lines) - (count - first_count) :]
    return [*first[:-1], f"{chop_cells(first[-1], room)[0].rstrip()} {GAP}", *last]
