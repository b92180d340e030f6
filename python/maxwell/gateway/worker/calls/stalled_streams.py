"""Tells the engine about a job's streams that have sent nothing for minutes."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from math import ceil
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.billing_ipc import Silent
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from maxwell.gateway.worker.calls.paid_call_lifecycle import PaidCall

STALLED_S: Final = 120.0
_CHECKS_PER_STALL: Final = 12


class StalledStreams:
    """Watches all of one job's streams with a single timer."""

    def __init__(self, report: Callable[[Silent], None]) -> None:
        self._report = report
        self._models: dict[PaidCall, str] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_reported = False

    @contextmanager
    def watch(self, call: PaidCall, model: str) -> Generator[None]:
        """Watches a streamed call while it runs."""
        self._models[call] = model
        if self._timer is None:
            self._check()
        try:
            yield
        finally:
            del self._models[call]

    def _check(self) -> None:
        silent_s, model = max(
            ((call.silent_s, model) for call, model in self._models.items()), default=(0, "")
        )
        is_stalled = silent_s >= STALLED_S
        if is_stalled or self._is_reported:
            self._report(Silent(model, ceil(silent_s)) if is_stalled else Silent())
        self._is_reported, self._timer = is_stalled, None
        if self._models:
            delay_s = until_tick_s(STALLED_S / _CHECKS_PER_STALL)
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._check)
