"""A timeout for processes that the scheduler may freeze at any time."""

from __future__ import annotations

import time
from typing import Final

from maxwell.errors import VmError

STEP_S: Final = 0.1
"""The longest wait between two calls to `ActiveTimeout.check`."""


class ActiveTimeout:
    """Counts only the time during which this process was running or waiting.

    A longer gap between two checks means that the process was frozen, together with its monitor.

    Args:
        limit_s: the timeout.
        activity: completes "timed out waiting for the VM to".
    """

    def __init__(self, limit_s: float, activity: str) -> None:
        self._limit_s = limit_s
        self._activity = activity
        self._elapsed_s = 0.0
        self._checked_s = time.monotonic()

    def restart(self) -> None:
        self._elapsed_s = 0.0

    def has_expired(self) -> bool:
        now_s = time.monotonic()
        self._elapsed_s += min(now_s - self._checked_s, 2 * STEP_S)
        self._checked_s = now_s
        return self._elapsed_s > self._limit_s

    def check(self) -> None:
        """Raises MX2100 if the timeout has expired."""
        if self.has_expired():
            raise VmError(
                f"timed out after {self._limit_s:g} s waiting for the VM to {self._activity}",
                hint="run `maxwell doctor` to check the monitor",
            )
