"""Scores verified results in bits, relative to a public base rate.

Submitting a result is treated as a prediction that it will pass. `public` is the base rate, and
`own` is estimated from the process's history. As in `maxwell.market.fixed_point_math`, a submission
scores log2(own / public) if it passes. A failure scores log2((1 - own) / (1 - public)), which is
negative.

A process that does no better than guessing gains nothing on average, however often it tries. One
that always passes gains nearly log2(1 / base rate) per result.

`own` is (2 passed + 1) / (2 tried + 2) over recent attempts. It is floored at the base rate, so
reliable failure earns nothing. Failures are scored together with the next accepted result.
"""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.market.fixed_point_math import bits_q32, clip
from maxwell.util.fixed_point import ONE

if TYPE_CHECKING:
    from maxwell.market.process_counter_checks import ProcessId

TRIES_MAX: Final = 64
"""At this many attempts, the pass and attempt counts are halved so that old history decays."""
MISSES_MAX: Final = 256
"""Consecutive failures after which a process's estimate falls back to the base rate.

Further failures and the next result then score zero. This limits the pending state to 2 x 256
four-byte integers per process.
"""
REPORTED_BITS_MAX: Final = 8 * 4_096
"""Maximum score that a sponsor's function may return: the number of bits in a 4 KiB line."""


class Improvement(NamedTuple):
    """The best value of a reward before and after a result, as decimal numbers."""

    previous: str
    value: str


class ResultScore(msgspec.Struct, frozen=True, kw_only=True):
    """A result's score in bits, with the probabilities used to compute it."""

    bits_q32: int
    """The score, in units of 2^-32 bit."""
    own: tuple[int, ...] = ()
    """History-based probability of each outcome since the last result, in units of 2^-32."""
    public: tuple[int, ...] = ()
    """Base-rate probability of each outcome in `own`. Empty if a sponsor's function set the score.
    """
    improvement: Improvement | None = None
    """The values whose ratio was scored instead of probabilities. Such a result is paid per bit."""


class _AttemptHistory:
    def __init__(self) -> None:
        self.passed = 0
        self.tried = 0
        self.own: list[int] = []
        self.public: list[int] = []

    def pass_probability(self, public: int) -> int:
        """Returns the probability that the next submitted result passes verification."""
        if len(self.own) >= MISSES_MAX:
            return public
        return max(public, clip(ONE * (2 * self.passed + 1) // (2 * self.tried + 2)))

    def count(self, *, passed: bool) -> None:
        self.passed += passed
        self.tried += 1
        if self.tried >= TRIES_MAX:
            self.passed, self.tried = self.passed // 2, self.tried // 2


class SuccessRates:
    """Scores a reward's results in bits, by comparing a process's success rate with the base rate.

    >>> records = SuccessRates()
    >>> [records.record_success(1, ONE // 16).bits_q32 / ONE for _ in range(3)]  # tends to 4 bits
    [3.0, 3.58..., 3.73...]
    """

    def __init__(self) -> None:
        self._by_process: dict[ProcessId, _AttemptHistory] = {}

    def record_failure(self, process: ProcessId, public: int) -> None:
        """Records a failed attempt. `public` is its base-rate probability of passing."""
        record = self._by_process.setdefault(process, _AttemptHistory())
        own, public = record.pass_probability(clip(public)), clip(public)
        if own != public:  # equal probabilities score exactly zero
            record.own.append(ONE - own)
            record.public.append(ONE - public)
        record.count(passed=False)

    def record_success(self, process: ProcessId, public: int) -> ResultScore:
        """Records a successful attempt and returns its score, including preceding failures."""
        record = self._by_process.setdefault(process, _AttemptHistory())
        own = (*record.own, record.pass_probability(clip(public)))
        baseline = (*record.public, clip(public))
        record.own, record.public = [], []
        record.count(passed=True)
        return ResultScore(
            bits_q32=sum(map(bits_q32, own, baseline, strict=True)), own=own, public=baseline
        )

    def transfer(self, process: ProcessId, successor: ProcessId) -> None:
        """Transfers a process's history to its restarted successor."""
        if process in self._by_process:
            self._by_process[successor] = self._by_process.pop(process)

    def forget(self, process: ProcessId) -> None:
        self._by_process.pop(process, None)


def reported_bits_q32(value: object) -> int | None:
    """Converts a score in bits to fixed point with 32 fractional bits, rounding down.

    `value` is the return value of a user-defined scoring function. Returns None unless it is a
    number between 0 and `REPORTED_BITS_MAX`.

    >>> reported_bits_q32(1.5) == 3 * ONE // 2
    True
    >>> reported_bits_q32(True), reported_bits_q32(float("nan"))
    (None, None)
    """
    if isinstance(value, bool) or not isinstance(value, int | float | Fraction):
        return None
    try:
        bits = Fraction(value)
    except ValueError, OverflowError:  # NaN or infinity
        return None
    return int(bits * ONE) if 0 <= bits <= REPORTED_BITS_MAX else None
