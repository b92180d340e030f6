"""Detects added CPU load on the whole host, which a power model of the node's jobs misses."""

from __future__ import annotations

import os
from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.energy import HostPaths

PERIOD_MS: Final = 2_000
PERIODS: Final = 10
RISE_RATIO: Final = 0.1
"""The fraction of all CPUs that counts as added load."""


class HostLoad:
    """Compares the host's CPU utilisation with its recent mean."""

    def __init__(self, host: HostPaths) -> None:
        self._host = host
        self._rise_cpus = RISE_RATIO * (os.cpu_count() or 1)
        self._at_ms = -PERIOD_MS
        self._busy_ns: int | None = None
        self._busy_cpus: deque[float] = deque(maxlen=PERIODS)

    def has_risen(self, now_ms: int) -> bool:
        """Takes a sample if one is due, and returns whether it shows added load."""
        dt_ms, before_ns = now_ms - self._at_ms, self._busy_ns
        if 0 <= dt_ms < PERIOD_MS:
            return False
        self._at_ms, self._busy_ns = now_ms, self._host.busy_ns()
        if before_ns is None or self._busy_ns is None or dt_ms < 0:
            return False
        samples = self._busy_cpus
        samples.append((self._busy_ns - before_ns) / (dt_ms * 1_000_000))
        return samples[-1] > sum(samples) / len(samples) + self._rise_cpus
