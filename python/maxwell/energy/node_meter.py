"""Meters a node's total energy, independently of what is charged for each time slice.

Uses RAPL counters if they are readable. Otherwise energy is modelled as CPU time times core power,
plus wall time times idle power. CPU time includes the workers, the parent and its helpers.

The model also fills gaps in the counter readings (see `maxwell.energy.sources.counter_delta`). Gaps
are counted. A gap labels the whole run as `modelled`; on a daemon, it labels only the affected hour
(see `maxwell.energy.counter_gaps`).

Background load may have inflated the calibrated idle power. If the counters show a lower value over
half a second, net of the node's own work, the estimate is lowered. The estimate never rises.

Deterministic mode reads no sensor or real clock. `clock_ns` and `cpu_ns` are virtual, so results
are identical on every machine.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.energy.counter_gaps import HourlyGapTracker
from maxwell.energy.host_paths import HostPaths
from maxwell.energy.model import Provenance
from maxwell.energy.sources.rapl import RAPL_INTERVAL_PPM, RaplSource
from maxwell.energy.sources.rapl_zones import find_zones
from maxwell.errors import EnergyError, InternalError

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.energy.cpu_time import CpuTimes
    from maxwell.energy.model import EnergyModel

_PJ_PER_UJ: Final = 1_000_000
IDLE_WINDOW_NS: Final = 500_000_000
"""Window for estimating idle power: 500 RAPL ticks, so a one-tick error is negligible."""
RESCAN_NS: Final = 10_000_000_000
"""Interval at which a daemon without usable counters looks for new ones."""


class NodeReading(msgspec.Struct, frozen=True, kw_only=True):
    """A node's cumulative energy use since the meter was created."""

    metered_uj: int
    idle_uj: int
    """Idle power times time; not more than `metered_uj`."""
    system_cpu_ns: int
    """CPU time of the parent and its helpers."""
    interval_uj: int
    """Half-width of the uncertainty interval around `metered_uj`."""
    provenance: Provenance
    """Provenance of the whole run or, with hourly tracking, of this hour and the previous one."""
    elapsed_ns: int = 0
    system_uj: int = 0
    """`system_cpu_ns` times core power."""
    gaps: int = 0
    """Number of readings that were estimated because the energy counters were unusable."""
    filled_uj: int = 0
    """Energy estimated by the model during counter gaps."""
    counted_uj: int = 0
    """Energy measured by counters. If this and `filled_uj` are 0, `metered_uj` is modelled."""
    hours: int = 1
    """Number of hours started; always 1 without hourly tracking."""
    modelled_hours: int = 0
    """Number of hours in which any energy was modelled."""


