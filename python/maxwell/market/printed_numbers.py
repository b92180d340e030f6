"""Reads the numbers that a pattern captures in a program's output, for races and grades."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import regex

SEARCH_TIMEOUT_S: Final = 2.0
"""Timeout for matching the pattern against one line."""
EXCERPT_LENGTH: Final = 120

_REDRAW: Final = re.compile(rb"\r(?!\n)|\x08+")
REDRAW_MARK: Final = "\x08"
_ESCAPE: Final = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")
_NUMBER: Final = re.compile(
    r"""
    (?: [A-Za-z_][\w.]*\( | ["'\[(] )*   # tensor(, np.float64( or a quote
    ( [-+]? (?: \d+(?!,\d) | \d*\.\d+ | \d+\. ) (?:e[-+]?\d+)? | [-+]? (?:nan|inf(?:inity)?) )
    (?! \w | [./:]\d )                   # not a unit, version, fraction or time
    """,
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)
_INSIDE_NUMBER: Final = re.compile(r"(?<=\d)(?:\.|[eE][-+]?)?\d|(?<=\d[.eE])[-+]?\d")
"""Matches at a position within a number, such as after the `1` of `12.5` or of `1e-3`."""
_AFTER_MINUS: Final = re.compile(r"(?<=[\s=:(]-)\d")
"""Matches at the `3` of `loss=-3`."""


def with_redraws_as_lines(data: bytes) -> bytes:
    """Ends a line with `REDRAW_MARK` at each carriage return or backspace of a progress bar."""
    return _REDRAW.sub(f"{REDRAW_MARK}\n".encode(), data)


def plain_text(line: str) -> str:
    """Returns a line without a terminal's escape sequences, and without `REDRAW_MARK`."""
    return _ESCAPE.sub("", line.removesuffix(REDRAW_MARK))


def find_matches(pattern: regex.Pattern[str], line: str) -> list[regex.Match[str]]:
    """Returns all matches in a line, or raises `TimeoutError` after `SEARCH_TIMEOUT_S`."""
    try:
        return list(pattern.finditer(line, timeout=SEARCH_TIMEOUT_S))
    except MemoryError as error:  # `regex` gives up when it has too many steps to take back.
        raise TimeoutError from error


def parse_value(text: str) -> float | None:
    """Returns the number at the start of captured text, or None if it is missing or ambiguous.

    >>> [parse_value(text) for text in ("0.25,", "tensor(1e-3)", "91%]", "0,25", "3/4", "12ms")]
    [0.25, 0.001, 91.0, None, None, None]
    """
    match = _NUMBER.match(text.strip()[:EXCERPT_LENGTH].replace("−", "-"))
    return None if match is None else float(match[1])


def is_partial(match: regex.Match[str]) -> bool:
    """Returns whether the group omits digits, the exponent or the sign of a number."""
    line, (start, end) = match.string, match.span(1)
    if _INSIDE_NUMBER.match(line, start) or _INSIDE_NUMBER.match(line, end):
        return True
    # A pattern that spells out the minus drops it on purpose.
    return _AFTER_MINUS.match(line, start) is not None and "-(" not in match.re.pattern
