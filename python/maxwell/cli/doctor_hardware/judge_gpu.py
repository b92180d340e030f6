"""Judges each recorded card's energy counter, and the bills of its jobs.

A card is sampled in *phases*: `idle`, with an unused CUDA `context`, under `load`, and with that
load `frozen`. These show whether its readings can be trusted. Each later phase is one job. The
bills of `heavy` and `light` must match the energy above idle in their samples. `total_uj` is the
cumulative energy that bills use, and µJ / ms = mW, so two samples give a mean power.
"""

from __future__ import annotations

from itertools import pairwise
from statistics import median
from typing import TYPE_CHECKING, Final

from maxwell.cli.doctor_checks import Check
from maxwell.cli.doctor_hardware.trace import Gpu, GpuJob, GpuSample, GpuUnpolled
from maxwell.units import format_energy, format_power

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.cli.doctor_checks import Status
    from maxwell.cli.doctor_hardware.trace import GpuPhase, Trace

    _Verdict = tuple[Status, str]

TOLERANCE_PERCENT: Final = 10
LIMIT_TOLERANCE_PERCENT: Final = 5
RISE_MW_MIN: Final = 3_000
LAG_POLLS: Final = 2
"""A bill includes this many readings after the job's exit."""
_JOB_NAMES: Final = {"heavy": "bill at 75 %", "light": "bill at 25 %", "confined": "--confine"}


def judge_gpu(trace: Trace) -> Iterator[Check]:
    samples, jobs = trace.select(GpuSample), trace.select(GpuJob)
    for gpu in trace.select(Gpu):
        unpolled = next((one for one in trace.select(GpuUnpolled) if one.card == gpu.card), None)
        card = _CardTrace(gpu, [sample for sample in samples if sample.card == gpu.card], unpolled)
        for name, (status, detail) in card.verdicts([job for job in jobs if job.card == gpu.card]):
            yield Check(name=f"GPU {gpu.card} {name}", status=status, detail=detail)


