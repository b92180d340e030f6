"""Aligns periodic tasks, because waking a process costs more than most of them do."""

from __future__ import annotations

import asyncio


def until_tick_s(interval_s: float) -> float:
    """Returns the time until the event loop's clock reaches the next multiple of `interval_s`."""
    left_s = -asyncio.get_running_loop().time() % interval_s
    return left_s if left_s > 1e-6 else interval_s  # A timer can fire a rounding error early.
