"""Judges a sensor's response to load, and the heat controller's response to that sensor."""

from __future__ import annotations

from statistics import median
from typing import TYPE_CHECKING, Final

from maxwell.cli.doctor_checks import Check
from maxwell.cli.doctor_hardware.trace import (
    BLIND_SAMPLES_MAX,
    CpuModel,
    CpuSample,
    LoadStopped,
    Sensor,
)
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.cli.doctor_hardware.trace import Trace

RISE_MC_MIN: Final = 3_000
"""A smaller change could be noise, since many sensors report whole degrees."""
HEALTHY_MARGIN_MC: Final = 15_000
"""A processor that stays this far below its limit should be left alone."""
SHARE_PPM_MIN: Final = 900_000
STEP_MS_MAX: Final = 5_000
"""Longer intervals, such as a suspension, are shortened to bound the time of a replay."""


def judge_heat(trace: Trace) -> Iterator[Check]:
    samples, stops = trace.select(CpuSample), trace.select(LoadStopped)
    for sensor, model in zip(trace.select(Sensor), trace.select(CpuModel), strict=False):
        missing = sum(sample.temperature_mc is None for sample in samples)
        if missing or not samples:
            detail = f"{sensor.name}: {missing} of {len(samples)} readings failed"
            is_rare = missing < min(BLIND_SAMPLES_MAX, len(samples))
            detail = "; ".join(filter(None, (detail, sensor.warning)))
            yield Check(name="sensor", status="warning" if is_rare else "failed", detail=detail)
        elif sensor.warning:
            yield Check(name="sensor", status="warning", detail=sensor.warning)
        else:
            detail = f"{sensor.name}, limit {samples[0].limit_mc / 1_000:.0f} °C"
            yield Check(name="sensor", status="ok", detail=detail)
        for stop in stops:
            yield Check(name="CPU load", status="warning", detail=f"stopped early: {stop.reason}")
        response = _response(samples, is_stopped=bool(stops))
        yield response
        if response.status == "ok":
            yield _controller(model, samples)
        else:
            yield Check(name="heat control", status="skipped", detail="no load step to replay")


def _response(samples: list[CpuSample], *, is_stopped: bool) -> Check:
    name = "sensor response"
    readings = [(s, s.temperature_mc) for s in samples if s.temperature_mc is not None]
    idle = [t_mc for sample, t_mc in readings if sample.phase == "idle"]
    loaded = [t_mc for sample, t_mc in readings if sample.threads]
    if not idle or not loaded:
        return Check(name=name, status="skipped", detail="no readings under load")
    # A median keeps a noisy sensor's spikes from passing as a response.
    idle_mc, hot_mc = median(idle), loaded[-1] if is_stopped else median(loaded[len(loaded) // 2 :])
    detail = (
        f"{idle_mc / 1_000:.0f} °C idle, {hot_mc / 1_000:.0f} °C under load, "
        f"{readings[-1][1] / 1_000:.0f} °C afterwards"
    )
    if hot_mc - idle_mc >= RISE_MC_MIN:
        return Check(name=name, status="ok", detail=detail)
    added = _busy_threads(samples, "all threads") - _busy_threads(samples, "idle")
    if is_stopped or 2 * added < max(sample.threads for sample in samples):
        return Check(
            name=name, status="skipped", detail=f"the test added too little load: {detail}"
        )
    hint = "set `sensor` under [heat] to a sensor on the processor"
    return Check(
        name=name, status="failed", detail=f"does not follow the load: {detail}", hint=hint
    )


def _busy_threads(samples: list[CpuSample], phase: str) -> float:
    chosen = [sample for sample in samples if sample.phase == phase]
    return sum(s.busy_us or 0 for s in chosen) / max(sum(s.elapsed_us for s in chosen), 1)


def _controller(model: CpuModel, samples: list[CpuSample]) -> Check:
    from maxwell.lab.heat.replay import replay

    name, limit_mc, at_ms = "heat control", samples[0].limit_mc, 0
    is_measured = any(sample.energy_uj for sample in samples)
    power_mw = model.idle_mw
    rows: list[tuple[int, int | None, int]] = []
    for sample in samples:
        at_ms += min(sample.elapsed_us // 1_000, STEP_MS_MAX)
        if not is_measured:
            power_mw = model.idle_mw + model.thread_mw * (sample.busy_us or 0) // sample.elapsed_us
        elif sample.energy_uj is not None:
            power_mw = sample.energy_uj * 1_000 // sample.elapsed_us
        # Sockets can have different limits, and the controller follows the margin.
        t_mc = sample.temperature_mc
        rows.append((at_ms, None if t_mc is None else t_mc + limit_mc - sample.limit_mc, power_mw))
    result = replay(rows, limit_mc=limit_mc)
    margin_mc = limit_mc - max(t_mc for _, t_mc, _ in rows if t_mc is not None)
    share_ppm = min(result.share_min_ppm, result.cap_min_ppm)
    alarm = f"a `{result.alarm}` alarm" if result.alarm else "no alarm"
    summary = (
        f"with a margin of {margin_mc / 1_000:.0f} K, it would raise {alarm} and leave jobs at "
        f"least {100 * share_ppm // PPM} % of their power"
    )
    detail = "; ".join([summary, *dict.fromkeys(result.warnings)])
    if not (result.alarm or result.warnings) and share_ppm >= SHARE_PPM_MIN:
        return Check(name=name, status="ok", detail=detail)
    is_false_alarm = result.alarm and margin_mc >= HEALTHY_MARGIN_MC
    hint = "check the cooling, and first let heat control only log (`maxwell docs guides/heat`)"
    return Check(
        name=name, status="failed" if is_false_alarm else "warning", detail=detail, hint=hint
    )
