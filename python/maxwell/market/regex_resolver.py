"""The `regex` resolver, which rewards improvements of a number in a process's output.

With `score = "ratio"`, it rewards the size of each improvement; see `RatioResolver`.
"""

from __future__ import annotations

import hashlib
from decimal import Decimal
from fractions import Fraction
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from maxwell.config.result_verifier_options import parse_decimal, parse_regex_options
from maxwell.errors import LedgerError
from maxwell.market.fixed_point_math import ratio_bits_q32
from maxwell.market.resolver_interface import ResolverState, Verdict
from maxwell.market.result_scoring import Improvement, ResultScore, SuccessRates
from maxwell.util.fixed_point import ONE

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from maxwell.config.result_verifier_options import RegexOptions

REGEX_SECONDS_MAX: Final = 0.05
"""Timeout for one regex search. A line that times out earns nothing."""
REGEX_SECONDS_DETERMINISTIC: Final = 5.0
"""Timeout for one regex search in deterministic mode, where a timeout fails the run."""
NO_RESULT: Final = Verdict(accepted=False, why="not a result", silent=True)
_NOT_POSITIVE: Final = Verdict(accepted=False, why='score = "ratio" requires a positive number')


class MatchedNumber(NamedTuple):
    """A number in a line of output, as printed and as an exact value."""

    text: str
    value: Fraction


class NumberMatcher:
    """Extracts and compares the numbers of a `regex` reward.

    This uses `regex` instead of `re` for its timeout support. A search that exceeds 50 ms pays
    nothing and is reported. The timeout is wall-clock time, so it depends on machine load. In
    deterministic mode the timeout is 5 s and fails the run, so that no verdict depends on load.
    """

    def __init__(self, options: RegexOptions, *, what: str, deterministic: bool) -> None:
        self._options = options
        self._what = what
        self._deterministic = deterministic

    def gain(self, value: Fraction, best: Fraction) -> Fraction:
        """Returns how much better `value` is than `best`; negative if it is worse."""
        return best - value if self._options.down else value - best

    def improves(self, value: Fraction, best: Fraction) -> bool:
        """Returns whether `value` is better than `best` by at least `min_step`."""
        gain = self.gain(value, best)
        return gain > 0 and gain >= self._options.min_step

    def search(self, process: int | str, line: str) -> MatchedNumber | Verdict:
        """Returns the number in a line, or the verdict that rejects the line."""
        limit_s = REGEX_SECONDS_DETERMINISTIC if self._deterministic else REGEX_SECONDS_MAX
        try:
            match = self._options.pattern.search(line, timeout=limit_s)
        except (TimeoutError, MemoryError) as error:
            if self._deterministic:
                raise LedgerError(
                    f"{self._what}: the pattern took longer than {limit_s} s on a line of process "
                    f"{process!r}: {line[:80]!r}",
                    code="MX1305",
                    hint="write a pattern that does not backtrack, or run without --deterministic",
                ) from error
            why = f"the pattern took longer than {REGEX_SECONDS_MAX} s"
            return Verdict(accepted=False, why=why, unjudged=True)
        if match is None:
            return NO_RESULT
        text = cast("str | None", match.group(1)) or ""
        value = parse_decimal(text)
        if value is None:
            return Verdict(accepted=False, why=f"not a decimal number: {text[:64]!r}")
        return MatchedNumber(text.strip(), value)


