"""Learns how long a batch's calls may wait for better batches, from clients that give up."""

from __future__ import annotations

from typing import Final, NamedTuple

from maxwell.gateway.shared.rate_limit_ipc import PATIENCE_DIVISOR
from maxwell.units import NS_PER_MS

_BATCHES_MAX: Final = 1_024


class _Limit(NamedTuple):
    patience_ms: int
    learnt_ns: int


class BatchPatience:
    """The limits of the batches in which a client has given up on a call that had yielded."""

    def __init__(self) -> None:
        self._limits: dict[str, _Limit] = {}

    def limit_ms(self, batch: str) -> int | None:
        """Returns how long a batch's weight may delay a call; None if no client has given up."""
        limit = self._limits.get(batch)
        return None if limit is None else limit.patience_ms

    def on_given_up(self, batch: str, waited_ns: int, now_ns: int) -> None:
        """Takes the wait for the client's timeout. If even that was too lax, no call may wait."""
        patience_ms = waited_ns // (PATIENCE_DIVISOR * NS_PER_MS)
        limit = self._limits.get(batch, _Limit(patience_ms, now_ns))
        was_limited = now_ns - waited_ns > limit.learnt_ns
        patience_ms = 0 if was_limited else min(patience_ms, limit.patience_ms)
        self._limits[batch] = _Limit(patience_ms, limit.learnt_ns)
        if len(self._limits) > _BATCHES_MAX:
            del self._limits[next(iter(self._limits))]

    def forget(self, batch: str) -> None:
        """Lets a later batch of this name start afresh."""
        self._limits.pop(batch, None)
