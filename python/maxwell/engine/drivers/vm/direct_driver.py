"""The VM driver for a standalone command."""

from __future__ import annotations

import os
from contextlib import ExitStack
from typing import TYPE_CHECKING

from maxwell.engine.drivers.process.direct_driver import DirectDriver
from maxwell.engine.drivers.process.launch_setup import check_sandbox
from maxwell.engine.drivers.vm.costs import shutdown_credits
from maxwell.engine.drivers.vm.launch_setup import (
    add_vm_status,
    admitted_machine,
    check_secrets,
    open_vm_services,
    prepare_machine,
    pulled_image,
    runner_launch,
)
from maxwell.engine.drivers.vm.overrun import allowance_uj, overrun_limit_uj
from maxwell.engine.drivers.vm.results import VmResults
from maxwell.engine.drivers.vm.state_machine import VmMonitor
from maxwell.errors import VmError

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.config import ProcessConfig
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.process.launch_setup import LaunchSpec
    from maxwell.records.exit_status import ExitStatus
    from maxwell.runtimes.vm.launch import PreparedVm


class DirectVmDriver(DirectDriver):
    """Runs one command in a VM under the direct scheduler."""

    name = "vm"
    monitor_type = VmMonitor
    _prepared: PreparedVm
    _results: VmResults | None = None
    _image_hold: ExitStack | None = None

    def prepare(self, specs: Sequence[ProcessConfig], base: Path) -> dict[str, PreparedWorkload]:
        """Finds or builds the image and the template, before the run's clock starts."""
        del base
        (spec,) = specs
        check_sandbox(spec, self._command.environ)
        check_secrets(spec, self._cwd)
        progress = self._engine.journal.on_progress
        with ExitStack() as stack:
            pulled = stack.enter_context(pulled_image(spec, cwd=self._cwd, progress=progress))
            self._prepared = prepare_machine(
                pulled, vcpus=self._command.cores or 1, cwd=self._cwd, progress=progress
            )
            self._image_hold = stack.pop_all()
        return {spec.name: admitted_machine(self._prepared)}

    def register(self, entry: ProcessEntry) -> None:
        add_vm_status(entry)

    @property
    def _cwd(self) -> str:
        return os.path.realpath(self._command.cwd or ".")

    def _prepare_launch(self, entry: ProcessEntry) -> LaunchSpec:
        self._update_reserve(entry)
        command, cwd = self._command, self._cwd
        services = open_vm_services(
            entry, self._calls, command.environ, cwd=cwd, confinement=command.confinement
        )
        try:
            self._results = VmResults(self._engine, entry, cwd)
        except OSError as error:
            raise VmError(
                f"failed to create the VM's disk: {error}",
                hint="free some disk space, or set MAXWELL_VM_DIR to another directory",
            ) from error
        self._results.monitor, disk = self._vm_monitor, self._results.disk.path
        return runner_launch(
            entry, self._prepared, services, cwd=cwd, confinement=command.confinement, disk=disk
        )

    @property
    def _vm_monitor(self) -> VmMonitor:
        assert isinstance(self.monitor, VmMonitor)
        return self.monitor

    def final_status(self, entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
        del entry
        results, self._results = self._results, None
        return status if results is None else results.settle(status, is_standalone=True)

    def close(self) -> None:
        """Releases the image, and the disk of a run that an exception has ended."""
        if self._results is not None:
            self._results.disk.keep()
        if self._image_hold is not None:
            self._image_hold.close()

    def _check_funds(self, entry: ProcessEntry) -> None:
        self._update_reserve(entry)
        super()._check_funds(entry)
        monitor, scheduler = self._vm_monitor, self._scheduler
        if monitor.is_finishing:
            limit_uj = overrun_limit_uj(entry, scheduler.power_mw)
            scheduler.overrun_max_uj = allowance_uj(limit_uj, scheduler.power_mw)
            monitor.check_overrun(scheduler.slot.uncollected_uj, limit_uj)

    def _send_signals(self) -> None:
        super()._send_signals()
        if self._vm_monitor.take_finish_request():
            self._supervisor.send_to_runner("finish")

    def _update_reserve(self, entry: ProcessEntry) -> None:
        scheduler = self._scheduler
        entry.funds.shutdown_credits = shutdown_credits(
            scheduler.slot.memory_bytes_max, scheduler.power_mw, self._command.cores or 1
        )
