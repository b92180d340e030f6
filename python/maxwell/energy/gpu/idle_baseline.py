"""Measures a card's idle power, as the median of the last few samples once they are steady.

The first level must also wait until the card has cooled after any load. If the card is busy with
another process, the baseline is 0 and `provisional` until it is quiet. If the power never settles,
the lowest recent sample serves. `shared` says that a process was on the card meanwhile.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.energy.gpu.readings import Sample

_WINDOW_SAMPLES: Final = 6
_COOLING_NS: Final = 2_000_000_000
"""After a load, an RTX 3090 stays 18 % above idle for over a second before it falls again."""
_SETTLE_TIMEOUT_NS: Final = 10_000_000_000
_BUSY_PERCENT: Final = 10


class IdleBaseline:
    """Waits for steady power on a quiet card, and afterwards accepts only lower levels.

    A job therefore cannot raise the baseline, even if NVML does not list its processes.
    """

    def __init__(self) -> None:
        self.power_mw: int | None = None
        self.shared = False
        self.provisional = False
        self._started_ns: int | None = None
        self._cool_at_ns = 0  # No first level is accepted before this time.
        self._window: deque[int] = deque(maxlen=_WINDOW_SAMPLES)

    def add(self, sample: Sample, power_mw: int) -> None:
        if self._started_ns is None:
            self._started_ns = sample.at_ns
            # Unless the card is in a low power state, another run's job may have just ended.
            if sample.power_limit_mw is not None and power_mw > sample.power_limit_mw // 10:
                self._cool_at_ns = sample.at_ns + _COOLING_NS
        is_overdue = sample.at_ns - self._started_ns >= _SETTLE_TIMEOUT_NS
        is_busy = sample.utilisation_percent > _BUSY_PERCENT
        is_hot = sample.power_limit_mw is not None and power_mw > sample.power_limit_mw // 2
        if is_hot or power_mw < max(self._window, default=0) * 3 // 4:  # A load, or its end.
            self._cool_at_ns = sample.at_ns + _COOLING_NS
        # NVML may not list the processes of other containers.
        if is_busy and (sample.pids or (is_hot and is_overdue)):
            self._window.clear()
            if self.power_mw is None:
                # Another process's load is no baseline. Subtract nothing until the card is quiet.
                self.power_mw, self.shared, self.provisional = 0, True, True
            return
        self._window.append(power_mw)
        if len(self._window) < _WINDOW_SAMPLES:
            return
        level = sorted(self._window)[(_WINDOW_SAMPLES - 1) // 2]
        is_cooling = self.power_mw is None and sample.at_ns < self._cool_at_ns
        if is_hot or is_cooling or not self._steady(level):
            if self.power_mw is None and is_overdue:
                self.power_mw, self.shared = min(self._window), bool(sample.pids)
        elif self.power_mw is None or self.provisional:
            self.power_mw, self.shared, self.provisional = level, bool(sample.pids), False
        elif 0 < level < self.power_mw * 9 // 10:
            self.power_mw, self.shared = level, self.shared and bool(sample.pids)

    def _steady(self, level_mw: int) -> bool:
        values = list(self._window)
        half = len(values) // 2
        falling = sum(values[half:]) * 100 < sum(values[:half]) * 99
        return not falling and max(values) - min(values) <= max(level_mw // 10, 3_000)
