"""Replays a recorded temperature trace through a node's thermal controller."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import msgspec

from maxwell.config.schema import HeatConfig
from maxwell.engine.subsystems.thermal import NodeHeat
from maxwell.heat.settings import GUARD_PERIOD_MS
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Iterable


class Replay(msgspec.Struct, kw_only=True):
    """The controller's strongest reactions to a trace."""

    alarm: str = ""
    """The first reason to evacuate the node: `hot`, `rising`, `fan` or an empty string."""
    share_min_ppm: int = PPM
    """The lowest share of each core that jobs would get."""
    cap_min_ppm: int = PPM
    warnings: tuple[str, ...] = ()


def replay(
    samples: Iterable[tuple[int, int | None, int]], *, limit_mc: int | None = None
) -> Replay:
    """Replays a trace open-loop, holding each sample until the next.

    Args:
        samples: time in ms, temperature in millidegrees (None if unreadable) and power in mW.
        limit_mc: the sensor's limit, if it reports one.
    """
    trace, result = list(samples), Replay()
    if not trace:
        return result
    config = HeatConfig(sensor="auto")
    # Shift the trace so that the sensor's limit becomes the controller's default trip point.
    offset_mc = 0 if limit_mc is None else limit_mc - 1_000 * config.trip_c
    index, start_ms = 0, trace[0][0]

    def read() -> float:
        t_mc = trace[index][1]
        return math.nan if t_mc is None else (t_mc - offset_mc) / 1_000

    heat = NodeHeat(config, base_ppm=PPM, cap_mw=max(row[2] for row in trace), read=read)
    for now_ms in range(start_ms, trace[-1][0] + GUARD_PERIOD_MS, GUARD_PERIOD_MS):
        while index + 1 < len(trace) and trace[index + 1][0] <= now_ms:
            index += 1
        if warning := heat.epoch(now_ms - start_ms, trace[index][2]).warning:
            result.warnings += (warning,)
        if not result.alarm and heat.alarm:
            result.alarm = heat.alarm
        result.share_min_ppm = min(result.share_min_ppm, PPM * PPM // heat.reserve_ppm)
        result.cap_min_ppm = min(result.cap_min_ppm, heat.cap_ppm)
    return result
