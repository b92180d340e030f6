"""Turns client submissions into running processes.

The client waits while a background thread compiles its modules. Processes recovered from the
previous boot take the same path, without a waiting client.

A submission is a new job or fleet, a *template* from which a batch makes its jobs, the next run of
a finished batch (`is_retry`), or an attempt that the cluster assigns to this node (`job.epoch`).
It passes `submit` (checks and names), `_admit` (compilation) and `_complete` (adding the jobs).
"""

from __future__ import annotations

import shutil
from collections import OrderedDict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.batch.quotas import ALL_GRANTS_BATCHES_MAX, BATCHES_MAX, check_grant_batches
from maxwell.config.batches import batch_names, is_member_name, member_name
from maxwell.config.job_names import unqualified_name
from maxwell.config.node import PROCESS_NAME_LENGTH_MAX
from maxwell.config.replay_source import NEEDS_RUN, REPLAY_HINT
from maxwell.config.soft_limit import daily_limit_error
from maxwell.config.task_images import varies_by_task
from maxwell.engine.core.host_ports import check_ports
from maxwell.engine.core.judged_exits import with_remaining_limits
from maxwell.engine.core.prepared_workload import AdmittedVm
from maxwell.engine.drivers.vm.launch_setup import admitted_image
from maxwell.engine.engine import check_memory
from maxwell.errors import ConfigError, MaxwellError
from maxwell.market.grants.token import grant_of
from maxwell.node.name_generator import NameGenerator
from maxwell.node.rpc import messages
from maxwell.node.services.batches.directory_checks import check_unused
from maxwell.node.services.batches.queries import name_kept_error, name_taken_error
from maxwell.node.services.compile_queue import CompileResult
from maxwell.node.services.conversation_totals import restore_totals
from maxwell.node.services.fleet_resources import LoadedResources, needs_loading, uses_own_models
from maxwell.node.services.reward_funding import with_unique_rewards
from maxwell.node.services.tenants import (
    check_tenant_vm,
    prepare_with_tenant_checks,
    with_permitted_hosts,
)
from maxwell.node.storage.checkpoints import apply_continuation
from maxwell.node.storage.recovery import unstarted_judge
from maxwell.node.storage.state import IdempotencyRecord, RewardRow
from maxwell.records.exit_causes import Cancellation
from maxwell.records.exit_status import ExitStatus
from maxwell.records.recordings import REPLAY_STREAM

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from maxwell.batch.core.rerun_plan import NextRun
    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.accounts import AccountManager
    from maxwell.node.services.batches.service import BatchServices
    from maxwell.node.services.compile_queue import CompileQueue
    from maxwell.node.services.fleet_resources import FleetResources
    from maxwell.node.services.grants import GrantManager
    from maxwell.node.services.log_router import DaemonJournal
    from maxwell.node.services.resource_reference_checks import ResourceCatalog
    from maxwell.node.services.reward_funding import SponsorManager
    from maxwell.node.services.sandbox_keeper import SandboxKeeper
    from maxwell.node.services.sandboxes import Sandboxes
    from maxwell.node.storage.exit_history import ExitHistory
    from maxwell.node.storage.state import PersistentState, ProcessRow
    from maxwell.records.api.models import What

IDS_MAX: Final = 10_000
"""Number of idempotency keys to retain."""


class _PendingSubmission(NamedTuple):
    """A submission that is waiting for compilation."""

    request_ids: list[int]
    """IDs of the waiting requests; there are several if the client reconnected and retried."""
    request: messages.Submit
    processes: tuple[ProcessConfig, ...]
    previous_number: int | None = None
    """For a recovered process, its process number before the daemon restarted."""
    resumes_batch: bool = False
    """Whether this only prepares the workload of a batch from the previous boot."""


class Payers(NamedTuple):
    """The services that fund processes and reward their results."""

    accounts: AccountManager
    sponsors: SponsorManager
    grants: GrantManager


def _task_bytes(request: messages.Submit) -> int:
    """Returns the size of the task list that a submission adds or takes up again."""
    return request.tasks.size_bytes if request.tasks else 0


