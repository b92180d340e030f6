"""Measures the share of time for which a worker's event loop has work."""

from __future__ import annotations

import selectors
import time
from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.http_client.pacing import StreamPoller

if TYPE_CHECKING:
    from collections.abc import Callable

WINDOW_S: Final = 1.0
_POLL_INTERVAL_S: Final = 0.000_2
"""A loop that has work polls no more often. Most iterations are short."""


class LoadMeter(selectors.EpollSelector):
    """An event loop's selector. Waiting for a core counts as work, because it delays calls too.

    An idle worker reports nothing.

    Attributes:
        streams: reads streams while the loop waits.
        on_window: gets the percentage of each window, which lasts at least `WINDOW_S`.
        idle_count: how often the loop has had nothing left to run.
    """

    def __init__(self) -> None:
        super().__init__()
        self.streams: Final = StreamPoller()
        self.on_window: Callable[[int], None] = lambda _: None
        self._opened_at = self._woken_at = self._polled_at = time.monotonic()
        self._busy_s = 0.0
        self.idle_count = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        now = time.monotonic()
        if timeout == 0 and now - self._polled_at < _POLL_INTERVAL_S:
            return []
        self._busy_s += now - self._woken_at
        if (window_s := now - self._opened_at) >= WINDOW_S:
            self.on_window(round(100 * self._busy_s / window_s))
            self._opened_at, self._busy_s = now, 0.0
        self.idle_count += timeout != 0
        if self.streams:
            left_s = self._opened_at + WINDOW_S - now
            timeout = left_s if timeout is None else min(timeout, left_s)
            has_events, slept_s = self.streams.run(self.fileno(), max(0, timeout))
            self._woken_at, self._polled_at = now + slept_s, time.monotonic()
            return super().select(0) if has_events else []
        ready = super().select(timeout)
        self._woken_at = self._polled_at = now if timeout == 0 else time.monotonic()
        return ready
