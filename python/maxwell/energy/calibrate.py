"""Measures the energy cost of Wasm fuel, CPU time, bytes and host calls in about a second.

`measure_machine` returns raw results, which `maxwell.engine.drivers.wasm.calibration` caches.
`Calibration.model` combines them with user overrides into an energy model.

The `measure` callback runs a benchmark kernel and returns its resource usage. The kernels are
`spin` (arithmetic), `sieve` (memory), `leech` (SHA-256), `hostcalls` and `switch` (entering and
leaving a guest).

- Two short runs estimate each kernel's speed. The difference between the runs is used, because
  guest startup dominates a short run. The measured runs then take 15 and 30 ms with RAPL, or 5 ms
  without.
- With RAPL, counters are read before and after each run. Energy above idle is fitted over all
  kernels by non-negative least squares: E = α·fuel + β·ns + γ·bytes + δ·calls.
- Without RAPL, energy is defined as core power times CPU time, so a fit would only return β = core
  power and α = γ = δ = 0. Only time per fuel and context switch time are measured.

Short runs, 1 ms counter updates and background load leave an error of about 10 to 40 %. The
reported uncertainty is the worst error in predicting one kernel from a fit to the other kernels,
and at least ±20 %.
"""

from __future__ import annotations

import time
from fractions import Fraction
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.energy.host_paths import HostPaths
from maxwell.energy.model import (
    INTERVAL_PPM_MIN,
    SWITCH_NS_DEFAULT,
    EnergyModel,
    deterministic_pj_per_fuel,
)
from maxwell.energy.nnls import nnls
from maxwell.energy.sources.rapl import RaplSource
from maxwell.errors import EnergyError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

KERNELS: Final = ("spin", "sieve", "leech", "hostcalls")
"""Benchmark kernels used in the fit. `switch` is measured separately."""
SPEED_KERNELS: Final = ("spin", "sieve", "leech")
"""Benchmarks whose median gives the time per unit of Wasm fuel, excluding host call time."""
PROBE_FUEL: Final = 4_000_000
"""Fuel for the first short run: about 0.1 ms at 50 fuel/ns, plus 0.1 ms of guest startup."""
ROUGH_FACTOR: Final = 8
"""Length of the second speed-estimation run, as a multiple of the first."""
TARGET_NS: Final = 30_000_000
"""Target run time: 30 RAPL updates. Four kernels at two loads take about 200 ms."""
FUEL_MAX: Final = 8_000_000_000
IDLE_NS: Final = 50_000_000
"""Length of the idle measurement with RAPL."""
IDLE_SAMPLES: Final = 6
"""Number of samples when re-measuring idle power: 0.3 s in total."""
_INTERVAL_PPM_MAX: Final = 1_000_000
_LOADS: Final = (Fraction(1, 2), Fraction(1))  # The measured runs, as parts of `TARGET_NS`.
_LOADS_SPEED: Final = (Fraction(1, 6),)
"""Without energy counters only speed is measured, for which 5 ms per kernel is enough."""


class Measurement(msgspec.Struct, frozen=True, kw_only=True):
    """Resource usage of one run of a calibration benchmark."""

    fuel: int
    wall_ns: int
    cpu_ns: int
    bytes: int = 0
    """Bytes transferred by host calls."""
    calls: int = 0
    """Host calls; for `switch`, the number of switches."""
    around_ns: int = 0
    """CPU time spent outside the run, such as compilation, that the energy counters include."""


type Measure = Callable[[str, int], Measurement]
"""Runs the named benchmark with a limit on its fuel, and returns its resource usage."""


class Calibration(msgspec.Struct, frozen=True, kw_only=True):
    """A machine's calibration results, without user overrides."""

    switch_ns: int
    picoseconds_per_fuel: int
    fitted: EnergyModel | None = None
    """The model fitted to energy counters, or None if no usable fit was obtained."""
    measured_s: int = 0
    """Unix time of the measurement, in seconds."""
    disturbed: bool = False
    """Whether other processes loaded the machine during calibration."""

    def model(
        self, core_power_mw: int | None = None, idle_power_mw: int | None = None, *, cells: int = 1
    ) -> EnergyModel:
        """Builds the energy model. Power values passed as arguments override the measurements.

        Args:
            core_power_mw: power of a busy core above idle; setting it discards the fit.
            idle_power_mw: idle power of the node.
            cells: number of worker processes (cells), used for the default `idle_power_mw`.
        """
        if core_power_mw is None and self.fitted is not None:
            if idle_power_mw is None:
                return self.fitted
            return msgspec.structs.replace(self.fitted, idle_power_mw=idle_power_mw)
        return EnergyModel.modelled(
            core_power_mw,
            idle_power_mw,
            cells=cells,
            switch_ns=self.switch_ns,
            picoseconds_per_fuel=self.picoseconds_per_fuel,
        )


