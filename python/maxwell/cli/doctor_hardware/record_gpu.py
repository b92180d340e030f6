"""Records each free card under a bare CUDA load, and then under jobs with `--gpus 1`.

The *load* is a child that runs `cuda_load`. It keeps the card busy for a share of the time, its
*duty cycle*, and rests unless `send` keeps repeating that. The monitor's thread polls a card while
it is watched. `_sample` writes those readings under a phase, which `trace.GpuPhase` explains.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.cli.doctor_hardware import cuda_load
from maxwell.cli.doctor_hardware.load_process import LoadProcess
from maxwell.cli.doctor_hardware.redaction import redact
from maxwell.cli.doctor_hardware.trace import Gpu, GpuJob, GpuSample, GpuUnpolled, Untested
from maxwell.energy.gpu.monitor import GpuMonitor
from maxwell.energy.gpu.readings import POLL_NS
from maxwell.engine.core.gpu_locks import CardLocks, is_locked
from maxwell.errors import ConfigError
from maxwell.runtimes.command.confine.probe import checked_bubblewrap

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.cli.doctor_hardware.trace import GpuPhase, TraceWriter
    from maxwell.energy.gpu.inventory import Card
    from maxwell.energy.gpu.readings import Reading

PHASE_S: Final = 10.0
TIMEOUT_S: Final = 90
"""Bounds each wait. A small card needs about 50 s to use `BUDGET_UJ`."""
BUDGET_UJ: Final = 2_000_000_000
_AMPLE_UJ: Final = 1_000_000_000_000
_FAULTS: Final = ("lost", "hung", "driver")


class _Ready(msgspec.Struct):
    card_count: int
    uuid: str


class _GpuBill(msgspec.Struct):
    energy_uj: int = 0
    reserve_uj: int = 0


class _Process(msgspec.Struct):
    energy_uj: int
    outcome: str
    gpu: _GpuBill = msgspec.field(default_factory=_GpuBill)


class _Report(msgspec.Struct):
    """The parts of `maxwell run --json` that are recorded."""

    processes: tuple[_Process]
    conservation_ok: bool
    warnings: tuple[str, ...] = ()


class _BusyError(Exception):
    """Someone else uses the card."""


class _BrokenError(Exception):
    """The card or the load does not work."""


def record_gpu(trace: TraceWriter) -> None:
    """Tests the cards in turn. The `light` and `budget` jobs run on only the first that works."""

    def untested(name: str, reason: str, *, is_fault: bool) -> None:
        trace.write(Untested(name, "failed" if is_fault else "skipped", redact(reason)))

    with GpuMonitor() as monitor:
        monitor.wait_for(lambda: monitor.inventory, TIMEOUT_S)
        if (inventory := monitor.inventory) is None:
            untested("GPU", "the NVIDIA driver does not respond", is_fault=True)
            return
        if not inventory.cards:
            untested("GPU", inventory.message, is_fault=inventory.absence in _FAULTS)
        is_first = True
        for card in inventory.cards:
            name = f"GPU {card.index}"
            if card.problem:
                untested(name, card.problem, is_fault=card.unusable in _FAULTS)
                continue
            monitor.watch(card.uuid)
            try:
                test = _CardTest(trace, monitor, card)
                test.measure_levels()
                trace.write(
                    Gpu(
                        card=card.index,
                        name=card.name,
                        driver_version=inventory.driver_version,
                        limit_mw=card.power_limit_mw,
                    )
                )
                test.run_job("heavy", 75)
                if is_first:
                    test.run_job("light", 25)
                    test.run_job("budget", 100)
                    is_first = False
                checked_bubblewrap()  # Raises `ConfigError` if this host cannot make sandboxes.
                test.run_job("confined", 0)
            except ConfigError as error:
                untested(f"{name} --confine", error.message, is_fault=False)
            except (_BusyError, _BrokenError) as error:
                reason = f"{error} ({card.name}, driver {inventory.driver_version})"
                untested(name, reason, is_fault=isinstance(error, _BrokenError))
            finally:
                monitor.unwatch(card.uuid)


class _CardTest:
    def __init__(self, trace: TraceWriter, monitor: GpuMonitor, card: Card) -> None:
        self._trace, self._monitor, self._card = trace, monitor, card
        self._at_ns = 0  # The time of the last reading used. `_sample` waits for a newer one.

    def measure_levels(self) -> None:
        """Measures the card with no process, with a context, under load and with it frozen."""
        uuid = self._card.uuid
        with closing(CardLocks()) as locks:
            if not locks.acquire([uuid], [uuid], 1, time.monotonic_ns()):
                raise _BusyError("busy: a job holds the card")
            self._trace.progress(f"measuring GPU {self._card.index} idle and under load")
            self._sample("idle", PHASE_S)
            with LoadProcess(["-I", cuda_load.__file__], CUDA_VISIBLE_DEVICES=uuid) as load:
                if self._await_ready("waiting", load) is None:
                    raise _BrokenError(f"the CUDA load did not start: {load.failure()}")
                self._sample("context", PHASE_S, load)
                self._measure_unpolled(load)
                self._sample("load", PHASE_S, load, 100)
                load.child.send_signal(signal.SIGSTOP)
                self._sample("frozen", PHASE_S / 4, load)
                if load.has_exited():
                    raise _BrokenError(f"the CUDA load failed: {load.failure()}")

    def _measure_unpolled(self, load: LoadProcess) -> None:
        """Reads the counter only before and after a load. It may count less while it is polled.

        See https://github.com/ml-energy/zeus/issues/181.
        """
        if self._reading().counter_uj is None:
            return
        self._sample("waiting", PHASE_S / 4, load, 100)
        self._monitor.unwatch(self._card.uuid)
        first, end_s = self._reading(), time.monotonic() + PHASE_S
        while time.monotonic() < end_s and not load.has_exited():
            load.send(100)
            time.sleep(POLL_NS / 1e9)
        self._at_ns = first.at_ns
        self._monitor.watch(self._card.uuid)
        self._sample("waiting", 0, load, 100)  # Waits for exactly one new reading.
        last = self._reading()
        if first.counter_uj is not None and last.counter_uj is not None:
            self._trace.write(
                GpuUnpolled(
                    card=self._card.index,
                    elapsed_ms=(last.at_ns - first.at_ns) // 1_000_000,
                    counted_uj=max(last.counter_uj - first.counter_uj, 0),
                )
            )

    def run_job(self, phase: GpuPhase, duty_percent: int) -> None:
        self._trace.progress(f"running the {phase} job on GPU {self._card.index}")
        self._sample("waiting", 2 * PHASE_S, until=self._is_idle)
        if is_locked(self._card.uuid) or self._reading().pids:
            raise _BusyError("busy: the card was taken during the test")
        budget_uj = BUDGET_UJ if phase == "budget" else _AMPLE_UJ
        job = GpuJob(card=self._card.index, phase=phase, budget_uj=budget_uj)
        arguments = _job_arguments(budget_uj, is_confined=phase == "confined")
        with LoadProcess(arguments, CUDA_VISIBLE_DEVICES=self._card.uuid) as load:
            if ready := self._await_ready(phase, load):
                if duty_percent:
                    self._sample(
                        phase, TIMEOUT_S if phase == "budget" else PHASE_S, load, duty_percent
                    )
                load.finish()
                self._sample(phase, TIMEOUT_S, load)
            self._trace.write(self._result(job, load, ready))

    def _result(self, job: GpuJob, load: LoadProcess, ready: _Ready | None) -> GpuJob:
        try:
            report = msgspec.json.decode(load.stdout.read_bytes(), type=_Report, strict=False)
        except msgspec.DecodeError:
            return msgspec.structs.replace(job, failure=redact(load.failure()))
        (process,) = report.processes
        is_stopped = job.phase == "budget" and process.outcome == "bankrupt"
        if ready is None or (load.child.returncode != 0 and not is_stopped):
            return msgspec.structs.replace(job, failure=redact(load.failure()))
        return msgspec.structs.replace(
            job,
            failure="" if report.conservation_ok else "the ledger is not conserved",
            visible_cards=ready.card_count,
            is_assigned_card=ready.uuid.lower() == self._card.uuid.lower(),
            billed_uj=process.gpu.energy_uj,
            cpu_uj=max(process.energy_uj - process.gpu.energy_uj, 0),
            reserve_uj=process.gpu.reserve_uj,
            is_stopped=is_stopped,
            warnings=tuple(map(redact, report.warnings)),
        )

    def _await_ready(self, phase: GpuPhase, load: LoadProcess) -> _Ready | None:
        path = load.directory / cuda_load.READY_FILE
        self._sample(phase, TIMEOUT_S, load, until=path.exists)
        return msgspec.json.decode(path.read_bytes(), type=_Ready) if path.exists() else None

    def _reading(self) -> Reading:
        return self._monitor.reading(self._card.uuid)

    def _is_idle(self) -> bool:
        """A card stays in a high power state for some seconds after its last process exits."""
        reading = self._reading()
        return not reading.pids and (reading.power_mw or 0) <= 1.1 * (reading.idle_mw or 0) + 1_000

    def _sample(
        self,
        phase: GpuPhase,
        duration_s: float,
        load: LoadProcess | None = None,
        duty_percent: int = 0,
        until: Callable[[], bool] = lambda: False,
    ) -> None:
        """Records every reading until the time is over, the load exits or `until` holds."""
        end_s = time.monotonic() + duration_s
        while True:
            if load:
                load.send(duty_percent)
            is_new = self._monitor.wait_for(
                lambda: self._reading().at_ns > self._at_ns or self._reading().gaps, TIMEOUT_S
            )
            reading = self._reading()
            if reading.gaps or not is_new:
                message = reading.gap_message or "the card gives no readings"
                raise _BrokenError(message.replace(reading.uuid, "the card"))
            self._at_ns = reading.at_ns
            self._trace.write(
                GpuSample(
                    card=self._card.index,
                    phase=phase,
                    at_ms=(reading.at_ns - self._trace.start_ns) // 1_000_000,
                    total_uj=reading.total_uj,
                    integrated_uj=reading.integrated_uj,
                    power_mw=reading.power_mw,
                    processes=len(reading.pids),
                    source=reading.source,
                    counter_frozen=reading.counter_frozen,
                )
            )
            # Only the count is usable, because in a container the IDs may be the host's.
            if len(set(reading.pids)) > (0 if phase == "idle" else 1):
                raise _BusyError("busy: another process, such as a display server, uses the card")
            if time.monotonic() >= end_s or until() or (load and load.has_exited()):
                return


def _job_arguments(budget_uj: int, *, is_confined: bool) -> list[str]:
    options = ["--json", "--quiet", "--gpus", "1", "--energy-max", f"{budget_uj}uJ"]
    # A sandbox may not contain Maxwell's files.
    command = [sys.executable, "-I", "-c", Path(cuda_load.__file__).read_text("utf-8")]
    if is_confined:
        options.append("--confine")
        command.append("--all-cards")
        for directory in os.environ.get("LD_LIBRARY_PATH", "").split(":"):
            if os.path.isabs(directory) and os.path.exists(f"{directory}/{cuda_load.LIBRARY}"):
                options += ["--env", "LD_LIBRARY_PATH", "--dir", f"{directory}:ro"]
                break
    return ["-m", "maxwell", "run", *options, "--", *command]
