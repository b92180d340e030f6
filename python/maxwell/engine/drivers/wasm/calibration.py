"""Measures and caches this machine's energy calibration.

It comes from Wasm microbenchmarks, called *kernels*, whose instructions are counted as *fuel*.
A calibration expires after a month, or after an hour if it was taken under background load. User
overrides (`core_power`, `idle_power`) apply to one run and are never cached. Deterministic runs do
not use the cache.

Background load can inflate idle power severalfold. Idle power is therefore measured again if the
cached value would consume a run's entire power cap. The cached value is also lowered whenever a run
observes a lower idle power.
"""

from __future__ import annotations

import threading
import time
from contextlib import contextmanager
from importlib.resources import files
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.energy import EnergyModel, HostPaths
from maxwell.energy.calibrate import Calibration, Measurement, measure_idle_mw, measure_machine
from maxwell.energy.cpu_time import own_cpu_ns
from maxwell.energy.model import INTERVAL_PPM_MIN
from maxwell.energy.sources.rapl_zones import expected_zones, find_zones
from maxwell.units import format_power
from maxwell.util.address_space import limit_bytes
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.measurement_cache import clear_measurements, load_measurement, store_measurement

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from maxwell.config import NodeConfig
    from maxwell.engine.core.journal import Journal

KIND: Final = "calibration"
TRIAL_KIND: Final = "trial"
"""Cache category of trial runs, which a new calibration invalidates."""
AGE_S_MAX: Final = 30 * 86_400
AGE_DISTURBED_S_MAX: Final = 3_600
BACKGROUND_LOAD_MAX: Final = 0.1
"""Background load, in cores, above which CPU frequency, caches and idle power are skewed."""
PROGRESS_DELAY_S: Final = 1.0
"""Delay before the user is notified that calibration is running."""
_SWITCH_CALLS: Final = 2_000


def energy_model(
    node: NodeConfig | None = None,
    *,
    cells: int = 1,
    on_measure: Callable[[], None] | None = None,
) -> EnergyModel:
    """Returns this machine's energy model, or the fixed one for deterministic mode.

    Args:
        node: the configuration with the user's power overrides, if any.
        on_measure: called from another thread if calibration takes over a second.
    """
    core = node.core_power_mw if node else None
    idle = node.idle_power_mw if node else None
    if node is not None and node.deterministic:
        return EnergyModel.deterministic(core, idle, cells=cells)
    measured = calibration(counters=core is None, on_measure=on_measure)
    return measured.model(core, idle, cells=cells)


def calibration(
    *, counters: bool = True, refresh: bool = False, on_measure: Callable[[], None] | None = None
) -> Calibration:
    """Returns the cached calibration, measuring again if it is missing or expired.

    Args:
        counters: use hardware energy counters if available; False if core power is configured.
        refresh: ignore the cache.
        on_measure: see `energy_model`.
    """
    key = _cache_key(counters=counters)
    cached = None if refresh else load_measurement(KIND, key, Calibration)
    if cached is not None:
        age_s = SYSTEM_CLOCK.wall_s() - cached.measured_s
        if -60 <= age_s <= (AGE_DISTURBED_S_MAX if cached.disturbed else AGE_S_MAX):
            return cached
    host = HostPaths()
    with _notify_if_slow(on_measure):
        with _monitor_load(host) as monitor:
            measured = measure_machine(measure_kernel, counters=counters, host=host)
        # A failed fit indicates that the counters included background load.
        disturbed = monitor.disturbed or (
            counters and not measured.fitted and bool(find_zones(host))
        )
        measured = msgspec.structs.replace(
            measured, measured_s=int(SYSTEM_CLOCK.wall_s()), disturbed=disturbed
        )
    if cached is not None and measured.disturbed and _agree(cached, measured):
        # The new result is no better, and other cached values depend on the old one.
        measured = msgspec.structs.replace(cached, measured_s=measured.measured_s)
    store_measurement(KIND, key, measured)
    return measured


def _agree(cached: Calibration, measured: Calibration) -> bool:
    """Returns whether two calibrations agree within measurement uncertainty."""
    before, now = cached.model(), measured.model()
    pairs = (
        (before.core_power_mw, now.core_power_mw),
        (before.picoseconds_per_fuel, now.picoseconds_per_fuel),
    )
    return before.provenance == now.provenance and all(
        abs(a - b) * 1_000_000 <= INTERVAL_PPM_MIN * a for a, b in pairs
    )


def recalibrate(*, on_measure: Callable[[], None] | None = None) -> Calibration:
    """Clears cached calibrations and pricing trials, then recalibrates."""
    clear_measurements(TRIAL_KIND)
    clear_measurements(KIND)
    return calibration(refresh=True, on_measure=on_measure)


def is_cached(measured: Calibration) -> bool:
    """Returns whether a calibration was successfully stored in the cache."""
    return load_measurement(KIND, _cache_key(counters=True), Calibration) == measured


def remeasure_idle(model: EnergyModel) -> tuple[EnergyModel, bool]:
    """Measures idle power again. Used when the cached value would consume the whole power cap.

    Returns:
        The model with the lower value, which is also cached, and whether the measurement was free
            of background load.
    """
    host = HostPaths()
    with _monitor_load(host) as monitor:
        idle_mw = measure_idle_mw(host=host)
    if idle_mw is not None and idle_mw < model.idle_power_mw:
        lower_cached_idle(idle_mw)
        model = msgspec.structs.replace(model, idle_power_mw=idle_mw)
    return model, not monitor.disturbed


