"""Records RAPL energy and temperature with no load, one busy thread and all of them."""

from __future__ import annotations

import os
import time
from contextlib import nullcontext
from typing import TYPE_CHECKING, Final

from maxwell.cli.doctor_checks import check_rapl
from maxwell.cli.doctor_hardware import cpu_load
from maxwell.cli.doctor_hardware.load_process import LoadProcess
from maxwell.cli.doctor_hardware.redaction import redact
from maxwell.cli.doctor_hardware.trace import (
    BLIND_SAMPLES_MAX,
    CpuModel,
    CpuSample,
    LoadStopped,
    Rapl,
    Sensor,
    Untested,
)
from maxwell.energy import EnergyModel, HostPaths
from maxwell.energy.core_power import processor_core_power
from maxwell.energy.sources.rapl import RaplSource
from maxwell.errors import EnergyError
from maxwell.heat.host_sensors import processor_thermometer, usable

if TYPE_CHECKING:
    from maxwell.cli.doctor_hardware.trace import CpuPhase, TraceWriter
    from maxwell.heat.host_sensors import Thermometer

PERIOD_S: Final = 0.1
PHASE_S: Final = 20.0
HEATING_S: Final = 90.0
"""Longer than a heat sink's time constant of about a minute."""
STOP_MARGIN_MC: Final = 5_000


def record_cpu(trace: TraceWriter, host: HostPaths | None = None) -> None:
    """Runs no load if the machine has neither RAPL nor a temperature sensor."""
    host = host or HostPaths()
    thermometer = processor_thermometer(host.sysfs / "class")
    try:
        rapl = RaplSource(host, time.monotonic_ns)
    except EnergyError:
        rapl, check = None, check_rapl(host)
        reason = "; ".join(filter(None, (check.detail, check.hint)))
        trace.write(Untested("RAPL", "skipped", redact(reason)))
    warning = redact(thermometer.warning() or "")
    if thermometer.sensors:
        trace.write(Sensor(redact(thermometer.name), warning))
    else:
        trace.write(Untested("sensor", "skipped", warning))
        if rapl is None:
            return
    cpus = sorted(os.sched_getaffinity(0))
    trace.write(_model(host, len(cpus)))
    sampler = _Sampler(trace, host, rapl, thermometer)
    sampler.run("idle", PHASE_S, [])
    if rapl is None or sampler.run("one thread", PHASE_S, cpus[:1]):
        sampler.run("all threads", HEATING_S if thermometer.sensors else PHASE_S, cpus)
    if thermometer.sensors:
        sampler.run("cooling", PHASE_S, [])
    if rapl is not None:  # Only readings reveal which zones overlap.
        trace.write(Rapl(tuple(zone.domain for zone in rapl.zones), "; ".join(rapl.faults)))


def _model(host: HostPaths, cpus: int) -> CpuModel:
    power = processor_core_power(host)
    min_mw, max_mw = power.range_mw
    idle_mw = EnergyModel.modelled(power.power_mw, cells=cpus).idle_power_mw
    return CpuModel(
        idle_mw=idle_mw, thread_mw=power.power_mw, thread_min_mw=min_mw, thread_max_mw=max_mw
    )


class _Sampler:
    def __init__(
        self, trace: TraceWriter, host: HostPaths, rapl: RaplSource | None, thermometer: Thermometer
    ) -> None:
        self._trace, self._host, self._rapl, self._thermometer = trace, host, rapl, thermometer
        self._at_ns, self._busy_ns = time.monotonic_ns(), host.busy_ns()
        self._blind_samples = 0  # The number of samples in a row without a usable temperature.
        self._danger = ""  # Why it is now unsafe to load the CPU; empty if it is safe.

    def run(self, phase: CpuPhase, duration_s: float, cpus: list[int]) -> bool:
        """Records a phase with a load on `cpus`; returns False if that became unsafe."""
        if not (cpus and self._danger):
            self._trace.progress(f"measuring the CPU for {duration_s:.0f} s: {phase}")
            arguments = ["-I", cpu_load.__file__, *map(str, cpus)]
            with LoadProcess(arguments) if cpus else nullcontext() as load:
                end_s = time.monotonic() + duration_s
                while True:
                    time.sleep(PERIOD_S)
                    self._sample(phase, len(cpus))
                    if load:
                        if load.has_exited():
                            raise ChildProcessError(load.failure())
                        load.send(100)
                    if time.monotonic() >= end_s or (load and self._danger):
                        break
        if cpus and self._danger:
            self._trace.write(LoadStopped(self._danger))
            return False
        return True

    def _sample(self, phase: CpuPhase, threads: int) -> None:
        at_ns, busy_ns = time.monotonic_ns(), self._host.busy_ns()
        reading = self._rapl.read() if self._rapl else None
        t_c, limit_c = self._thermometer.nearest_limit()
        busy_us = None
        if busy_ns is not None and self._busy_ns is not None:
            busy_us = max(busy_ns - self._busy_ns, 0) // 1_000
        self._trace.write(
            CpuSample(
                phase=phase,
                threads=threads,
                elapsed_us=(at_ns - self._at_ns) // 1_000,
                busy_us=busy_us,
                energy_uj=reading.energy_uj if reading else None,
                temperature_mc=round(t_c * 1_000) if usable(t_c) else None,
                limit_mc=round(limit_c * 1_000),
                gaps=reading.gaps if reading else (),
            )
        )
        self._at_ns, self._busy_ns = at_ns, busy_ns
        self._blind_samples = 0 if usable(t_c) else self._blind_samples + 1
        if usable(t_c):
            is_hot = (limit_c - t_c) * 1_000 <= STOP_MARGIN_MC
            self._danger = f"{t_c:.0f} °C is near the limit of {limit_c:.0f} °C" if is_hot else ""
        elif self._thermometer.sensors and self._blind_samples >= BLIND_SAMPLES_MAX:
            self._danger = "the temperature became unreadable"
