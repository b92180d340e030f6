"""The `regex` resolver with `score = "ratio"`, which rewards the size of an improvement."""

from __future__ import annotations

import hashlib
from decimal import Decimal
from fractions import Fraction
from typing import TYPE_CHECKING, Final

from maxwell.market.fixed_point_math import ratio_bits_q32
from maxwell.market.regex_resolver import NO_RESULT, NumberMatcher
from maxwell.market.resolver_interface import ResolverState, Verdict
from maxwell.market.result_scoring import Improvement, ResultScore

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.config.result_verifier_options import RegexOptions

_NOT_POSITIVE: Final = Verdict(accepted=False, why='score = "ratio" requires a positive number')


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
        """Accepts a line whose number improves on the best value by `min_step`."""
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
