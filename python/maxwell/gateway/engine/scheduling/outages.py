"""Slows calls to a trickle while a provider is overloaded or down (a circuit breaker)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.units import NS_PER_MS, NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Hashable

FAILURES_MIN: Final = 3
"""This many callers must fail in a row, because one request can cause an error by itself."""
UP_NS: Final = 600 * NS_PER_S
"""For this long after a success, errors that could also be permanent count as an outage."""
_GAP_NS_MIN: Final = 250 * NS_PER_MS
_GAP_NS_MAX: Final = 8 * NS_PER_S
_GAP_NS_NONE: Final = 5 * NS_PER_MS


class OutageBreaker:
    """Doubles the gap between calls while they fail, and closes it gradually when they succeed."""

    def __init__(self) -> None:
        self._failed: set[Hashable] = set()
        self._gap_ns = 0
        self._widened_ns = -1  # A call that was sent before then does not double the gap again.
        self._up_until_ns = 0
        self.free_at_ns = 0

    def was_up(self, now_ns: int) -> bool:
        """Returns whether the provider has recently accepted a call."""
        return now_ns < self._up_until_ns

    @property
    def is_open(self) -> bool:
        """Whether several callers have failed since the last success."""
        return len(self._failed) >= FAILURES_MIN

    def on_sent(self, now_ns: int) -> None:
        if self._gap_ns:
            # The engine polls less often than a short gap lasts.
            self.free_at_ns = max(self.free_at_ns, now_ns - _GAP_NS_MIN) + self._gap_ns

    def on_accepted(self, now_ns: int) -> None:
        self._up_until_ns = now_ns + UP_NS
        self._failed.clear()
        if self._gap_ns:
            self._narrow(now_ns, min(_GAP_NS_MIN, self._gap_ns * 7 // 8))

    def on_failed(self, caller: Hashable | None, sent_ns: int, now_ns: int) -> None:
        """Records a failure. `caller` is None for a call that has failed before."""
        if caller is not None and not self.is_open:
            self._failed.add(caller)
        if self.is_open and sent_ns > self._widened_ns:
            self._gap_ns = min(_GAP_NS_MAX, max(_GAP_NS_MIN, 2 * self._gap_ns))
            self._widened_ns, self.free_at_ns = now_ns, now_ns + self._gap_ns

    def close(self, now_ns: int) -> None:
        """Lets calls go, because their errors have turned out to be permanent."""
        self._failed.clear()
        self._narrow(now_ns, 0)

    def _narrow(self, now_ns: int, gap_ns: int) -> None:
        self._gap_ns = gap_ns if gap_ns > _GAP_NS_NONE else 0
        self.free_at_ns = min(self.free_at_ns, now_ns + self._gap_ns)
