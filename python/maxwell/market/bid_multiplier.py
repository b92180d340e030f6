"""Computes an account's quality: a bid multiplier based on verified bits per joule.

An auction score is bid times quality. Quality depends only on settled usage, never on a bid:

    q = clip(sqrt((I + I0) / (J + J0) / reference), 1/8, 8)

I is the number of bits gained (at least zero) over the last J joules, up to `WINDOW_UJ`. I0 and J0
form the prior: J0 joules at a quarter of the reference rate. The prior gives a new account a
quality of 1/2, so a new account ranks below an average account. docs/design/information.md explains
when to use quality.

An account whose processes subscribe to no rewards has no verified bits. The account's usage history
is cleared whenever one of its processes prints novel output (`maxwell.market.repeated_output`), so
the account keeps the initial quality until its output becomes repetitive.

One model call exceeds that window, and a result takes many calls. The window of an account that
calls models is therefore `WINDOW_CALLS` for each of its jobs, and its output has no effect:

    q = min(sqrt(1/4 + 3/4 * I / J / reference), 8)    if I > 0
    q = clip(1/2 * grace / calls, 1/8, 1/2)            otherwise

So verified bits always rank it above an account that has none.
"""

from __future__ import annotations

from collections import deque
from math import isqrt
from typing import Final, NamedTuple

from maxwell.util.fixed_point import ONE

QUALITY_ONE_PPM: Final = 1_000_000
QUALITY_PPM_MIN: Final = QUALITY_ONE_PPM // 8
QUALITY_PPM_MAX: Final = QUALITY_ONE_PPM * 8
QUALITY_NEW_PPM: Final = QUALITY_ONE_PPM // 2
WINDOW_UJ: Final = 2_000_000
"""Size of the sliding window: two joules of the account's own usage, regardless of time."""
PRIOR_UJ: Final = 200_000
WINDOW_CALLS: Final = 256
"""Size of the window in model calls per job. It holds several results of 40 calls each."""
GRACE_CALLS: Final = 64
"""The calls per job for which an account with rewards keeps the initial quality without bits."""
UNREWARDED_GRACE_CALLS: Final = 4
_CALL: Final = 1 << 32
"""One call of every job, on the scale of `_Sample.position`."""
_SAMPLES: Final = 64
"""Samples are at least this fraction of the window apart, which limits an account to 66."""
_UJ_PER_J: Final = 1_000_000
_NEW_DIVISOR: Final = 4
"""Divides the reference rate for new accounts, giving a bid multiplier of sqrt(1/4) = 1/2."""


class CallUsage(NamedTuple):
    """An account's model calls.

    Attributes:
        total: the cumulative number of calls.
        energy_uj: their cumulative energy.
        jobs: the number of live jobs that have made a call.
        has_rewards: whether a job that made a call subscribed to a reward.
    """

    total: int = 0
    energy_uj: int = 0
    jobs: int = 0
    has_rewards: bool = False


NO_CALLS: Final = CallUsage()


class _Sample(NamedTuple):
    """An account's totals. `position` is its work so far, in the unit of the window."""

    position: int
    energy_uj: int
    bits_q32: int