class _CardTrace:
    def __init__(self, gpu: Gpu, samples: list[GpuSample], unpolled: GpuUnpolled | None) -> None:
        self._gpu, self._samples, self._unpolled = gpu, samples, unpolled

    def verdicts(self, jobs: list[GpuJob]) -> Iterator[tuple[str, _Verdict]]:
        if not self._phase("frozen") or any(
            len(self._settled(p)) < 2 for p in ("idle", "context", "load")
        ):
            yield "counter", ("skipped", "too few readings")
            return
        yield "power", self._levels()
        yield "counter", self._counter()
        if self._unpolled:
            yield "polling", self._polling(self._unpolled)
        yield "freeze", self._freeze()
        for job in jobs:
            yield _JOB_NAMES.get(job.phase, job.phase), self._job(job)
        bills = {job.phase: job.billed_uj for job in jobs}
        if (heavy_uj := bills.get("heavy")) and (light_uj := bills.get("light")):
            detail = (
                f"duty cycles of 3 to 1 were billed {heavy_uj / light_uj:.1f} to 1, "
                f"including their contexts"
            )
            yield "split", ("ok" if heavy_uj > light_uj else "failed", detail)

    def _phase(self, phase: GpuPhase) -> list[GpuSample]:
        return [sample for sample in self._samples if sample.phase == phase]

    def _settled(self, phase: GpuPhase) -> list[GpuSample]:
        """Omits the start of a phase, because power readings can lag by a second."""
        samples = self._phase(phase)
        return samples[len(samples) // 4 :]

    def _power_mw(self, phase: GpuPhase) -> int:
        samples = self._settled(phase)
        return _mean_mw(samples[0], samples[-1])

    def _job_uj(self, phase: GpuPhase) -> int:
        """Returns the energy above idle until the job left the card.

        A card is slow to power down, both after a job and after the driver has first opened it.
        """
        samples, idle_mw = self._phase(phase), self._power_mw("idle")
        # `held` lists the samples during which a process was on the card.
        if held := [index for index, sample in enumerate(samples) if sample.processes]:
            samples = samples[: held[-1] + 1 + LAG_POLLS]
            # If the card drew clearly less just before the job than in the idle phase, that is the
            # baseline. CUDA wakes it before listing the process, so use half the earlier samples.
            if (quiet := held[0] // 2) > 2 * LAG_POLLS:
                before_mw = _mean_mw(samples[0], samples[quiet])
                if 4 * before_mw < 3 * idle_mw:  # More than a missed counter update explains.
                    idle_mw = before_mw
        return _above_uj(samples, idle_mw) if samples else 0

    def _levels(self) -> _Verdict:
        gpu, context_mw, load_mw = self._gpu, self._power_mw("context"), self._power_mw("load")
        detail = (
            f"{gpu.name}, driver {gpu.driver_version or 'unknown'}: "
            f"{format_power(self._power_mw('idle'))} idle, {format_power(context_mw)} with a "
            f"context, {format_power(load_mw)} under load, "
            f"limit {format_power(gpu.limit_mw) if gpu.limit_mw else 'unknown'}"
        )
        if load_mw - context_mw < RISE_MW_MIN:
            return "failed", f"does not follow the load; {detail}"
        if gpu.limit_mw and 100 * load_mw > (100 + LIMIT_TOLERANCE_PERCENT) * gpu.limit_mw:
            return "failed", f"exceeds the enforced limit; {detail}"
        return "ok", detail

    def _counter(self) -> _Verdict:
        samples = self._settled("load")
        if any(sample.counter_frozen for sample in samples):
            return "failed", "the counter did not advance under load, so bills integrate power"
        if any(sample.source != "counter" for sample in samples):
            return "skipped", "the card has no energy counter, so bills integrate power instead"
        counted_uj = max(samples[-1].total_uj - samples[0].total_uj, 0)
        integrated_uj = samples[-1].integrated_uj - samples[0].integrated_uj
        if integrated_uj <= 0:
            return "skipped", "the card reports no power to compare the counter with"
        detail = (
            f"{format_energy(counted_uj)} against "
            f"{format_energy(integrated_uj)} of integrated power"
        )
        changes_ms = [b.at_ms for a, b in pairwise(samples) if a.total_uj != b.total_uj]
        if periods_ms := [b - a for a, b in pairwise(changes_ms)]:
            detail += f"; updated every {median(periods_ms):.0f} ms or faster"
        return "ok" if _agrees(counted_uj, integrated_uj) else "failed", detail

    def _polling(self, unpolled: GpuUnpolled) -> _Verdict:
        if any(sample.source != "counter" for sample in self._settled("load")):
            return "skipped", "bills integrate power instead of using the counter"
        if not (unpolled.counted_uj and unpolled.elapsed_ms):
            return "warning", "the counter did not advance while the card was not polled"
        polled_mw, unpolled_mw = self._power_mw("load"), unpolled.counted_uj // unpolled.elapsed_ms
        detail = (
            f"the counter gave {format_power(polled_mw)} while polled, "
            f"and {format_power(unpolled_mw)} otherwise"
        )
        if _agrees(polled_mw, unpolled_mw):
            return "ok", detail
        if polled_mw < unpolled_mw:
            return "failed", f"{detail}, so bills are too low"
        return "warning", f"{detail}; the load may have been unsteady"

    def _freeze(self) -> _Verdict:
        """Finds how soon after SIGSTOP the power falls halfway from `load` to `context`."""
        samples = [self._phase("load")[-1], *self._phase("frozen")]
        halfway_mw = (self._power_mw("context") + self._power_mw("load")) // 2
        for index, sample in enumerate(samples[:-1]):
            # Three polls, since a single one can miss the counter's update.
            window = samples[: index + 4]
            if _mean_mw(sample, window[-1]) < halfway_mw:
                used = format_energy(_above_uj(window, self._power_mw("context")))
                elapsed_ms = window[-1].at_ms - samples[0].at_ms
                return "ok", f"power fell within {elapsed_ms} ms, after {used} more"
        return "warning", "power did not fall while the load was frozen"

    def _job(self, job: GpuJob) -> _Verdict:
        if job.failure:
            return "failed", job.failure
        if job.visible_cards != 1:
            return "failed", f"CUDA saw {job.visible_cards} cards instead of one"
        if not job.is_assigned_card:
            return "failed", "CUDA used a card other than the assigned one"
        if job.phase == "confined":
            return "ok", "cuInit succeeded, and only the assigned card was visible"
        if not (used_uj := self._job_uj(job.phase)):
            return "failed", "the card used no energy above idle during the job"
        if job.phase == "budget":
            return _budget(job, used_uj + job.cpu_uj)
        summary = (
            f"billed {format_energy(job.billed_uj)}; "
            f"the card used {format_energy(used_uj)} above idle"
        )
        detail = "; ".join([summary, *job.warnings])
        if not _agrees(job.billed_uj, used_uj):
            return "failed", detail
        return "warning" if job.warnings else "ok", detail


def _budget(job: GpuJob, used_uj: int) -> _Verdict:
    """Passes a job that was stopped between half its budget and its budget plus its reserve."""
    overrun_uj = max(used_uj - job.budget_uj, 0)
    detail = (
        f"{format_energy(used_uj)} of {format_energy(job.budget_uj)}; "
        f"overrun {format_energy(overrun_uj)}"
    )
    if not job.is_stopped:
        return "failed" if overrun_uj else "skipped", f"still running after {detail}"
    detail = f"stopped after {detail}, reserve {format_energy(job.reserve_uj)}"
    if 2 * used_uj < job.budget_uj:  # SIGTERM comes with at most a third left.
        return "failed", f"too early: {detail}"
    return "ok" if overrun_uj <= job.reserve_uj else "failed", detail


def _above_uj(samples: list[GpuSample], baseline_mw: int) -> int:
    first, last = samples[0], samples[-1]
    return max(last.total_uj - first.total_uj - baseline_mw * (last.at_ms - first.at_ms), 0)


def _mean_mw(first: GpuSample, last: GpuSample) -> int:
    return max(last.total_uj - first.total_uj, 0) // max(last.at_ms - first.at_ms, 1)


def _agrees(value: int, reference: int) -> bool:
    return 100 * abs(value - reference) <= TOLERANCE_PERCENT * reference
