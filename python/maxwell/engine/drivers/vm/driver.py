"""The VM driver for fleets and the daemon.

A VM's runner and monitor are an ordinary process tree, so the process driver schedules, bills and
kills them. This driver adds slow preparation in background threads, and suspension to disk.

`start` puts a VM in `_pending` while a thread prepares it. `poll` then calls `_start_runner`, which
moves it to `_vms`. Its entry in `_disks` lasts from `start` until `final_status` checks its files.

A *hold* keeps a VM on disk for a move or a shutdown. `_update` advances a VM after each report or
request, and in every epoch: its `VmMonitor` handles stops, and its `Suspension` the disk.
"""

from __future__ import annotations

import os
import selectors
from functools import partial
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from msgspec.structs import replace

from maxwell.config.schema import ALL_CORES
from maxwell.engine.core.background_pool import BackgroundPool, result_or_error
from maxwell.engine.core.process_state import STATES
from maxwell.engine.core.result_queue import ResultQueue
from maxwell.engine.drivers.process.driver import ProcessDriver
from maxwell.engine.drivers.process.launch_setup import (
    check_sandbox,
    command_environment,
    launch_config,
)
from maxwell.engine.drivers.vm.costs import shutdown_credits
from maxwell.engine.drivers.vm.image_holds import ImageHolds
from maxwell.engine.drivers.vm.launch_setup import (
    add_vm_status,
    admit_without_image,
    admitted_machine,
    check_secrets,
    lacks_image,
    open_vm_services,
    prepare_machine,
    pulled_image,
    runner_launch,
    verify_checkpoint,
)
from maxwell.engine.drivers.vm.results import VmResults
from maxwell.engine.drivers.vm.state_machine import (
    COPY_NS_MAX,
    RESCHEDULED,
    VM_GRACE_NS,
    VmMonitor,
    restore_failure,
)
from maxwell.engine.drivers.vm.suspension import (
    Hold,
    Market,
    Suspension,
    delete_checkpoint,
    suspend_error,
)
from maxwell.errors import MaxwellError, NodeError, VmError
from maxwell.records.exit_status import JOB_TIMEOUT, NODE_SHUTDOWN, ExitStatus
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from maxwell._native import Slot
    from maxwell.config import ProcessConfig
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import Message
    from maxwell.engine.drivers.process.driver import CommandTree, NodeServices
    from maxwell.engine.drivers.process.launch_setup import LaunchSpec
    from maxwell.runtimes.command.fork_client import ForkClient
    from maxwell.runtimes.vm.launch import PreparedVm

HOLD_TIMEOUTS_NS: Final = {"move": 60 * NS_PER_S, "shutdown": 45 * NS_PER_S}
"""How long a VM may take to reach the disk. systemd allows 90 s for the whole shutdown."""
SNAPSHOTS_PER_CORE: Final = 2
"""Limits concurrent snapshots, so that some finish in time when many VMs are suspended at once."""
_BIDDING_STATES: Final = frozenset({"born", "ready", "running"})


class _PendingStart(NamedTuple):
    entry: ProcessEntry
    cpus: Sequence[int]
    ready: Callable[[Message], None]
    retry: Callable[[], None]


class _Prepared(NamedTuple):
    admitted: PreparedWorkload
    launch: LaunchSpec


class _Vm(NamedTuple):
    """The state that a running VM has in addition to its process tree."""

    tree: CommandTree
    monitor: VmMonitor
    suspension: Suspension


