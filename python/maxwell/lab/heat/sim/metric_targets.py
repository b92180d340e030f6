"""Targets for simulation metrics, shown in reports and checked by tests."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from maxwell.lab.heat.sim.metrics import HeatReport


class Target(NamedTuple):
    """An upper or lower bound on a metric, optionally limited to certain scenarios."""

    limit: float
    above: bool = False
    only: frozenset[str] | None = None

    def text(self, report: HeatReport) -> str:
        """Formats the target, or returns an empty string if it does not apply to the scenario."""
        if self.only is not None and report.scenario not in self.only:
            return ""
        return f"{'≥' if self.above else '≤'} {self.limit:g}"

    def is_missed(self, metric: str, report: HeatReport) -> bool:
        """Returns whether the target applies, and the report has a value that is outside it."""
        value: float | None = getattr(report, metric)
        if value is None or not self.text(report):
            return False
        return value < self.limit if self.above else value > self.limit


_FAILS: Final = frozenset({"fan-death", "fan-death-lossy", "ten-percent", "partition", "liars"})
_STEADY: Final = frozenset({"steady"})

TARGETS: Final[dict[str, Target]] = {
    "peak_failing_c": Target(91.0),
    "peak_absorber_c": Target(82.0, only=_FAILS),
    "node_seconds_above_trip": Target(0.0),
    "shed90_after_fault_s": Target(45.0),
    "shed90_after_distress_s": Target(12.0),
    "informed16_s": Target(0.6),
    "moves_per_process_min": Target(0.1, only=_STEADY),
    "load_sd_w": Target(10.0, only=_STEADY),
    "spectral_peak_ratio": Target(3.0, only=_STEADY),
    "bytes_per_node_s": Target(3_400.0),
    "entry_age_p99_s": Target(6.0),
    "in_degree_min": Target(8.0, above=True),
    "honest_price_shift_max": Target(0.05),
    "feed_over_capacity_s": Target(0.0),
}
