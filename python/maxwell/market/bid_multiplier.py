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
"""

from __future__ import annotations

from collections import deque
from math import isqrt
from typing import Final

from maxwell.util.fixed_point import ONE

QUALITY_ONE_PPM: Final = 1_000_000
QUALITY_PPM_MIN: Final = QUALITY_ONE_PPM // 8
QUALITY_PPM_MAX: Final = QUALITY_ONE_PPM * 8
QUALITY_NEW_PPM: Final = QUALITY_ONE_PPM // 2
WINDOW_UJ: Final = 2_000_000
"""Size of the sliding window: two joules of the account's own usage, regardless of time."""
PRIOR_UJ: Final = 200_000
_STEP_UJ: Final = WINDOW_UJ // 64
"""Minimum spacing between samples, which limits the history to 66 samples per account."""
_UJ_PER_J: Final = 1_000_000
_NEW_DIVISOR: Final = 4
"""Divides the reference rate for new accounts, giving a bid multiplier of sqrt(1/4) = 1/2."""


class Quality:
    """Tracks one account's bid multiplier from its recent verified bits per joule.

    Args:
        reference: the bits per joule that yield a quality of 1; at least 1.
    """

    def __init__(self, reference: int) -> None:
        assert reference >= 1
        self._reference = reference
        self._samples: deque[tuple[int, int]] = deque([(0, 0)])
        self._last = (0, 0)
        self.ppm = QUALITY_NEW_PPM

    def reset_window(self) -> None:
        """Discards the usage history. Called when an unsponsored account prints novel output."""
        self._samples.clear()
        self._samples.append(self._last)

    def settle(self, *, bits_q32: int, energy_uj: int) -> bool:
        """Updates the bid multiplier from the account's totals; returns whether it changed.

        Args:
            bits_q32: the account's cumulative bits, in units of 2^-32.
            energy_uj: the cumulative energy of the account's processes.
        """
        samples = self._samples
        assert energy_uj >= samples[-1][0]
        self._last = (energy_uj, bits_q32)
        while len(samples) > 1 and samples[1][0] <= energy_uj - WINDOW_UJ:
            samples.popleft()
        window_uj = energy_uj - samples[0][0]
        gained = max(0, bits_q32 - samples[0][1])
        if energy_uj - samples[-1][0] >= _STEP_UJ:
            samples.append((energy_uj, bits_q32))
        prior = self._reference * ONE * PRIOR_UJ // (_NEW_DIVISOR * _UJ_PER_J)
        numerator = (gained + prior) * _UJ_PER_J
        denominator = (window_uj + PRIOR_UJ) * self._reference * ONE
        root = isqrt(numerator * QUALITY_ONE_PPM**2 // denominator)
        before, self.ppm = self.ppm, max(QUALITY_PPM_MIN, min(QUALITY_PPM_MAX, root))
        return self.ppm != before