class VmDriver(ProcessDriver):
    """Starts, suspends and stops the node's VMs.

    `checkpoints` returns the directory for checkpoints. With `defers_pulls`, a missing image is
    pulled when its job's turn comes, and not by `prepare`. `ProcessDriver` has the other arguments.
    """

    name = "vm"
    monitor_type = VmMonitor
    drain_ns = VM_GRACE_NS + COPY_NS_MAX

    def __init__(
        self,
        engine: EngineContext,
        node: NodeServices,
        fork_client: ForkClient,
        *,
        checkpoints: Callable[[], Path],
        defers_pulls: bool,
    ) -> None:
        super().__init__(engine, node, fork_client)
        self._checkpoints = checkpoints
        self._vms: dict[int, _Vm] = {}
        self._disks: dict[int, VmResults] = {}
        self._pending: dict[int, _PendingStart] = {}
        self._early_stops: dict[int, ExitStatus] = {}
        """The stops that wait for a checkpoint to resume, because it may hold unsaved files."""
        self._results = ResultQueue[tuple[int, _Prepared | OSError | MaxwellError]]()
        self._pool = BackgroundPool()
        self._selector.register(self._results, selectors.EVENT_READ)
        self._defers_pulls = defers_pulls
        self._images = ImageHolds(engine)
        self._selector.register(self._images.results, selectors.EVENT_READ)
        self._rival_ppm = 0  # The highest bid that a VM must beat to get CPU time for a snapshot.

    # Preparation.

    def prepare(self, specs: Sequence[ProcessConfig], base: Path) -> dict[str, PreparedWorkload]:
        """Finds or builds each VM's image and template, which may take minutes."""
        del base
        for spec in specs:
            check_sandbox(spec, command_environment(spec))
        return {spec.name: self._admit(spec) for spec in specs}

    def _admit(self, spec: ProcessConfig) -> PreparedWorkload:
        cwd = os.path.realpath(self._directory_of(spec))
        check_secrets(spec, cwd)
        progress = self._engine.journal.on_progress
        if self._defers_pulls and lacks_image(spec):
            return admit_without_image(spec, cwd=cwd, progress=progress)
        with pulled_image(spec, cwd=cwd, progress=progress) as pulled:
            return admitted_machine(self._prepare_machine(pulled))

    def prepare_restore(self, spec: ProcessConfig, checkpoint: Path) -> PreparedWorkload:
        """Validates a VM that will start from a checkpoint. May run on any thread.

        Raises:
            MaxwellError: the checkpoint cannot be restored on this node.
        """
        check_sandbox(spec, command_environment(spec))
        return admitted_machine(verify_checkpoint(spec, checkpoint))

    def register(self, entry: ProcessEntry) -> None:
        add_vm_status(entry)
        self._images.register(entry)

    def acquire(self, entry: ProcessEntry, on_acquired: Callable[[ProcessEntry], None]) -> bool:
        if not self._defers_pulls or self.has_checkpoint(entry):
            return True
        return self._images.acquire(entry, on_acquired)

    def _prepare_machine(self, spec: ProcessConfig) -> PreparedVm:
        return prepare_machine(
            spec,
            vcpus=self._cores_of(spec),
            cwd=os.path.realpath(self._directory_of(spec)),
            progress=self._engine.journal.on_progress,
        )

    def _cores_of(self, spec: ProcessConfig) -> int:
        return self._engine.config.cells if spec.cores == ALL_CORES else spec.cores

    def start(
        self, entry: ProcessEntry, cpus: Sequence[int], ready: Callable[[Message], None]
    ) -> None:
        """Prepares the VM again in the background, then starts its runner.

        Since admission, its template may have been removed or its directories may have grown. The
        job pays nothing, and its deadline does not run, until the runner starts.
        """
        if entry.vm is not None and self.has_checkpoint(entry):
            entry.vm.starts_dormant = entry.vm.is_broke or entry.job.is_paused_by_user
        cwd = os.path.realpath(self._directory_of(entry.config))
        try:
            environ, confinement = self._host_settings(entry, launch_config(entry))
            services = open_vm_services(
                entry, self._node.calls, environ, cwd=cwd, confinement=confinement
            )
            results = VmResults(self._engine, entry, cwd, self._node.record_prefix)
            self._disks[entry.pid] = results
        except (OSError, MaxwellError) as error:
            self._fail_start(entry, error)
            return

        def prepare() -> _Prepared:
            machine = self._find_machine(entry)
            launch = runner_launch(
                entry, machine, services, cwd=cwd, confinement=confinement, disk=results.disk.path
            )
            return _Prepared(admitted_machine(machine), launch)

        def submit() -> None:
            pending = self._pending[entry.pid] = _PendingStart(entry, cpus, ready, submit)
            try:
                self._pool.submit(partial(self._run_in_background, entry.pid, prepare))
            except OSError as error:
                del self._pending[entry.pid]
                self._start_runner(pending, error)

        submit()

    def _run_in_background(self, pid: int, prepare: Callable[[], _Prepared]) -> None:
        self._results.put((pid, result_or_error(prepare, "preparing a VM")))

    def _find_machine(self, entry: ProcessEntry) -> PreparedVm:
        if entry.vm is not None and (checkpoint := entry.vm.checkpoint) is not None:
            from maxwell.runtimes.vm.checkpoint import read_manifest

            entry.vm.checkpoint_bytes = read_manifest(checkpoint).size_bytes
            return verify_checkpoint(launch_config(entry), checkpoint)
        try:
            return self._prepare_machine(replace(launch_config(entry), image=entry.admitted.digest))
        except VmError as error:
            # The name may now refer to another image, which would not match a sandbox's disk.
            if error.code != "MX2102" or (entry.config.sandbox and entry.job.restarts):
                raise
        return self._prepare_machine(launch_config(entry))

    def poll(self) -> None:
        """Starts the VMs that have been prepared, then reads reports and output."""
        if self._selector.select(0):
            self._images.poll()
            for pid, result in self._results.take():
                if (pending := self._pending.pop(pid, None)) is not None:
                    self._start_runner(pending, result)
            super().poll()

    def _start_runner(
        self, pending: _PendingStart, result: _Prepared | OSError | MaxwellError
    ) -> None:
        entry = pending.entry
        if not isinstance(result, _Prepared):
            code = result.errno if isinstance(result, OSError) else None
            if not self._node.limits.defer(entry, code, pending.retry):
                self._fail_start(entry, result)
            return
        vm, backend = entry.vm, result.admitted.vm
        assert vm is not None
        assert backend is not None
        may_emulate = vm.is_emulated or self._engine.config.allow_emulated_tenants
        if entry.config.is_tenant and backend.is_emulated and not may_emulate:
            message = "KVM is no longer available, and the node lacks --allow-emulated-tenants"
            self._fail_start(entry, VmError(message, code="MX2108"))
            return
        entry.admitted = replace(result.admitted, tests=entry.admitted.tests)
        vm.backend, vm.is_emulated = backend.backend, backend.is_emulated
        self._launch(entry, result.launch, pending.cpus, partial(self._register, pending))

    def _launch(
        self,
        entry: ProcessEntry,
        launch: LaunchSpec,
        cpus: Sequence[int],
        ready: Callable[[Message], None],
    ) -> None:
        super()._launch(entry, launch, cpus, ready)
        if (tree := self._trees.get(entry.pid)) is not None:
            monitor = tree.monitor
            assert isinstance(monitor, VmMonitor)
            suspension = Suspension(
                self._engine, entry, monitor, tree.supervisor, self._checkpoints
            )
            self._vms[entry.pid] = _Vm(tree, monitor, suspension)
            self._disks[entry.pid].monitor = monitor

    def _remove_tree(self, entry: ProcessEntry) -> None:
        super()._remove_tree(entry)
        if (vm := self._vms.pop(entry.pid, None)) is not None:
            vm.tree.is_over = True
            vm.suspension.release("it has exited")

    def _fail_start(self, entry: ProcessEntry, error: OSError | MaxwellError) -> None:
        if isinstance(error, MaxwellError) and error.hint:
            entry.warnings.append(error.hint)
        if entry.vm is None or entry.vm.checkpoint is None:
            super()._fail_start(entry, error)
        else:
            self._engine.end(entry, restore_failure(error), self._engine.clock.elapsed_ns)

    def _register(self, pending: _PendingStart, fields: Message) -> None:
        vm = self._vms[pending.entry.pid]
        pending.ready(fields | vm.suspension.spawn_fields(self._tariff.power_mw))

    def _start_time_limit(self, tree: CommandTree) -> Message:
        entry = tree.entry
        left_ns = entry.time_limit_ns
        earlier = None if entry.job.is_judge else entry.job.earlier_usage
        if left_ns is not None and earlier is not None:
            left_ns = max(0, left_ns - (earlier.died_ns - earlier.born_ns))
        if entry.is_batch_job:
            self._clocks.start(entry, left_ns).was_paused = earlier is not None
        if left_ns is None:
            return {}
        # The worker kills without a warning, which would lose the guest's files.
        tree.deadline_ns = self._engine.clock.elapsed_ns + left_ns
        if self._may_extend_time_limit(entry):
            return {"deadline_ns": None}
        return {"deadline_ns": left_ns + self.drain_ns}

    # Suspension.

    def has_checkpoint(self, entry: ProcessEntry) -> bool:
        return entry.vm is not None and entry.vm.checkpoint is not None

    def on_pause_changed(self, entry: ProcessEntry) -> None:
        if (vm := self._vms.get(entry.pid)) is not None:
            vm.suspension.pause_failure = ""
            self._update(vm)

    def is_pause_applied(self, entry: ProcessEntry) -> bool:
        if not entry.job.is_paused_by_user:
            return not self.has_checkpoint(entry)
        if (vm := self._vms.get(entry.pid)) is not None and vm.suspension.pause_failure:
            raise suspend_error(entry, vm.suspension.pause_failure)
        return entry.vm is not None and entry.vm.is_on_disk

    def resume_credits(self, entry: ProcessEntry) -> int:
        suspension = self._vms[entry.pid].suspension
        if suspension.hold is not None:
            raise NodeError(
                f"cannot resume process {entry.name!r}: its node is moving it or shutting down",
                code="MX2005",
                hint="try again in a moment",
            )
        return suspension.resume_credits

    def hold(
        self,
        entry: ProcessEntry,
        cause: Literal["move", "shutdown"],
        on_done: Callable[[VmError | None], None],
    ) -> None:
        """Writes a VM to disk and keeps it there until `release`, or until it is stopped.

        `on_done` is called once: with None when `entry.vm.checkpoint` is complete, or with the
        reason why the VM continues instead.
        """
        vm = self._vms.get(entry.pid)
        if vm is None or vm.tree.is_over or not vm.monitor.is_running:
            why = "it has not started" if vm is None else "it is exiting"
            on_done(suspend_error(entry, why))
            return
        if vm.suspension.hold is None:
            deadline_ns = self._engine.clock.elapsed_ns + HOLD_TIMEOUTS_NS[cause]
            vm.suspension.hold = Hold(cause, deadline_ns, [])
        vm.suspension.hold.on_done.append(on_done)
        self._update(vm)

    def release(self, entry: ProcessEntry) -> None:
        vm = self._vms.get(entry.pid)
        if vm is not None and (hold := vm.suspension.hold) is not None and hold.cause == "move":
            vm.suspension.release("the request was cancelled")
            self._update(vm)

    def preserve(self, entry: ProcessEntry) -> None:
        """At a shutdown, saves a VM to disk for the next boot and ends it, or else stops it."""
        status, vm = entry.vm, self._vms.get(entry.pid)
        assert status is not None
        if entry.pid in self._early_stops or entry.call_status.awaits_replies:
            return

        def on_done(error: VmError | None) -> None:
            assert vm is not None
            if error is None:
                status.is_preserved = True
                vm.monitor.hand_over(NODE_SHUTDOWN)
            elif vm.monitor.is_running and not vm.tree.is_over:
                vm.monitor.warn(error.message)
                self._engine.warn(error.message)
                super(VmDriver, self).stop(entry, NODE_SHUTDOWN)

        if vm is None:
            status.is_preserved = True
            self.stop(entry, NODE_SHUTDOWN)
        else:
            # The checkpoint of an unfinished move is kept: no peer resumes it before this exit.
            vm.suspension.release("the node is shutting down")
            self.hold(entry, "shutdown", on_done)

    def _on_report(self, tree: CommandTree, report: tuple[object, ...]) -> None:
        super()._on_report(tree, report)
        if report[0] == "vm" and not tree.monitor.is_done:
            vm = self._vms[tree.entry.pid]
            vm.suspension.on_report(report)
            self._update(vm)

    def _update(self, vm: _Vm) -> None:
        entry = vm.tree.entry
        if not entry.is_scheduled or vm.tree.is_over:
            return
        if status := self._early_stops.pop(entry.pid, None):
            super().stop(entry, status)
        slot, now_ns = self._engine.settle(entry), self._engine.clock.elapsed_ns
        if self._is_overdue(vm.tree, now_ns):
            if entry.calls is not None:
                entry.calls.on_time_limit()
            vm.monitor.terminate(JOB_TIMEOUT, now_ns)
        vm.monitor.tick(now_ns)
        if slot.pid == entry.pid:  # Otherwise the worker has not yet registered the VM.
            needs_snapshot = vm.suspension.is_due and vm.monitor.phase == "running"
            has_capacity = not needs_snapshot or self._has_snapshot_capacity()
            vm.suspension.update(slot, Market(self._tariff.power_mw, self._rival_ppm, has_capacity))
        entry.warnings += vm.monitor.take_warnings()
        self._apply(vm.tree)
        if not vm.tree.is_over and vm.monitor.take_finish_request():
            vm.tree.supervisor.send_to_runner("finish")

    def _has_snapshot_capacity(self) -> bool:
        slots = (
            vm.tree.entry.slot for vm in self._vms.values() if vm.monitor.phase == "suspending"
        )
        count = sum(slot is not None and STATES.get(slot.state) != "broke" for slot in slots)
        return count < SNAPSHOTS_PER_CORE * self._engine.config.cells

    # Settlement and exit.

    def on_epoch(self) -> None:
        """Updates each VM. That settles its charges, which `on_settlement` must not do."""
        super().on_epoch()
        self._images.release_unused()
        for vm in self._vms.values():
            self._update(vm)

    def on_settlement(self, slots: Mapping[int, Slot]) -> None:
        if not self._vms:
            return
        suspending = {pid for pid, vm in self._vms.items() if vm.suspension.has_priority}
        self._rival_ppm = max(
            (
                slot.bid_ppm
                for pid, slot in slots.items()
                if STATES.get(slot.state) in _BIDDING_STATES and pid not in suspending
            ),
            default=0,
        )
        super().on_settlement(slots)

    def has_timer(self, entry: ProcessEntry) -> bool:
        """Returns True, because a VM's deadline and suspension depend on the time."""
        del entry
        return True

    def _check_limits(self, tree: CommandTree, now_ns: int) -> None:
        entry, vm = tree.entry, self._vms[tree.entry.pid]
        assert entry.vm is not None
        if (slot := entry.slot) is not None:
            cores = self._cores_of(entry.config)
            entry.funds.shutdown_credits = shutdown_credits(
                slot.memory_bytes, self._tariff.power_mw, cores, slot.price_ppm
            )
        if vm.suspension.hold is None:  # A snapshot may use the funds kept for the warning.
            super()._check_limits(tree, now_ns)

    def drain(self, status: ExitStatus) -> bool:
        """Warns every VM, so that it copies its files back; returns whether any is running."""
        for vm in self._vms.values():
            vm.monitor.terminate(status, self._engine.clock.elapsed_ns)
            self._update(vm)
        return any(vm.tree.entry.is_scheduled for vm in self._vms.values())

    def stop(self, entry: ProcessEntry, status: ExitStatus) -> None:
        """Stops a VM. One that is about to resume does so first, unless it is stopped twice."""
        is_first = self._early_stops.pop(entry.pid, None) is None
        if is_first and status.cause not in RESCHEDULED and self._is_about_to_resume(entry):
            self._early_stops[entry.pid] = entry.kill_status = status
            return
        if entry.pid in self._pending:
            self._engine.end(entry, status, self._engine.clock.elapsed_ns)
            return
        super().stop(entry, status)
        if (vm := self._vms.get(entry.pid)) is not None:
            self._update(vm)

    def _is_about_to_resume(self, entry: ProcessEntry) -> bool:
        is_starting = not entry.is_scheduled and not self._node.limits.is_deferred(entry)
        return is_starting and self.has_checkpoint(entry) and entry.config.sandbox is None

    def final_status(self, entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
        """Keeps the disk and fails the job if its files did not all reach the host."""
        results = self._disks.pop(entry.pid, None)
        status = self._early_stops.pop(entry.pid, status)
        return status if results is None else results.settle(status)

    def destroy(self, entry: ProcessEntry) -> None:
        self._pending.pop(entry.pid, None)
        super().destroy(entry)
        self._delete_checkpoint(entry)

    def forget(self, entry: ProcessEntry) -> None:
        self._images.forget(entry)
        self._delete_checkpoint(entry)

    def _delete_checkpoint(self, entry: ProcessEntry) -> None:
        """Deletes the checkpoint of a VM that has ended. The daemon owns that of a sandbox."""
        if entry.config.sandbox is None:
            delete_checkpoint(entry)

    def close(self) -> None:
        self._pool.cancel()
        super().close()
        while self._disks:
            self._disks.popitem()[1].disk.keep()
        self._results.close()
        self._images.close()
