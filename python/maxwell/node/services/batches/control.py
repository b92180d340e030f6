"""Carries out requests for a whole batch: to start, pause or cancel it, or raise its total."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.batch.core.template import BatchTemplate
from maxwell.batch.core.versions import TrackedCode
from maxwell.batch.directories.layout import identified
from maxwell.batch.private_terms import OPTIONS, with_env_files, with_process, with_variables
from maxwell.batch.submission import has_job_limit
from maxwell.config.account_names import split_account
from maxwell.errors import ConfigError
from maxwell.market.grants.token import grant_of
from maxwell.node.services.batches.first_run import first_cursor
from maxwell.node.services.batches.retries import code_of, judge_digest, paused_by_owner
from maxwell.node.services.job_limits import check_raise
from maxwell.node.storage.task_store import BatchRecord
from maxwell.records.exit_status import ExitStatus
from maxwell.records.private_terms import PrivateTerms

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.batch.core.rerun_plan import NextRun
    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.rpc.messages import Submit
    from maxwell.node.services.batches.registry import BatchRegistry
    from maxwell.node.storage.state import PersistentState
    from maxwell.records.api.models import Process
    from maxwell.records.exit_causes import Cancellation
    from maxwell.records.states import Role


class BatchControl:
    """Changes batches on request. `kill` terminates a process and prevents its restart."""

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        registry: BatchRegistry,
        kill: Callable[[ProcessEntry, ExitStatus], None],
    ) -> None:
        self._engine = engine
        self._persistent = persistent
        self._registry = registry
        self._kill = kill

    def add(
        self,
        config: ProcessConfig,
        admitted: PreparedWorkload,
        request: Submit,
        next_run: NextRun | None,
    ) -> None:
        """Queues a validated batch, or the `next_run` of the finished batch of its name."""
        store = self._persistent.tasks
        template = self._template(config, admitted, request)
        ended = None if next_run is None else store.record(config.name)  # Of its previous run.
        tasks = identified(template.tasks, config.name, (ended or template).submitted_s)
        template = replace(template, tasks=tasks)
        if next_run is not None:
            known_count = config.count - len(request.task_rows)
            store.add_rows(config.name, request.task_rows, after=known_count)
            cursor = next_run.start()
            cursor.has_charges = cursor.has_charges and template.is_portable
        else:
            store.forget(config.name)
            store.add_rows(config.name, request.task_rows)
            cursor = first_cursor(config, request)
            cursor.has_charges = template.is_portable
        cursor.solved_min = request.solved_min or cursor.solved_min
        record = BatchRecord(
            template.submitted_s,
            config.count,
            template.tasks,
            request.retry_submission,
            home=split_account(config.account).home,
            is_replicated=template.is_portable,
            carried=request.carried,
            judge_digest=judge_digest(config),
            code=template.code,
            private_terms=_private_terms(ended, config, request),
        )
        store.save(config.name, record)
        if (limit := config.total_spend_max_microusd) is not None:
            totals = self._engine.economy.ledger.batch_totals
            totals.open(config.name, limit, cursor.total_spent_microusd)
        self._registry.insert(template, cursor, admitted)

    def _template(
        self, config: ProcessConfig, admitted: PreparedWorkload, request: Submit
    ) -> BatchTemplate:
        code = request.code
        if not request.is_retry:
            found = code_of(config, request, request.tasks, lambda: request.task_rows)
            code = found and TrackedCode.first(found)
        return BatchTemplate(
            replace(config, env=()) if request.cluster_job else config,  # `cluster_job` has `env`.
            Path(request.folder),
            self._engine.clock.source.wall_s(),
            cluster_job=request.cluster_job,
            warnings=(*self._engine.driver_of(config).start_warnings(config), *request.warnings),
            fleet_warnings=request.fleet_warnings,
            vm_backend="" if admitted.vm is None else admitted.vm.backend,
            tasks=request.tasks,
            code=code,
        )

    def resume(self, name: str, admitted: PreparedWorkload) -> None:
        """Continues a batch from the previous boot once its workload is prepared."""
        batch = self._registry.active.get(name)
        if batch is not None and batch.admitted is None:
            batch.admitted = admitted

    def pause(self, status: Process, role: Role) -> None:
        """Lets a batch's active jobs finish, and starts no more."""
        record = self._persistent.tasks.record(status.name)
        if record is None or not record.submission:
            raise ConfigError(
                f"cannot pause batch {status.name!r}: the node has no submission from which to "
                "resume it, as for a fleet file",
                code="MX1009",
                hint="pause its jobs, or submit batches with `maxwell submit --tasks` or `--count`",
            )
        if role == "owner" and grant_of(status.account):
            self._persistent.tasks.save(status.name, replace(record, is_held=True))
        if (batch := self._registry.active.get(status.name)) is not None:
            batch.core.pause(role)
            self._registry.save(batch)

    def unpause(self, name: str, role: Role) -> None:
        """Reverses `pause`. A batch that has finished since then also needs a submission."""
        record = self._persistent.tasks.record(name)
        if record is not None and record.is_held:
            if role == "holder":
                raise paused_by_owner(name)
            self._persistent.tasks.save(name, replace(record, is_held=False))
        if (batch := self._registry.active.get(name)) is not None:
            batch.core.unpause()
            self._registry.save(batch)

    def raise_total(self, name: str, microusd: int) -> Process:
        batch = self._registry.active[name]
        before = batch.core.config
        check_raise(
            f"--total-spend-max of batch {name!r}",
            before.total_spend_max_microusd,
            microusd,
            has_grant=before.account in self._engine.economy.ledger.grants,
        )
        record = self._persistent.tasks.record(name)
        has_limit = has_job_limit(batch.core.template, record.submission if record else "")
        batch.core.raise_total(microusd, has_job_limit=has_limit)
        self._registry.save_total(batch)
        for entry in self._processes(name):
            if entry.exit_status is None:
                self._raise_job_limit(entry, batch.core.config)
        self._registry.save(batch)
        return batch.status()

    def _raise_job_limit(self, entry: ProcessEntry, template: ProcessConfig) -> None:
        """Gives a running job the limit that it would get if it started now, unless it has more."""
        limit = max(entry.config.spend_max_microusd or 0, template.spend_max_microusd or 0)
        entry.config = replace(
            entry.config,
            spend_max_microusd=limit,
            total_spend_max_microusd=template.total_spend_max_microusd,
        )
        if entry.calls is not None:
            entry.calls.on_limit_raised()
        self._persistent.save_process(entry, now_ns=self._engine.clock.elapsed_ns)
        self._engine.wake(entry)

    def cancel(self, name: str, cancellation: Cancellation) -> None:
        """Cancels a batch's queued jobs. The outcome `killed` also kills its active jobs."""
        if (batch := self._registry.active.get(name)) is None:
            return
        batch.core.cursor.cancel(cancellation)
        for entry in self._processes(name):
            self.kill_if_cancelled(entry)
        self._registry.save(batch)

    def kill_all(self, cancellation: Cancellation) -> None:
        """Kills each batch unless it was killed before: a second kill ends the grace period."""
        for name, batch in list(self._registry.active.items()):
            earlier = batch.core.cursor.cancellation
            if earlier is None or earlier.outcome != "killed":
                self.cancel(name, cancellation)

    def kill_if_cancelled(self, entry: ProcessEntry) -> None:
        """Kills a process if it belongs to a batch that was killed."""
        if (batch := self._registry.active.get(entry.config.batch)) is None:
            return
        cancellation = batch.core.cursor.cancellation
        if cancellation is not None and cancellation.outcome == "killed":
            cause = cancellation.cause or "kill_requested"
            self._kill(entry, ExitStatus("killed", cause, cancellation.reason))

    def _processes(self, name: str) -> list[ProcessEntry]:
        current = self._engine.processes.current.values()
        return [entry for entry in current if entry.config.batch == name]


def _private_terms(
    ended: BatchRecord | None, config: ProcessConfig, request: Submit
) -> PrivateTerms:
    """Adds a submission to the terms of the batch's earlier ones."""
    terms = (ended and ended.private_terms) or PrivateTerms()
    options = {key: getattr(config, key) for key in OPTIONS}
    if not request.grant:  # The operator's jobs may have the node's variables, and read its files.
        carried = json.loads(request.carried or "{}").get("folder_at", "")
        terms = with_env_files(with_variables(terms, os.environ), options, carried)
    options["env"] = dict((*config.guest_env, *config.env))
    return with_process(terms, options, request.tasks.vary if request.tasks else {})