class Quality:
    """Tracks one account's bid multiplier from its recent verified bits per joule.

    Args:
        reference: the bits per joule that yield a quality of 1.

    Attributes:
        reference_q32: the same, in units of 2^-32.
        is_calling: whether the window is measured in model calls, because it contains one.
        gained_q32: the bits in the window, at least zero.
        used_uj: the energy in the window.
    """

    def __init__(self, reference: float) -> None:
        self.reference_q32: Final = round(reference * ONE)
        assert self.reference_q32 > 0
        self._last = _Sample(0, 0, 0)
        self._samples = deque([self._last])
        self._calls = NO_CALLS
        self._call_position = 0
        """The position after the latest call."""
        self.is_calling = False
        self.gained_q32 = 0
        self.used_uj = 0
        self.ppm = QUALITY_NEW_PPM

    def on_novel_output(self) -> None:
        """Discards the usage history of an unsponsored account, unless it calls models."""
        if not self.is_calling:
            self._samples = deque([self._last])

    def settle(self, *, bits_q32: int, energy_uj: int, calls: CallUsage = NO_CALLS) -> None:
        """Moves the window to the account's totals. Call `update` afterwards.

        Args:
            bits_q32: the account's cumulative bits, in units of 2^-32.
            energy_uj: the cumulative energy of the account's processes, including `calls`.
        """
        assert energy_uj >= self._last.energy_uj
        position = self._advance(energy_uj - self._last.energy_uj, calls)
        self._last = _Sample(position, energy_uj, bits_q32)
        samples, window = self._samples, WINDOW_CALLS * _CALL if self.is_calling else WINDOW_UJ
        while len(samples) > 1 and samples[1].position <= position - window:
            samples.popleft()
        self.used_uj = energy_uj - samples[0].energy_uj
        self.gained_q32 = max(0, bits_q32 - samples[0].bits_q32)
        if position - samples[-1].position >= window // _SAMPLES:
            samples.append(self._last)

    def _advance(self, spent_uj: int, calls: CallUsage) -> int:
        """Returns the position after new usage, in microjoules or else in calls per job.

        A call switches to the latter, and a whole window without one switches back. In between,
        local energy counts as calls of the mean size.
        """
        before, self._calls = self._calls, calls
        calls_uj = calls.energy_uj - before.energy_uj
        if calls_uj and not self.is_calling:
            self._switch_window()
        if self.is_calling:
            work = (calls.total - before.total) * _CALL
            work += (spent_uj - calls_uj) * _CALL * calls.total // calls.energy_uj
            position = self._last.position + work // max(1, calls.jobs)
            if calls_uj:
                self._call_position = position
            if position - self._call_position < WINDOW_CALLS * _CALL:
                return position
            self._switch_window()
        return self._last.position + spent_uj

    def _switch_window(self) -> None:
        """Changes the unit of the window. The usage in it so far becomes its first sample."""
        self.is_calling = not self.is_calling
        first = self._samples[0] if self.is_calling else self._last
        self._samples = deque([first._replace(position=self._last.position)])

    def update(self, average_q32: int | None = None) -> bool:
        """Recomputes the bid multiplier; returns whether it changed.

        Args:
            average_q32: the bits per joule of all accounts that earn bits with model calls. It
                caps their reference, so that one which is far too high still tells them apart.
        """
        ppm = self._calling_ppm(average_q32) if self.is_calling else self._local_ppm()
        before, self.ppm = self.ppm, max(QUALITY_PPM_MIN, min(QUALITY_PPM_MAX, ppm))
        return self.ppm != before

    def _local_ppm(self) -> int:
        prior = self.reference_q32 * PRIOR_UJ // (_NEW_DIVISOR * _UJ_PER_J)
        numerator = (self.gained_q32 + prior) * _UJ_PER_J
        denominator = (self.used_uj + PRIOR_UJ) * self.reference_q32
        return isqrt(numerator * QUALITY_ONE_PPM**2 // denominator)

    def _calling_ppm(self, average_q32: int | None) -> int:
        if not self.gained_q32:
            grace = _CALL * (GRACE_CALLS if self._calls.has_rewards else UNREWARDED_GRACE_CALLS)
            work = self._last.position - self._samples[0].position
            return QUALITY_NEW_PPM * grace // max(grace, work)
        expected = min(self.reference_q32, average_q32 or self.reference_q32) * max(1, self.used_uj)
        numerator = expected + (_NEW_DIVISOR - 1) * self.gained_q32 * _UJ_PER_J
        return isqrt(numerator * QUALITY_ONE_PPM**2 // (_NEW_DIVISOR * expected))