class RegexResolver(ResolverState):
    """Accepts lines containing a number that improves on the process's previous best.

    The options are:

    - `pattern`: an unanchored regex with exactly one group, which captures a decimal number.
    - `direction`: `down` or `up`.
    - `stream`: `stdout`, `stderr`, `report` or `both`. The default is both output streams, because
      compilers and solvers log to either.
    - `first`: `pays` (default) rewards the first number; `baseline` only records it.
    - `min_step`: the minimum improvement; by default any improvement counts.
    - `score`: `rank` (default) selects this class; `ratio` selects `RatioResolver`.

    The last of n randomly ordered numbers is the best with probability 1 / n, so a new best across
    all processes is scored in bits against 1 / n. A number that beats only the process's own best
    is paid but scores no bits.
    """

    def __init__(
        self, options: Mapping[str, object], *, what: str, deterministic: bool = False
    ) -> None:
        parsed = parse_regex_options(options, what=what)
        self.streams = parsed.streams
        self._matcher = NumberMatcher(parsed, what=what, deterministic=deterministic)
        self._first_pays = parsed.first_pays
        super().__init__()
        self._best: dict[int | str, Fraction] = {}
        self._seen = 0
        """Count of numbers seen across all processes."""
        self._overall_best: Fraction | None = None
        self._success_rates = SuccessRates()

    def recall(self, known: Mapping[str, str]) -> None:
        """Restores the best value of each process, keyed by process ID."""
        for process, best in known.items():
            if not process.removeprefix("-").isdigit():
                continue  # stored while the reward had `score = "ratio"`
            self._best[int(process)] = Fraction(best)
            self._observe(int(process), Fraction(best), is_result=False)

    def keep_only(self, processes: Collection[int]) -> None:
        for process in set(self._best).difference(processes):
            self.forget(process)

    def succeed(self, process: int | str, successor: int | str) -> None:
        """Carries a process's best value and success rate over to its restarted successor."""
        self._success_rates.transfer(process, successor)
        best = self._best.get(process)
        if best is not None:
            self._set_best(successor, best)

    def forget(self, process: int | str) -> None:
        self._success_rates.forget(process)
        if self._best.pop(process, None) is not None:
            self._record_change(process, None)

    def _set_best(self, process: int | str, best: Fraction) -> None:
        self._best[process] = best
        self._record_change(process, best)

    def _observe(
        self, process: int | str, value: Fraction, *, is_result: bool
    ) -> ResultScore | None:
        """Records a value, and scores it if it is the best so far across all processes.

        Returns None for any other value, for the first value, and if `is_result` is false.
        """
        self._seen += 1
        best, public = self._overall_best, ONE // self._seen
        if best is None:
            self._overall_best = value
            return None  # the first value is trivially the best
        if not self._matcher.improves(value, best):
            self._success_rates.record_failure(process, public)
            return None
        self._overall_best = value
        return self._success_rates.record_success(process, public) if is_result else None

    def judge(self, process: int | str, line: str) -> Verdict:
        found = self._matcher.search(process, line)
        if isinstance(found, Verdict):
            return found
        value = found.value
        best = self._best.get(process)
        is_result = self._first_pays if best is None else self._matcher.improves(value, best)
        worth = self._observe(process, value, is_result=is_result)
        if best is None or is_result:
            self._set_best(process, value)
        return Verdict(accepted=True, worth=worth) if is_result else NO_RESULT


class RatioResolver(ResolverState):
    """Accepts numbers that improve on the best of all processes, and scores the ratio in bits.

    The scores of consecutive improvements add up exactly to the score of a single step over the
    same range. The best value starts at the `baseline` option. Without that option, the first
    number sets it and earns nothing. Zero and negative numbers are rejected.
    """

    def __init__(self, options: RegexOptions, *, what: str, deterministic: bool = False) -> None:
        super().__init__()
        self.streams = options.streams
        self._matcher = NumberMatcher(options, what=what, deterministic=deterministic)
        self._best = options.baseline
        # A stored value does not apply if the operator has since changed the metric.
        metric = f"{options.down} {options.pattern.pattern}".encode()
        self._key = f"best:{hashlib.sha256(metric).hexdigest()[:16]}"

    def recall(self, known: Mapping[str, str]) -> None:
        """Restores the best value, unless the baseline is better."""
        stored = known.get(self._key)
        if stored is not None and (
            self._best is None or self._matcher.gain(_value(stored), _value(self._best)) > 0
        ):
            self._best = stored

    def judge(self, process: int | str, line: str) -> Verdict:
        found = self._matcher.search(process, line)
        if isinstance(found, Verdict):
            return found
        if found.value <= 0:
            return _NOT_POSITIVE
        previous = self._best
        if previous is not None and not self._matcher.improves(found.value, _value(previous)):
            return NO_RESULT
        self._best = found.text
        self._record_change(self._key, found.text)
        if previous is None:
            return NO_RESULT
        score = ResultScore(
            bits_q32=ratio_bits_q32(_value(previous), found.value),
            improvement=Improvement(previous, found.text),
        )
        return Verdict(accepted=True, worth=score)


def _value(text: str) -> Fraction:
    return Fraction(Decimal(text))