class SubmissionManager:
    """Validates submissions, queues their compilation and adds their processes.

    Args:
        catalog: the resources that processes may refer to.
        resources: loads the rewards and models that submissions define.
        checkpoints: the directory of VM checkpoints.
        sandboxes: applies the sandboxes' timeouts.
        keeper: gives sandboxes their disks.
    """

    def __init__(
        self,
        engine: AuctionEngine,
        compile_queue: CompileQueue,
        persistent: PersistentState,
        payers: Payers,
        *,
        batches: BatchServices,
        catalog: ResourceCatalog,
        resources: FleetResources,
        checkpoints: Path,
        journal: DaemonJournal,
        sandboxes: Sandboxes,
        keeper: SandboxKeeper,
        exited: ExitHistory,
        publish: Callable[[What, ProcessEntry], None],
        respond: Callable[[int, messages.Result], None],
    ) -> None:
        self._engine = engine
        self._compile_queue = compile_queue
        self._persistent = persistent
        self._payers = payers
        self._batches = batches
        self._catalog = catalog
        self._resources = resources
        self._checkpoints = checkpoints
        self._journal = journal
        self._sandboxes = sandboxes
        self._keeper = keeper
        self._exited = exited
        self._publish = publish
        self._respond = respond
        self._pending: dict[int, _PendingSubmission] = {}
        self._reserved: set[str] = set()
        """Names of processes that are being admitted."""
        self._withheld: set[str] = set()  # Those of them that must not start; see `withhold`.
        self._submitted = 0  # The latest key of `_pending`.
        ids = sorted(persistent.ids.load().items(), key=lambda item: item[1].number)
        self._ids: OrderedDict[str, list[str]] = OrderedDict((key, row.names) for key, row in ids)
        self._last_id = ids[-1][1].number if ids else 0
        self._names = NameGenerator(exited)
        self._recovered: dict[int, ProcessRow] = {}  # Still compiling, by their previous number.
        self._previous_pids: Mapping[int, int] = {}
        engine.listeners.on_bound = self._save
        engine.placement.on_workload_changed = self._save

    def _save(self, entry: ProcessEntry) -> None:
        self._persistent.save_process(entry, now_ns=self._engine.clock.elapsed_ns)

    def resume(self, waiting: Mapping[int, ProcessRow], previous_pids: Mapping[int, int]) -> None:
        """Resubmits the previous boot's processes.

        Args:
            waiting: the processes to resume, keyed by their process number in the previous boot.
            previous_pids: maps the number of each process that was running to its old ledger ID.
        """
        self._recovered, self._previous_pids = dict(waiting), previous_pids
        # Suspended VMs take back their balances before other jobs draw on the same accounts.
        for number, row in sorted(waiting.items(), key=lambda item: not item[1].continuation):
            wait_ns = max(0, int((row.due_s - self._engine.clock.source.wall_s()) * 1e9))
            # The row has the delay that was left, which a clock step must not lengthen.
            config = replace(row.config, start_after_ns=min(wait_ns, row.config.start_after_ns))
            config = with_permitted_hosts(self._engine.config, config)
            request = messages.Submit("", (config,), folder=str(row.folder), job=row.job)
            self._admit(_PendingSubmission([], request, (config,), number))
        for template in self._batches.queries.templates:
            if not template.is_portable:
                request = messages.Submit("", (template.config,), folder=str(template.folder))
                self._admit(_PendingSubmission([], request, request.processes, resumes_batch=True))

    @property
    def processes(self) -> Iterator[ProcessConfig]:
        """Yields the processes that are waiting for compilation."""
        for pending in self._pending.values():
            yield from pending.processes

    @property
    def is_resuming_attempts(self) -> bool:
        """Whether a cluster job's process from the previous boot is still compiling."""
        return any(row.epoch for row in self._recovered.values())

    @property
    def has_portable_batch(self) -> bool:
        """Whether a portable batch is still compiling."""
        return any(pending.request.cluster_job for pending in self._pending.values())

    @property
    def is_preparing_vm(self) -> bool:
        return any(process.vm for process in self.processes)

    def is_compiling(self, name: str) -> bool:
        """Returns whether a process has been accepted but not yet added to the engine."""
        return name in self._reserved

    def withhold(self, name: str) -> None:
        """Keeps a process that is compiling from starting, because a kill awaits it."""
        self._withheld.add(name)

    def is_active(self, name: str) -> bool:
        return (
            name in self._reserved
            or name in self._engine.processes.by_name
            or self._batches.queries.is_active(name)
        )

    def poll(self) -> None:
        for compiled in self._compile_queue.take_results():
            self._complete(compiled)

    def submit(self, number: int, operation: messages.Submit) -> messages.Result | None:
        """Checks a submission, and returns None if `_complete` will respond to request `number`.

        A repeated `id` gets the stored result, or joins the submission that is still compiling.
        """
        if operation.id and operation.id in self._ids:
            return messages.SubmitResult(self._ids[operation.id])
        for pending in self._pending.values():
            if operation.id and operation.id == pending.request.id:
                pending.request_ids.append(number)
                return None
        active = self._engine.processes
        processes: list[ProcessConfig] = []
        taken: set[str] = set()
        templates = [process for process in self.processes if process.is_template]
        for process in operation.processes:
            name = self._choose_name(process, operation, taken, templates)
            taken.add(name)
            if operation.is_retry:
                operation = self._batches.retries.checked(replace(process, name=name), operation)
            if process.is_template:
                templates.append(replace(process, name=name))
                self._check_batch_room(templates, operation)
                self._check_batch(templates[-1], taken)
            own_rewards = {offer.reward.name for offer in operation.offers}
            own_models = operation.models if uses_own_models(process, operation) else ()
            self._catalog.check(process, own_rewards, [model.name for model in own_models])
            self._catalog.check_reward_owners(process, own_rewards)
            # The cluster has checked its own jobs against all nodes.
            if self._engine.gpus is not None and not (operation.cluster_job or operation.job.epoch):
                self._engine.gpus.check(process)
            self._check_soft_limit(process, operation)
            self._check_replay(process)
            process = self._sandboxes.with_model_access(process)
            (as_started,) = with_unique_rewards(replace(operation, processes=(process,)))
            self._payers.accounts.check_funds(as_started, operation.accounts)
            if operation.job.kept is not None:
                process = with_remaining_limits(process, operation.job.kept)
            processes.append(replace(process, name=name))
        if len(active.current) + len(self._reserved) + len(processes) > active.capacity:
            raise ConfigError(
                f"too many processes: {len(active.current):,} are active (maximum "
                f"{active.capacity:,})",
                hint="try again after some processes have exited",
            )
        others = [pending.request for pending in self._pending.values()]
        work = replace(operation, processes=tuple(processes))
        work = self._payers.sponsors.with_unique_names(work, others)
        self._resources.check_limits(work, others)
        self._admit(_PendingSubmission([number], work, work.processes))
        return None

    def _check_replay(self, process: ProcessConfig) -> None:
        """Rejects `replay` unless a run's client has given this node the replies."""
        if process.replay and not self._journal.logs.path(0).with_name(REPLAY_STREAM).is_dir():
            raise ConfigError(NEEDS_RUN, code="MX1009", hint=REPLAY_HINT)

    def _check_soft_limit(self, process: ProcessConfig, request: messages.Submit) -> None:
        """Rejects a new soft limit under a daily limit. Accepted work continues within that."""
        if not process.has_soft_limit or request.job.epoch:
            return
        earlier = self._batches.queries.finished.get(process.name) if request.is_retry else None
        if earlier is not None and earlier.has_soft_limit:
            return
        if self._engine.economy.ledger.has_daily_limit(process.account):
            raise daily_limit_error(process.account)

    def _choose_name(
        self,
        process: ProcessConfig,
        request: messages.Submit,
        taken: set[str],
        templates: list[ProcessConfig],
    ) -> str:
        """Returns the name that the client requested, or generates an unused name.

        The name must not be in `taken` or belong to a job of the pending batches in `templates`.
        """

        def is_used(name: str) -> bool:
            return (
                name in self._engine.processes.by_name
                or name in self._reserved
                or name in taken
                or self._batches.queries.reserves(name, is_cluster_job=bool(request.job.epoch))
                or any(is_member_name(name, template) for template in templates)
            )

        if request.is_named:
            if is_used(process.name):
                raise name_taken_error(process.name)
            is_new = not (request.is_retry or request.job.epoch)
            finished = self._batches.queries.finished.get(process.name)
            if is_new and finished and finished.batch:  # A lost node's single job is there too.
                raise name_kept_error(process.name)
            return process.name
        candidates = batch_names if process.is_template else self._names.candidates
        # A grant's job also avoids the operator's names, which would shadow its short name.
        return next(
            name
            for name in candidates(process.name)
            if not any(
                is_used(form) or form in self._exited or form in self._batches.queries.finished
                for form in {name, unqualified_name(name)}
            )
        )

    def _check_batch_room(self, pending: list[ProcessConfig], request: messages.Submit) -> None:
        """Checks that the last of the `pending` batches fits its owner's and the node's limits."""
        grant, stored = grant_of(pending[-1].account), self._batches.queries.templates
        configs = (*pending, *(template.config for template in stored))
        count_max = ALL_GRANTS_BATCHES_MAX if grant else BATCHES_MAX
        if sum(bool(grant_of(config.account)) == bool(grant) for config in configs) > count_max:
            raise ConfigError(
                f"too many batches (maximum {count_max:,})",
                hint="try again after some batches have finished",
            )
        if grant:
            sizes = [
                template.tasks.size_bytes if template.tasks else 0
                for template in stored
                if grant_of(template.config.account) == grant
            ]
            sizes += [
                _task_bytes(other.request)
                for other in self._pending.values()
                if not other.resumes_batch
                and any(p.is_template and grant_of(p.account) == grant for p in other.processes)
            ]
            check_grant_batches(grant, sizes, _task_bytes(request))

    def _check_batch(self, template: ProcessConfig, taken: set[str]) -> None:
        """Checks that the names of a batch's jobs are available."""
        last = member_name(unqualified_name(template.name), template.count)
        if len(last) > PROCESS_NAME_LENGTH_MAX:
            raise ConfigError(
                f"name: job name {last!r} is longer than {PROCESS_NAME_LENGTH_MAX} characters",
                code="MX1006",
                hint="choose a shorter name for the batch",
            )
        batches = (other.config.name for other in self._batches.queries.templates)
        for name in (*self._engine.processes.by_name, *self._reserved, *taken, *batches):
            if is_member_name(name, template):
                raise name_taken_error(name)

    def _admit(self, pending: _PendingSubmission) -> None:
        """Reserves a submission's process names and queues its modules for compilation."""
        self._submitted += 1
        self._reserved.update(process.name for process in pending.processes)
        self._pending[self._submitted] = pending
        work, directory, load = pending.request, Path(pending.request.folder), None
        if needs_loading(work):
            rewards = [RewardRow(offer.reward, offer.options).config for offer in work.offers]
            load = partial(self._resources.load, rewards, work.models, directory)
        row = self._recovered.get(pending.previous_number or 0)
        saved = None if row is None else row.continuation
        if row is not None and saved is not None and (saved.checkpoint or row.config.sandbox):
            # A VM that continues from the previous boot needs no preparation.
            # The driver verifies the checkpoint at the start, so a failure is reported as an exit.
            admitted = admitted_image(row.digest, AdmittedVm(saved.backend, saved.is_emulated))
            compiled = CompileResult(self._submitted, {row.config.name: admitted}, None)
        else:
            prepare = partial(self._prepare_restore, work.checkpoint) if work.checkpoint else None
            if not pending.resumes_batch and any(varies_by_task(p.image) for p in work.processes):
                prepare = partial(self._prepare_with_task_images, work)
            compiled = self._compile_queue.submit(
                self._submitted, pending.processes, directory, load, prepare
            )
        if compiled is not None:
            self._complete(compiled)

    def _prepare_with_task_images(
        self, request: messages.Submit, processes: Sequence[ProcessConfig], directory: Path
    ) -> dict[str, PreparedWorkload]:
        from maxwell.node.services.batches.image_checks import check_task_images

        for process in processes:
            if varies_by_task(process.image):
                check_task_images(process, request)
        engine = self._engine
        return prepare_with_tenant_checks(engine.config, engine.prepare, processes, directory)

    def _prepare_restore(
        self, checkpoint: str, processes: Sequence[ProcessConfig], directory: Path
    ) -> dict[str, PreparedWorkload]:
        del directory
        (process,) = processes
        assert self._engine.vms is not None, "the daemon has a VM driver"
        return {process.name: self._engine.vms.prepare_restore(process, Path(checkpoint))}

    def _complete(self, compiled: CompileResult) -> None:
        """Schedules the processes of a compiled submission and responds to the client."""
        pending = self._pending.pop(compiled.number)
        names = [process.name for process in pending.processes]
        self._reserved.difference_update(names)
        withheld = self._withheld.intersection(names)
        self._withheld -= withheld
        if compiled.resources is not None and compiled.resources.models is not None:
            warnings = (*pending.request.warnings, *compiled.resources.models.warnings)
            pending = pending._replace(request=replace(pending.request, warnings=warnings))
        try:
            next_run = None
            if pending.request.is_retry:
                next_run = self._batches.retries.plan(pending.processes[0], pending.request)
                if next_run is None:  # The batch has no task to run again.
                    self._reply(pending, messages.SubmitResult([]))
                    return
                code = self._batches.retries.next_code(pending.request, next_run)
                pending = pending._replace(request=replace(pending.request, code=code))
            entries = self._add_processes(pending, compiled, next_run)
        except MaxwellError as error:
            if compiled.resources is not None:
                compiled.resources.close()
            if pending.resumes_batch:
                reason = f"failed to resume: {error.message}"
                self._batches.control.cancel(names[0], Cancellation("lost", reason, "start_failed"))
            if pending.previous_number is not None:
                self._drop_recovered(pending.previous_number, error)
            self._reply(pending, messages.ErrorResult(error.code, error.message, error.hint))
            return
        self._exited.release_name(pending.request.supersedes)
        for entry in entries[:1]:
            entry.warnings += pending.request.warnings
            entry.job = replace(entry.job, fleet_warnings=pending.request.fleet_warnings)
        for entry in entries:
            entry.is_attached = pending.request.attach
            if pending.request.checkpoint and entry.vm is not None:
                entry.vm.checkpoint = Path(pending.request.checkpoint)
            if pending.previous_number is not None:
                self._adopt_recovered(entry, pending.previous_number)
            self._keeper.add(entry)
            self._sandboxes.add(entry)
            self._save(entry)
            if pending.request.attach:
                self._open_input(entry)
            self._publish("submitted", entry)
            self._batches.control.kill_if_cancelled(entry)
            is_due = entry.config.start_after_ns == 0 and entry.name not in withheld
            if is_due and entry.exit_status is None:
                self._engine.placement.place(entry)
        if self._compile_queue.has_stale_artifacts and not self._pending:
            active = self._engine.processes.current.values()
            self._compile_queue.sweep(
                [*(entry.admitted.artifact for entry in active), *self._batches.queries.artifacts]
            )
        self._store_result(pending.request.id, names)
        self._reply(pending, messages.SubmitResult(names))

    def _add_processes(
        self, pending: _PendingSubmission, compiled: CompileResult, next_run: NextRun | None
    ) -> list[ProcessEntry]:
        """Adds a submission's processes, accounts and sponsors to the engine.

        Raises:
            MaxwellError: the submission is rejected; no process was added.
        """
        if compiled.error is not None:
            raise compiled.error
        for process in pending.processes:
            row = self._recovered.get(pending.previous_number or 0)
            if process.sandbox is not None and row is not None and row.continuation is not None:
                continue  # `SandboxKeeper` pauses one that may not run.
            if pending.previous_number is not None or pending.resumes_batch:
                self._catalog.check_recovered(process, self._resources.check_recovered(process))
            check_memory(process, compiled.admitted[process.name])
            if process.is_tenant and (vm := compiled.admitted[process.name].vm):
                check_tenant_vm(self._engine.config, process, is_emulated=vm.is_emulated)
            if pending.resumes_batch:
                self._batches.control.resume(process.name, compiled.admitted[process.name])
                return []
            if pending.previous_number is not None:
                self._batches.starts.recover(process)
            check_unused(self._persistent.tasks, process, pending.request, next_run)
        if pending.request.grant:
            self._payers.grants.check(pending.request.grant, pending.processes, compiled.admitted)
        processes = list(pending.processes)
        if pending.previous_number is None:  # A recovered job has its accounts and sponsors.
            check_ports(processes)
            work, loaded = pending.request, compiled.resources or LoadedResources()
            processes = with_unique_rewards(work)
            for submitted, process in zip(work.processes, processes, strict=True):
                if uses_own_models(submitted, work):
                    self._resources.check_calls(process, compiled.admitted[process.name], loaded)
                else:
                    self._engine.inferences.check_workload(process)
            escrows_uj = sum(sponsor.escrow_uj for sponsor in work.sponsors)
            self._payers.accounts.open_or_top_up(work.accounts, escrows_uj=escrows_uj)
            self._payers.sponsors.open(work, processes, loaded)
            self._resources.add_models(work, loaded)
        job = replace(pending.request.job, folder=Path(pending.request.folder))
        entries: list[ProcessEntry] = []
        for process in processes:
            admitted = compiled.admitted[process.name]
            if pending.request.is_retry:
                self._batches.archive.forget(process.name, keeps_tasks=True)
            if process.is_template:
                self._batches.control.add(process, admitted, pending.request, next_run)
            else:
                if process.start_after_ns:  # The delay becomes a time on the engine's clock.
                    due_ns = self._engine.clock.elapsed_ns + process.start_after_ns
                    process = replace(process, start_after_ns=due_ns)
                entries.append(self._engine.add(process, admitted, job))
        return entries

    def _adopt_recovered(self, entry: ProcessEntry, previous_number: int) -> None:
        """Restores the balance, logs and reward state of a process from the previous boot."""
        row = self._recovered.pop(previous_number)
        if row.continuation is not None:
            apply_continuation(entry, self._checkpoints)
            for logs in (self._journal.logs, self._journal.calls, self._journal.transcript_logs):
                logs.continue_log(previous_number, entry.number)
        restore_totals(entry, self._journal.calls)
        del self._persistent.processes[previous_number]
        pid = self._previous_pids.get(previous_number)
        if pid is not None:
            self._engine.economy.rewards.hand_over(pid, entry.pid, entry.config.rewards)

    def _drop_recovered(self, previous_number: int, error: MaxwellError) -> None:
        """Drops a recovered process that cannot resume, such as one whose module is gone."""
        row = self._recovered.pop(previous_number)
        del self._persistent.processes[previous_number]
        if row.continuation is not None and row.continuation.checkpoint:
            shutil.rmtree(self._checkpoints / row.continuation.checkpoint, ignore_errors=True)
        self._engine.warn(f"failed to restart {row.config.name}: {error.message}")
        if row.config.batch:
            status = None
            if row.job.judged_exit is not None:  # The batch must keep its command's work.
                exited = unstarted_judge(previous_number, row, error)
                self._exited.add(exited)
                status = exited.process
            self._batches.exits.on_job_exit(row.config, status)
        else:
            self._payers.sponsors.release(row.config.rewards)

    def _store_result(self, key: str, names: list[str]) -> None:
        if not key:
            return
        self._last_id += 1
        self._ids[key] = names
        self._persistent.ids[key] = IdempotencyRecord(self._last_id, names)
        while len(self._ids) > IDS_MAX:
            oldest, _ = self._ids.popitem(last=False)
            del self._persistent.ids[oldest]

    def _open_input(self, entry: ProcessEntry) -> None:
        assert self._engine.inputs is not None, "the daemon requires stdin forwarding"
        self._journal.logs.attach(entry.number)
        try:
            self._engine.inputs.open(entry)
        except OSError as error:
            reason = f"could not open standard input: {error.strerror}"
            status = ExitStatus("trapped", "start_failed", reason)
            self._engine.end(entry, status, self._engine.clock.elapsed_ns)

    def _reply(self, pending: _PendingSubmission, result: messages.Result) -> None:
        for request_id in pending.request_ids:
            self._respond(request_id, result)
