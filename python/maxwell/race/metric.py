"""Extracts the values of a metric from a program's output."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from maxwell.config.patterns import compile_capturing_pattern
from maxwell.errors import ConfigError
from maxwell.market.line_splitter import LineSplitter
from maxwell.market.printed_numbers import (
    EXCERPT_LENGTH,
    REDRAW_MARK,
    SEARCH_TIMEOUT_S,
    captured_text,
    find_matches,
    parse_value,
    plain_text,
    with_redraws_as_lines,
)

if TYPE_CHECKING:
    import regex

PENDING_VALUES_MAX: Final = 64
"""Beyond this many unread values, neighbouring values are merged into the better one."""
CURVE_VALUES_MAX: Final = 100_000
"""After this many values, a curve keeps only the best and the latest few of each reading."""
_CURVE_TAIL: Final = 5

_CURSOR_UP: Final = re.compile(r"\x1b\[\d*[AF]")
"""Nested progress bars redraw with this instead of a carriage return."""
_ERROR: Final = re.compile(r"(?:error|exception|fatal): +\S", re.IGNORECASE)


def compile_pattern(text: str, *, what: str) -> regex.Pattern[str]:
    """Compiles a regular expression whose only group captures the value.

    Raises:
        ConfigError: MX1070.
    """
    hint = r"capture the number in exactly one group, such as 'loss=(\S+)'"
    return compile_capturing_pattern(text, what=what, code="MX1070", hint=hint)


class MetricReader:
    """Collects metric values from output streams, in bounded memory.

    A carriage return or backspace ends a line, as it does in a progress bar. A redrawn line that
    repeats the previous value is not a new report.

    Args:
        pattern: a regular expression with one group. The last match on each line counts.
        sign: 1 to minimize the metric, or -1 to maximize it. Values are multiplied by this.

    Attributes:
        lines: the number of non-empty lines read, without redraws.
        last_line: the start of the latest non-empty line.
        error_line: the same for the latest error message, unless a value followed it.
        unreadable: the first captured text that was not a number.
        has_matched: whether the pattern has matched any line.
        ambiguous_line: the first line on which the pattern captured different numbers.
    """

    def __init__(self, pattern: regex.Pattern[str], sign: int) -> None:
        self._pattern = pattern
        self._sign = sign
        self._splitters: defaultdict[int, LineSplitter] = defaultdict(LineSplitter)
        self._values: list[float] = []  # Unread values for the policy, merged in a burst.
        self._curve: list[float] = []  # Unread values for the record.
        self._count = 0
        self._redrawn_text: str | None = None  # The previous value, if its line is redrawn.
        self.lines = 0
        self.last_line = self.error_line = ""
        self.unreadable: str | None = None
        self.has_matched = False
        self.ambiguous_line: str | None = None

    def feed(self, stream: int, data: bytes) -> None:
        """Reads a chunk of one stream.

        Raises:
            ConfigError: MX1070 if the pattern backtracks too much.
        """
        marked = with_redraws_as_lines(data)
        for line in self._splitters[stream].iter_lines(marked):
            self._read_line(line)

    def finish(self) -> None:
        """Reads the unterminated last line of each stream."""
        for splitter in self._splitters.values():
            for line in splitter.finish():
                self._read_line(line)

    def has_pending(self, count: int, target: float) -> bool:
        """Returns whether `take_values` has at least `count` values, or one within `target`."""
        return len(self._values) >= count or any(-math.inf < v <= target for v in self._values)

    def take_values(self) -> list[float]:
        """Returns the values read since the previous call."""
        values, self._values = self._values, []
        return values

    def take_curve(self) -> list[float]:
        """Like `take_values`, but for the record: bursts are not merged."""
        curve, self._curve = self._curve, []
        return curve

    @property
    def long_lines(self) -> int:
        """The number of lines that were skipped for exceeding 4 KiB."""
        return sum(splitter.too_long for splitter in self._splitters.values())

    def _read_line(self, line: str) -> None:
        is_redrawn = line.endswith(REDRAW_MARK)
        is_repositioned = _CURSOR_UP.search(line) is not None
        line = plain_text(line)
        if not line.strip():
            return
        self.lines += not (is_redrawn or is_repositioned)
        self.last_line = line.strip()[:EXCERPT_LENGTH]
        try:
            matches = find_matches(self._pattern, line)
        except TimeoutError as error:
            raise ConfigError(
                f"the pattern took more than {SEARCH_TIMEOUT_S:g} s on the line {self.last_line!r}",
                code="MX1070",
                hint="write a pattern without nested repetition",
            ) from error
        if not matches:
            if _ERROR.search(line):
                self.error_line = self.last_line
            return
        self.has_matched = True
        captures = [captured_text(match) for match in matches]
        value = parse_value(captures[-1])
        if value is None:
            self.unreadable = self.unreadable or captures[-1][:EXCERPT_LENGTH]
            return
        if self.ambiguous_line is None and any(
            other is not None and repr(other) != repr(value)
            for other in map(parse_value, captures[:-1])
        ):
            self.ambiguous_line = self.last_line
        if repr(value) != self._redrawn_text:
            self._add(self._sign * value)
        self._redrawn_text = repr(value) if is_redrawn else None

    def _add(self, value: float) -> None:
        self._count += 1
        self.error_line = ""
        self._curve.append(value)
        if self._count > CURVE_VALUES_MAX and len(self._curve) > _CURVE_TAIL + 1:
            older = slice(-_CURVE_TAIL - 2, -_CURVE_TAIL)
            self._curve[older] = [min(self._curve[older], key=_finite_first)]
        if len(self._values) == PENDING_VALUES_MAX:
            pairs = zip(self._values[::2], self._values[1::2], strict=True)
            self._values = [min(pair, key=_finite_first) for pair in pairs]
        self._values.append(value)


def _finite_first(value: float) -> float:
    return value if math.isfinite(value) else math.inf