class _BenchmarkRun(msgspec.Struct, frozen=True):
    kernel: str
    measurement: Measurement
    energy_uj: int | None
    elapsed_ns: int
    """Wall time between the two counter readings."""

    @property
    def busy_ns(self) -> int:
        """CPU time used between the energy counter readings before and after the run."""
        return self.measurement.cpu_ns + self.measurement.around_ns


def measure_machine(
    measure: Measure,
    *,
    counters: bool = True,
    host: HostPaths | None = None,
    clock_ns: Callable[[], int] = time.monotonic_ns,
    pause_ns: Callable[[int], None] | None = None,
) -> Calibration:
    """Runs the calibration benchmarks and returns the results, without user overrides.

    Args:
        counters: whether to read energy counters if they are available.
        pause_ns: sleep function for the idle measurement; defaults to `time.sleep`.

    Raises:
        EnergyError: MX1401 if a kernel reports zero fuel or time.
    """
    rapl = _open_counters(host, clock_ns) if counters else None
    idle_pj_per_ns = Fraction(0)
    if rapl is not None:
        idle_pj_per_ns = _idle_power(rapl, clock_ns, pause_ns or _sleep)
    rows, speeds = _run_kernels(measure, rapl, clock_ns)
    switch_ns = _switch_ns(measure)
    picoseconds = max(1, round(sorted(speeds)[len(speeds) // 2]))
    measured = [row for row in rows if row.energy_uj is not None]
    fitted = None
    # The fit needs a counter reading for every kernel; otherwise use the default model.
    if rapl is not None and {row.kernel for row in measured} == set(KERNELS):
        fitted = _fit_model(measured, idle_pj_per_ns, switch_ns, picoseconds, rapl)
    return Calibration(switch_ns=switch_ns, picoseconds_per_fuel=picoseconds, fitted=fitted)


def measure_idle_mw(
    *,
    host: HostPaths | None = None,
    clock_ns: Callable[[], int] = time.monotonic_ns,
    pause_ns: Callable[[int], None] | None = None,
) -> int | None:
    """Returns the minimum of several idle power samples, or None without energy counters."""
    rapl = _open_counters(host, clock_ns)
    if rapl is None:
        return None
    powers = [_idle_power(rapl, clock_ns, pause_ns or _sleep) for _ in range(IDLE_SAMPLES)]
    return min((round(power) for power in powers if power > 0), default=None)


def _open_counters(host: HostPaths | None, clock_ns: Callable[[], int]) -> RaplSource | None:
    try:
        return RaplSource(HostPaths() if host is None else host, clock_ns)
    except EnergyError:
        return None


def _run_kernels(
    measure: Measure, rapl: RaplSource | None, clock_ns: Callable[[], int]
) -> tuple[list[_BenchmarkRun], list[Fraction]]:
    """Returns the measured runs, and the picoseconds per fuel of each of `SPEED_KERNELS`."""
    rows: list[_BenchmarkRun] = []
    speeds: list[Fraction] = []
    for kernel in KERNELS:
        probe = _checked(kernel, measure(kernel, PROBE_FUEL))
        rough = _checked(kernel, measure(kernel, ROUGH_FACTOR * PROBE_FUEL))
        speed = _speed(probe, rough)
        for load in _LOADS if rapl is not None else _LOADS_SPEED:
            fuel = min(FUEL_MAX, max(PROBE_FUEL, int(TARGET_NS * load * 1_000 / speed)))
            if rapl is not None:
                rapl.read()
            start_ns = clock_ns()
            measurement = _checked(kernel, measure(kernel, fuel))
            energy_uj = rapl.read().energy_uj if rapl is not None else None
            rows.append(_BenchmarkRun(kernel, measurement, energy_uj, clock_ns() - start_ns))
        if kernel in SPEED_KERNELS:
            speeds.append(_speed(probe, rows[-1].measurement))
    return rows, speeds


def _speed(short: Measurement, long: Measurement) -> Fraction:
    """Returns the picoseconds per unit of Wasm fuel, excluding the module's startup time.

    Uses the slope between two runs. If they are too similar (an early exit or a noisy run), uses
    the mean of the longer run.
    """
    fuel, ns = long.fuel - short.fuel, long.cpu_ns - short.cpu_ns
    if fuel * 4 >= short.fuel and ns > 0:
        return Fraction(ns * 1_000, fuel)
    return Fraction(long.cpu_ns * 1_000, long.fuel)


def _checked(kernel: str, measurement: Measurement) -> Measurement:
    values = (measurement.fuel, measurement.cpu_ns, measurement.wall_ns)
    if min(values) <= 0 or min(measurement.bytes, measurement.calls) < 0:
        raise EnergyError(
            f"calibration benchmark {kernel!r} returned an invalid measurement: {measurement}",
            code="MX1401",
            hint="set core_power and idle_power under [node] to run without calibration",
        )
    return measurement


def _switch_ns(measure: Measure) -> int:
    """Measures the guest context switch time; returns the default if no switch occurred."""
    measurement = _checked("switch", measure("switch", PROBE_FUEL))
    if measurement.calls == 0:
        return SWITCH_NS_DEFAULT
    return max(1, measurement.cpu_ns // measurement.calls)


def _idle_power(
    rapl: RaplSource, clock_ns: Callable[[], int], pause_ns: Callable[[int], None]
) -> Fraction:
    """Measures the machine's power while this process sleeps, in mW (pJ/ns); 0 if unknown."""
    rapl.read()
    start = clock_ns()
    pause_ns(IDLE_NS)
    energy = rapl.read().energy_uj
    elapsed = clock_ns() - start
    if energy is None or elapsed <= 0:
        return Fraction(0)
    return Fraction(energy * 1_000_000, elapsed)


def _fit_model(
    rows: Sequence[_BenchmarkRun],
    idle_pj_per_ns: Fraction,
    switch_ns: int,
    picoseconds: int,
    rapl: RaplSource,
) -> EnergyModel | None:
    """Fits an energy model to the counter readings.

    Returns None if no energy above idle was measured, or if cross-validation fails. That indicates
    background load, in which case the default model is more reliable.
    """
    active = [_active_pj(row, idle_pj_per_ns) for row in rows]
    inputs = [_inputs(row) for row in rows]
    busy_ns = sum(row.busy_ns for row in rows)
    core_power = round(Fraction(sum(active), busy_ns))
    alpha, beta, gamma, delta = (round(x) for x in nnls(inputs, active))
    if core_power <= 0 or (alpha == 0 and beta == 0):
        return None
    error_ppm = _leave_one_out_ppm(rows, inputs, active)
    if error_ppm >= _INTERVAL_PPM_MAX:
        return None
    return EnergyModel(
        alpha_pj_per_fuel=alpha,
        beta_pj_per_ns=beta,
        gamma_pj_per_byte=gamma,
        delta_pj_per_call=delta,
        switch_pj=core_power * switch_ns,
        alpha_deterministic_pj_per_fuel=deterministic_pj_per_fuel(core_power),
        picoseconds_per_fuel=picoseconds,
        core_power_mw=core_power,
        idle_power_mw=round(idle_pj_per_ns),
        relative_interval_ppm=max(INTERVAL_PPM_MIN, error_ppm),
        provenance="silicon",
        source=(
            f"fitted to RAPL ({', '.join(zone.domain for zone in rapl.zones)}) over "
            f"{len(rows)} runs of {len(KERNELS)} kernels"
        ),
    )


def _active_pj(row: _BenchmarkRun, idle_pj_per_ns: Fraction) -> int:
    assert row.energy_uj is not None
    return max(0, round(row.energy_uj * 1_000_000 - idle_pj_per_ns * row.elapsed_ns))


def _inputs(row: _BenchmarkRun) -> tuple[int, int, int, int]:
    m = row.measurement
    return (m.fuel, row.busy_ns, m.bytes, m.calls)


def _leave_one_out_ppm(
    rows: Sequence[_BenchmarkRun], inputs: Sequence[Sequence[int]], active: Sequence[int]
) -> int:
    """Returns the energy model's worst relative cross-validation error, in ppm.

    Each benchmark's energy is predicted by a model fitted to the other benchmarks.
    """
    worst = 0
    for kernel in KERNELS:
        training = [i for i, row in enumerate(rows) if row.kernel != kernel]
        held_out = [i for i, row in enumerate(rows) if row.kernel == kernel]
        fit = nnls([inputs[i] for i in training], [active[i] for i in training])
        predicted = sum(sum(c * x for c, x in zip(fit, inputs[i], strict=True)) for i in held_out)
        actual = sum(active[i] for i in held_out)
        if actual == 0:
            return _INTERVAL_PPM_MAX
        worst = max(worst, int(abs(predicted - actual) * 1_000_000 / actual))
    return worst


def _sleep(ns: int) -> None:
    time.sleep(ns / 1_000_000_000)
