"""The VM driver for a standalone command."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from maxwell.engine.drivers.process.direct_driver import DirectDriver
from maxwell.engine.drivers.process.launch_setup import check_sandbox
from maxwell.engine.drivers.vm.costs import shutdown_credits
from maxwell.engine.drivers.vm.launch_setup import (
    add_vm_status,
    admitted_machine,
    open_vm_services,
    prepare_machine,
    runner_launch,
)
from maxwell.engine.drivers.vm.state_machine import VmMonitor

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.config import ProcessConfig
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.process.launch_setup import LaunchSpec
    from maxwell.vm.launch import PreparedVm


class DirectVmDriver(DirectDriver):
    """Runs one command in a VM under the direct scheduler."""

    name = "vm"
    monitor_type = VmMonitor
    _prepared: PreparedVm

    def prepare(self, specs: Sequence[ProcessConfig], base: Path) -> dict[str, PreparedWorkload]:
        """Finds or builds the image and the template, before the run's clock starts."""
        del base
        (spec,) = specs
        check_sandbox(spec, self._command.environ)
        self._prepared = prepare_machine(
            spec,
            vcpus=self._command.cores or 1,
            cwd=self._cwd,
            progress=self._engine.journal.on_progress,
        )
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
        return runner_launch(
            entry, self._prepared, services, cwd=cwd, confinement=command.confinement
        )

    def _check_funds(self, entry: ProcessEntry) -> None:
        self._update_reserve(entry)
        super()._check_funds(entry)

    def _update_reserve(self, entry: ProcessEntry) -> None:
        scheduler = self._scheduler
        entry.shutdown_credits = shutdown_credits(
            scheduler.slot.memory_bytes_max, scheduler.power_mw, self._command.cores or 1
        )
