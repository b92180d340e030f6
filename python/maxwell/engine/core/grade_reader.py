"""Reads the grade from a judge's output as it arrives."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from maxwell.config.patterns import compile_capturing_pattern
from maxwell.market import printed_numbers
from maxwell.market.line_splitter import LineSplitter

if TYPE_CHECKING:
    from collections.abc import Sequence

LINE_BYTES_MAX: Final = 1 << 20
"""A model's whole reply can be one line of JSON, and 128,000 tokens take about half of this."""
_TOO_SLOW: Final = (
    f"--grade took more than {printed_numbers.SEARCH_TIMEOUT_S:g} s on a line of the judge's "
    "output, so it read no grade; write a pattern without nested repetition"
)
_LONG_LINES: Final = (
    f"the judge printed lines over {LINE_BYTES_MAX >> 20} MiB, which --grade does not search"
)


class GradeReader:
    """Finds the last finite number that a pattern captures, in bounded memory."""

    def __init__(self, pattern: str) -> None:
        self._pattern = compile_capturing_pattern(pattern, what="grade", code="MX1006")
        self._splitter = LineSplitter(LINE_BYTES_MAX)
        self._grade: float | None = None
        self._has_timed_out = False

    def add(self, data: bytes) -> None:
        self._search(self._splitter.feed(printed_numbers.with_redraws_as_lines(data)))

    def finish(self) -> float | None:
        """Reads any unterminated last line, and returns the grade."""
        self._search(self._splitter.finish())
        return None if self._has_timed_out else self._grade

    def warnings(self) -> list[str]:
        """Says why the grade may not be the one that the judge meant."""
        if self._has_timed_out:
            return [_TOO_SLOW]
        return [_LONG_LINES] if self._splitter.too_long else []

    def _search(self, lines: Sequence[str]) -> None:
        if self._has_timed_out:
            return
        try:
            for line in reversed(lines):
                if self._take_grade(line):
                    return
        except TimeoutError:
            self._has_timed_out = True

    def _take_grade(self, line: str) -> bool:
        """Returns whether the line has a grade."""
        if not (text := printed_numbers.plain_text(line)):
            return False
        for match in reversed(printed_numbers.find_matches(self._pattern, text)):
            value = printed_numbers.parse_value(printed_numbers.captured_text(match))
            if value is not None and math.isfinite(value):
                self._grade = value or 0.0  # Not -0.0.
                return True
        return False