class NodeMeter:
    """Meters a node's cumulative energy use.

    Each `read` advances the model's total, even with counters, so that `_accumulate` can fill a gap
    with the model's energy for the same period. Fields that hold times count from construction.

    Args:
        model: the node's energy model. A `simulated` model disables sensors.
        clock_ns: a monotonic clock, or a virtual clock in deterministic mode.
        cpu_ns: returns cumulative CPU times. In deterministic mode these are the virtual busy time
            for the worker processes (cells), and zero for the parent and helpers.
        host: locations of sysfs and procfs.
        learns_idle: whether counter readings may lower the calibrated idle power.
        by_hour: whether a counter gap marks only its hour as modelled, instead of the entire run.
            Such a meter also adopts counters that appear later.
        warn: receives a warning the first time that a counter is unreadable or stuck.
    """

    def __init__(
        self,
        model: EnergyModel,
        clock_ns: Callable[[], int],
        cpu_ns: Callable[[], CpuTimes],
        host: HostPaths | None = None,
        *,
        learns_idle: bool = False,
        by_hour: bool = False,
        warn: Callable[[str], None] | None = None,
    ) -> None:
        self._model = model
        self._idle_mw = model.idle_power_mw
        self._idle_since_ns = 0  # When `_idle_mw` was last lowered.
        self._idle_past_pj = 0  # The idle energy before that.
        self._learns_idle = learns_idle
        self._window = (0, 0, 0, 0)  # Time, CPU time, counted µJ and gaps; see `_learn_idle`.
        self._clock_ns = clock_ns
        self._cpu_ns = cpu_ns
        self._host = HostPaths() if host is None else host
        self._rescans = by_hour and model.provenance != "simulated"
        self._rescan_ns = RESCAN_NS
        self._domains = self._readable_domains() if self._rescans else set[str]()
        self._rapl = _open_rapl(self._host, model, clock_ns)
        self._warn = warn
        self._faults: set[str] = set()
        self._was_stalled = False
        self._start_ns = clock_ns()
        self._model_pj = 0  # The whole total by the model, which serves if there are no counters.
        self._counted_uj = 0  # With counters, the total is what they have measured,
        self._filled_pj = 0  # plus what the model has supplied for their gaps.
        self._unmeasured_pj = 0  # The model's energy since they last advanced; a gap adds it.
        self._gaps = 0
        self._hours = HourlyGapTracker(each=by_hour)
        self._read_ns = 0
        self._cpu_start = cpu_ns()

    @property
    def source(self) -> str:
        if self._rapl is None:
            return self._model.source
        return "RAPL: " + ", ".join(zone.domain for zone in self._rapl.zones)

    @property
    def idle_power_mw(self) -> int:
        return self._idle_mw

    def read(self) -> NodeReading:
        """Returns the energy since construction.

        Raises:
            InternalError: MX1900 when a clock or CPU time ran backwards.
        """
        elapsed_ns = self._clock_ns() - self._start_ns
        cpu = self._cpu_ns()
        system_cpu_ns = (
            cpu.parent_ns + cpu.helpers_ns - self._cpu_start.parent_ns - self._cpu_start.helpers_ns
        )
        busy_ns = cpu.cells_ns - self._cpu_start.cells_ns + system_cpu_ns
        # One milliwatt for one nanosecond is one picojoule.
        idle_pj = self._idle_past_pj + self._idle_mw * (elapsed_ns - self._idle_since_ns)
        model_pj = self._model.core_power_mw * busy_ns + idle_pj
        if elapsed_ns < 0 or system_cpu_ns < 0 or model_pj < self._model_pj:
            raise InternalError(
                f"energy meter clock went backwards: elapsed {elapsed_ns} ns, busy {busy_ns} ns"
            )
        step_pj = model_pj - self._model_pj
        self._model_pj = model_pj
        gaps = self._gaps
        metered_uj = self._accumulate(step_pj)
        has_gap = self._rapl is None or self._gaps != gaps
        self._hours.record(self._read_ns, elapsed_ns, has_gap=has_gap)
        self._read_ns = elapsed_ns
        idle_uj = min(metered_uj, idle_pj // _PJ_PER_UJ)
        if self._learns_idle and self._rapl is not None:
            self._learn_idle(elapsed_ns, busy_ns, idle_pj, metered_uj)
        if has_gap and self._rescans and elapsed_ns >= self._rescan_ns:
            self._rescan_ns = elapsed_ns + RESCAN_NS
            self._adopt_new_counters()
        self._report_faults()
        return NodeReading(
            metered_uj=metered_uj,
            idle_uj=idle_uj,
            system_cpu_ns=system_cpu_ns,
            interval_uj=self._interval_uj(metered_uj),
            provenance=self._provenance(),
            elapsed_ns=elapsed_ns,
            system_uj=self._model.cpu_energy_uj(system_cpu_ns),
            gaps=self._gaps,
            filled_uj=self._filled_pj // _PJ_PER_UJ,
            counted_uj=self._counted_uj,
            hours=self._hours.started,
            modelled_hours=self._hours.modelled,
        )

    def _readable_domains(self) -> set[str]:
        return {zone.domain for zone in find_zones(self._host)}

    def _adopt_new_counters(self) -> None:
        """Reopens the counters if some are new and none is lost, which would give a partial sum."""
        domains = self._readable_domains()
        if not domains > self._domains:
            return
        if rapl := _open_rapl(self._host, self._model, self._clock_ns):
            if self._rapl is None:  # The whole run so far becomes one filled gap.
                self._filled_pj = self._model_pj
                self._gaps += 1
            self._rapl, self._domains = rapl, domains

    def _report_faults(self) -> None:
        if self._rapl is None or self._warn is None:
            return
        if faults := [fault for fault in self._rapl.faults if fault not in self._faults]:
            self._faults.update(faults)
            self._warn(
                f"RAPL energy counter {', '.join(faults)}; energy is modelled unless the counters "
                "cover the whole machine (see `maxwell doctor`)"
            )

    def _learn_idle(self, elapsed_ns: int, busy_ns: int, idle_pj: int, metered_uj: int) -> None:
        """Lowers the idle power estimate if the counters show a lower value."""
        since_ns, busy_before_ns, counted_uj, gaps = self._window
        passed_ns = elapsed_ns - since_ns
        if passed_ns < IDLE_WINDOW_NS:
            return
        self._window = (elapsed_ns, busy_ns, self._counted_uj, self._gaps)
        if gaps != self._gaps:
            return  # a gap would look like low idle power
        drawn_pj = (self._counted_uj - counted_uj) * _PJ_PER_UJ
        # Subtract only the lower bound of the node's own work, so the estimate errs high.
        work_pj = self._model.core_power_mw * (busy_ns - busy_before_ns)
        work_pj -= min(work_pj, work_pj * self._model.relative_interval_ppm // 1_000_000)
        idle_mw = -(-(drawn_pj - work_pj) // passed_ns)
        if 0 < idle_mw < self._idle_mw:
            # Past idle energy cannot exceed the total metered energy.
            past_pj = min(idle_pj, metered_uj * _PJ_PER_UJ)
            self._model_pj -= idle_pj - past_pj
            self._idle_mw, self._idle_since_ns, self._idle_past_pj = idle_mw, elapsed_ns, past_pj

    def _accumulate(self, step_pj: int) -> int:
        """Accumulates energy since the previous reading and returns the total in µJ."""
        if self._rapl is None:
            return self._model_pj // _PJ_PER_UJ
        reading = self._rapl.read()
        # Accumulate modelled energy since the counters last advanced, in case they are stuck.
        self._unmeasured_pj += step_pj
        # A counter that resumes may catch up on energy that the model has already filled in.
        energy_uj = None if self._was_stalled else reading.energy_uj
        self._was_stalled = reading.is_stalled
        if energy_uj is None:
            self._gaps += 1
            self._filled_pj += self._unmeasured_pj
        else:
            self._counted_uj += energy_uj
        if energy_uj != 0:  # A gap (None) or a step has covered the time since the last step.
            self._unmeasured_pj = 0
        return self._counted_uj + self._filled_pj // _PJ_PER_UJ

    def _interval_uj(self, metered_uj: int) -> int:
        if self._rapl is None or self._rapl.is_lagging:
            return self._model.interval_uj(metered_uj)
        counted = -(-self._counted_uj * RAPL_INTERVAL_PPM // 1_000_000)
        return counted + self._model.interval_uj(metered_uj - self._counted_uj)

    def _provenance(self) -> Provenance:
        if self._model.provenance == "simulated":
            return "simulated"
        if self._rapl is None or self._rapl.is_lagging:
            return "modelled"
        return "silicon" if self._hours.is_measured else "modelled"


def _open_rapl(
    host: HostPaths, model: EnergyModel, clock_ns: Callable[[], int]
) -> RaplSource | None:
    if model.provenance == "simulated":
        return None
    try:
        return RaplSource(host, clock_ns)
    except EnergyError:
        # Most machines have no counters; readings are then labelled `modelled`.
        return None
