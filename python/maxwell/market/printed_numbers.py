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
_WHOLE_NUMBER: Final = re.compile(
    r"""
    (?: (?<![^\s=:(]) (?P<minus>[-−])? \.? )?   # not the hyphen of level-3, or an ellipsis
    \d+ (?:\.\d+)* (?:[eE][-+]?\d+)?
    """,
    re.VERBOSE | re.ASCII,
)
_NUMBER_LENGTH_MAX: Final = 32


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


def captured_text(match: regex.Match[str]) -> str:
    r"""Returns a match's group, with any digits, exponent or sign of its number that it omits.

    >>> import regex
    >>> captured_text(regex.search(r"([\d.]+)", "loss=-2.5e-05, lr=0.1"))
    '-2.5e-05'
    """
    line, (start, end) = match.string, match.span(1)
    if start == end or not (line[start].isdigit() or line[start] in "+-−."):
        return match[1] or ""
    window = max(0, start - _NUMBER_LENGTH_MAX), start + EXCERPT_LENGTH
    for number in _WHOLE_NUMBER.finditer(line, *window):
        if number.start() < end and start < number.end():
            # A pattern that spells out the minus drops it on purpose.
            skips_minus = bool(number["minus"]) and "-(" in match.re.pattern
            return line[min(start, number.start() + skips_minus) : max(end, number.end())]
    return match[1]
