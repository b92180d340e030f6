"""Discovers and reads hardware energy counters (RAPL)."""

from maxwell.energy.sources.counter_delta import Delta, GapReason, Sample, delta
from maxwell.energy.sources.rapl import RaplReading, RaplSource
from maxwell.energy.sources.rapl_zones import Zone, find_zones

__all__ = [
    "Delta",
    "GapReason",
    "RaplReading",
    "RaplSource",
    "Sample",
    "Zone",
    "delta",
    "find_zones",
]
