"""Compares recorded RAPL energy with the model that Maxwell uses without it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.cli.doctor_checks import Check
from maxwell.cli.doctor_hardware.trace import CpuModel, CpuSample, Rapl
from maxwell.units import format_power

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.cli.doctor_checks import Status
    from maxwell.cli.doctor_hardware.trace import Trace

SETTLING_US: Final = 1_000_000
"""The start of each phase is left out, because the load is still starting."""
MEASURED_US_MIN: Final = 2_000_000
_TOO_SHORT: Final = "too few valid readings of energy and CPU time"


class _Level(NamedTuple):
    power_mw: int
    busy_threads: float
    wanted_threads: int


def judge_rapl(trace: Trace) -> Iterator[Check]:
    samples = trace.select(CpuSample)
    for rapl, model in zip(trace.select(Rapl), trace.select(CpuModel), strict=False):
        yield _counters(rapl, samples)
        idle = _level(samples, "idle")
        yield _idle(model, idle)
        for phase in ("one thread", "all threads"):
            yield _loaded(f"RAPL {phase}", model, idle, _level(samples, phase))


def _counters(rapl: Rapl, samples: list[CpuSample]) -> Check:
    valid = sum(sample.energy_uj is not None for sample in samples)
    gaps = {gap for sample in samples for gap in sample.gaps}
    # A gap says why the energy is unknown. `still` holds the zones whose counter did not advance.
    still = {gap.removesuffix(": still") for gap in gaps if gap.endswith(": still")}
    if not valid and still and len(still) == len(gaps) and still >= set(rapl.zones):
        detail = "no counter advances, as in many virtual machines, so energy is modelled"
        return Check(name="RAPL", status="warning", detail=detail)
    problems = sorted({rapl.warning, *gaps} - {""})
    status: Status = "warning" if problems or valid < len(samples) else "ok"
    detail = "; ".join(
        [f"{', '.join(rapl.zones)}: {valid} of {len(samples)} readings valid", *problems]
    )
    return Check(
        name="RAPL", status=status if 2 * valid > len(samples) else "failed", detail=detail
    )


def _level(samples: list[CpuSample], phase: str) -> _Level | None:
    age_us = elapsed_us = energy_uj = busy_us = threads = 0
    for sample in (each for each in samples if each.phase == phase):
        if age_us >= SETTLING_US and sample.energy_uj is not None and sample.busy_us is not None:
            elapsed_us += sample.elapsed_us
            energy_uj += sample.energy_uj
            busy_us += sample.busy_us
        age_us, threads = age_us + sample.elapsed_us, sample.threads
    if elapsed_us < MEASURED_US_MIN:
        return None
    return _Level(energy_uj * 1_000 // elapsed_us, busy_us / elapsed_us, threads)


def _idle(model: CpuModel, idle: _Level | None) -> Check:
    name = "RAPL idle"
    if idle is None:
        return Check(name=name, status="skipped", detail=_TOO_SHORT)
    detail = (
        f"{format_power(idle.power_mw)} with {idle.busy_threads:.1f} busy threads; the model "
        f"assumes {format_power(model.idle_mw)}, and states no range for idle power"
    )
    return Check(name=name, status="note", detail=detail)


def _loaded(name: str, model: CpuModel, idle: _Level | None, load: _Level | None) -> Check:
    if idle is None or load is None:
        return Check(name=name, status="skipped", detail=_TOO_SHORT)
    added, wanted = load.busy_threads - idle.busy_threads, load.wanted_threads
    if max(idle.busy_threads, abs(added - wanted)) >= wanted / 2:
        detail = (
            f"other work or a CPU quota disturbed the test: {idle.busy_threads:.1f} threads were "
            f"busy before it, and {load.busy_threads:.1f} with a load of {wanted}"
        )
        return Check(name=name, status="skipped", detail=detail, hint="repeat it on an idle host")
    thread_mw = round((load.power_mw - idle.power_mw) / added)
    if thread_mw <= 0:
        detail = f"power did not rise above the idle {format_power(idle.power_mw)} under load"
        return Check(name=name, status="failed", detail=detail)
    detail = (
        f"{format_power(thread_mw)} per thread above idle; the model assumes "
        f"{format_power(model.thread_mw)} ({format_power(model.thread_min_mw)} to "
        f"{format_power(model.thread_max_mw)})"
    )
    if model.thread_min_mw <= thread_mw <= model.thread_max_mw:
        return Check(name=name, status="ok", detail=detail)
    hint = f"for such loads without access to RAPL, set MAXWELL_CORE_POWER={thread_mw}mW"
    # The first thread also wakes the sockets and runs at the highest clock rate.
    status = "warning" if wanted == 1 and thread_mw > model.thread_max_mw else "failed"
    return Check(name=name, status=status, detail=detail, hint=hint)