def lower_cached_idle(idle_power_mw: int) -> None:
    """Lowers the cached idle power to a value observed during a run."""
    key = _cache_key(counters=True)
    cached = load_measurement(KIND, key, Calibration)
    if cached is None or cached.fitted is None or cached.fitted.idle_power_mw <= idle_power_mw:
        return
    fitted = msgspec.structs.replace(cached.fitted, idle_power_mw=idle_power_mw)
    store_measurement(KIND, key, msgspec.structs.replace(cached, fitted=fitted))


def check_idle_power(
    model: EnergyModel, config: NodeConfig, journal: Journal
) -> tuple[EnergyModel, bool, bool]:
    """Measures the idle power again if the model's would use up the node's power cap.

    Returns the model, whether its idle power is reliable enough to reject a power cap below it, and
    whether that power may be revised downward.
    """
    learns_idle = model.provenance == "silicon" and config.idle_power_mw is None
    cap_mw = config.power_mw
    if cap_mw is None or cap_mw > model.idle_power_mw or not learns_idle:
        return model, False, learns_idle
    model, is_reliable = remeasure_idle(model)
    if cap_mw <= model.idle_power_mw and not is_reliable:
        journal.warn(
            0,
            f"idle power was measured at {format_power(model.idle_power_mw)} while the host was "
            f"busy; no credits are minted until it falls below the cap of {format_power(cap_mw)}",
        )
    return model, is_reliable, learns_idle


def _cache_key(*, counters: bool) -> str:
    """Returns a cache key naming the readable energy counters, which affect the result.

    It also names any address-space limit, under which the benchmarks may run with bounds checks.
    """
    zones = find_zones(HostPaths()) if counters else ()
    key = " ".join(("counters", *(zone.domain for zone in zones)))
    if zones and zones != expected_zones(HostPaths()):
        key += " incomplete"
    return key if (limit := limit_bytes()) is None else f"{key} within {limit}"


class _LoadMonitor:
    """Records whether background load disturbed a measurement."""

    disturbed = False


@contextmanager
def _monitor_load(host: HostPaths) -> Generator[_LoadMonitor]:
    monitor = _LoadMonitor()
    start = SYSTEM_CLOCK.monotonic_ns()
    # Our own interval encloses the host's, so the cost of reading never counts as foreign load.
    own, before = own_cpu_ns(), host.busy_ns()
    yield monitor
    after = host.busy_ns()
    if before is not None and after is not None:
        background_ns = after - before - (own_cpu_ns() - own)
        monitor.disturbed = background_ns > BACKGROUND_LOAD_MAX * (
            SYSTEM_CLOCK.monotonic_ns() - start
        )


@contextmanager
def _notify_if_slow(notify: Callable[[], None] | None) -> Generator[None]:
    if notify is None:
        yield
        return
    timer = threading.Timer(PROGRESS_DELAY_S, notify)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def sample_bytes(name: str) -> bytes:
    return files("maxwell.samples").joinpath(f"{name}.wasm").read_bytes()


def measure_kernel(kernel: str, fuel_limit: int, /) -> Measurement:
    """Runs one calibration microbenchmark; see `maxwell.energy.calibrate`."""
    from maxwell._native import measure

    if kernel == "switch":
        return _measure_switch(fuel_limit)
    guest, repeat = kernel, 1
    if kernel == "hostcalls":
        # The hello sample makes only a few host calls, so sum several runs.
        guest, repeat = "hello", max(1, min(200, fuel_limit // 100_000))
    before_ns = time.process_time_ns()
    runs = measure(
        sample_bytes(guest),
        args=[kernel, *_ARGUMENTS.get(kernel, ())],
        fuel_max=fuel_limit,
        repeat=repeat,
    )
    cpu_ns = sum(run.cpu_ns for run in runs)
    return Measurement(
        fuel=sum(run.fuel for run in runs),
        wall_ns=sum(run.wall_ns for run in runs),
        cpu_ns=cpu_ns,
        around_ns=max(0, time.process_time_ns() - before_ns - cpu_ns),
        bytes=sum(run.bytes for run in runs),
        calls=sum(run.calls for run in runs),
    )


_ARGUMENTS: Final[dict[str, tuple[str, ...]]] = {"sieve": ("100000",)}


def _measure_switch(fuel_limit: int) -> Measurement:
    """Measures context switch cost by timing one loop with frequent and with rare preemption."""
    from maxwell._native import measure

    fuel = min(fuel_limit, 20_000_000)
    quantum = max(1_000, fuel // _SWITCH_CALLS)
    wasm = sample_bytes("spin")
    short = measure(wasm, args=["spin"], fuel_max=fuel, quantum_fuel=quantum)[0]
    long = measure(wasm, args=["spin"], fuel_max=fuel, quantum_fuel=fuel)[0]
    calls = max(1, short.fuel // quantum)
    long_ns = long.cpu_ns * short.fuel // max(1, long.fuel)
    return Measurement(
        fuel=short.fuel,
        wall_ns=max(1, short.cpu_ns - long_ns),
        cpu_ns=max(1, short.cpu_ns - long_ns),
        calls=calls,
    )
