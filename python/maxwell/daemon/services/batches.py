"""Runs the jobs of each batch in index order, at most `parallel` at a time.

A job becomes a process only when it gets a slot, which it keeps across restarts. Clients address
the whole batch like a process. The jobs of a portable batch in a cluster get their slots here, but
`maxwell.cluster.http.batches` submits them.

One transaction records a job's exit and the next job, so a crash neither skips nor repeats an
index. If a batch escalates, its `StepQueues` choose the next index.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.api import models as api
from maxwell.api.abridged_text import TEXT_BYTES_MAX
from maxwell.config.batches import is_member_name, member_name, split_member_name
from maxwell.daemon.rpc import batch_messages, messages
from maxwell.daemon.services.batch_limits import (
    COST_WAIT,
    TOTAL_WAIT,
    after_failure,
    total_exhausted,
    total_has_room,
    total_wait,
)
from maxwell.daemon.services.batch_quotas import evicted_batches, unreplicated_batches
from maxwell.daemon.services.batch_tasks import BatchTasks
from maxwell.daemon.services.batch_total_raise import raised_job, raised_template
from maxwell.daemon.services.job_limits import check_raise
from maxwell.daemon.services.task_charges import apply_charges
from maxwell.daemon.storage.batch_state import BatchCursor, BatchTemplate, batch_status
from maxwell.daemon.storage.cursor_store import CursorStore
from maxwell.daemon.storage.node_tallies import avoided_nodes, count_job, may_be_to_blame
from maxwell.daemon.storage.task_outcomes import (
    BLOCKERS,
    blocker_of,
    failed_for_its_key,
    is_early,
    tests_its_node,
)
from maxwell.engine.core.credit_waits import start_wait
from maxwell.engine.core.exit_status import ExitStatus
from maxwell.engine.core.job import Job
from maxwell.errors import ConfigError, NodeError
from maxwell.grants.token import grant_of
from maxwell.records.exit_causes import Cancellation
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from maxwell.config import ProcessConfig
    from maxwell.daemon.services.batch_escalation import StepQueues
    from maxwell.daemon.services.reward_funding import SponsorManager
    from maxwell.daemon.storage.state import PersistentState
    from maxwell.daemon.storage.task_store import BatchRecord, ProvisionalResult
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.call_approvals import CallUsage
    from maxwell.records.task_results import TaskResult
    from maxwell.util.clock import Clock

BATCHES_MAX: Final = 1_000
"""Maximum number of the operator's unfinished batches, and of finished batches to retain."""
RETAINED_BYTES_MAX: Final = 512 << 20
"""Maximum size of the finished batches' task lists and results; see `evicted_batches`."""
STARTS_PER_POLL_MAX: Final = 16
"""Maximum number of jobs started per event-loop iteration, to keep the daemon responsive."""
QUIESCE_TIMEOUT_S: Final = 2.0
"""How long shutdown waits for active jobs, so that a restart does not interrupt short ones."""
ROOM_MAX: Final = 32
"""Maximum number of a paced batch's jobs that the cluster may start before it asks again."""
HELD_NOTICE_S: Final = 10.0
"""How long a batch must wait for the provider before its status says so."""
HELD_GAP_S: Final = 2.0
"""The wait is over once no job has been held back for this long."""
_REFUSED_REASON: Final = "starting no job while the provider's credit or quota may be exhausted"
HELD_REASON: Final = (
    "starting further jobs as the provider has room; --parallel sets a fixed number"
)


@dataclass
class _Batch:
    number: int
    template: BatchTemplate
    cursor: BatchCursor
    admitted: PreparedWorkload | None = None
    """None while the module is recompiled after a daemon restart."""
    synced: batch_messages.ClusterBatch | None = None
    """The state that `sync` last reported, without the template and the indexes."""
    credit_wait: str = ""
    """Why the next job waits for credits, in words; empty if it does not."""
    starts_s: float | None = None
    """When its start delay ends, in monotonic time; set when it is first needed."""
    held_from_s: float = 0
    held_until_s: float = 0
    """The latest period in which the call scheduler held its next job back, in monotonic time."""
    queues: StepQueues | None = None
    """None unless it escalates."""
    newest_index: int = 0
    """The task that `queues` chose last."""
    taken: list[int] = field(default_factory=list[int])
    """The indexes that `sync` has taken and not yet reported."""
    lowest_index: int = 0
    """No active index is lower, unless the batch escalates."""

    @property
    def config(self) -> ProcessConfig:
        return self.template.config

    @property
    def home(self) -> str:
        """The node from which the batch was adopted, or an empty string."""
        return self.config.account.partition("@")[2] if self.template.cluster_job else ""

    @property
    def has_queued(self) -> bool:
        return self.cursor.cancellation is None and self.cursor.unstarted(self.config.count) > 0

    @property
    def has_free_slot(self) -> bool:
        return len(self.cursor.active) < (self.config.parallel or 0)

    def oldest(self) -> int:
        """Returns the lowest active index, or 0. All calls together pass each index once."""
        if not (active := self.cursor.active):
            return 0
        self.lowest_index = self.lowest_index or min(active)
        while self.lowest_index not in active and self.lowest_index < self.cursor.last_index:
            self.lowest_index += 1
        return self.lowest_index

    def is_delayed(self, clock: Clock) -> bool:
        """Returns whether the start delay is still running. A clock step does not lengthen it."""
        if self.starts_s is None:
            delay_s = 0 if self.cursor.last_index else self.config.start_after_ns / NS_PER_S
            left_s = self.template.submitted_s + delay_s - clock.wall_s()
            self.starts_s = clock.monotonic_s() + min(delay_s, left_s)
        return clock.monotonic_s() < self.starts_s

    def hold(self, now_s: float) -> None:
        """Records that the next job waits for room at the model provider."""
        if now_s >= self.held_until_s:
            self.held_from_s = now_s
        self.held_until_s = now_s + HELD_GAP_S

    def count_on_node(self, exited: api.Process, used_nodes: list[str]) -> bool:
        """Counts a cluster job's result, and returns whether its node may have made it fail."""
        nodes, failed = self.cursor.nodes, exited.outcome != "finished" or bool(exited.exit_code)
        if exited.node and failed_for_its_key(self.template, exited):  # Each node has its own.
            count_job(nodes, exited.node, failed=True, is_early=True)
            return any(node not in nodes or not nodes[node].early_in_row for node in used_nodes)
        if not (exited.node and tests_its_node(exited)):
            return False
        count_job(nodes, exited.node, failed=failed, is_early=is_early(self.config, exited))
        return may_be_to_blame(nodes, exited.node, used_nodes)

    def status(self, clock: Clock, bytes_max: int = TEXT_BYTES_MAX) -> api.Process:
        status = batch_status(self.number, self.template, self.cursor, clock.wall_s(), bytes_max)
        has_next = self.template.cluster_job or (self.has_queued and self.has_free_slot)
        is_held = self.held_from_s + HELD_NOTICE_S <= clock.monotonic_s() < self.held_until_s
        reason = self.credit_wait or (HELD_REASON if is_held else "")
        is_waiting = reason and has_next and status.outcome is None
        return replace(status, reason=reason) if is_waiting else status


class BatchManager:
    """Holds the node's batches and starts their jobs.

    Args:
        engine: the node's engine.
        persistent: the persistent state.
        sponsors: keeps a batch's rewards open until the batch finishes.
        publish: sends a batch's lifecycle event to the API process.
        publish_job: does the same for one of its jobs.
        kill: terminates a process and prevents its restart.

    Attributes:
        needs_poll: whether `poll` can make more progress without waiting for I/O.
        finished: the final status of recent batches by name, oldest first.
        tasks: their task lists and results, and those of the unfinished batches.
    """

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        sponsors: SponsorManager,
        *,
        publish: Callable[[messages.ProcessChanged], object],
        publish_job: Callable[[api.What, ProcessEntry], None],
        kill: Callable[[ProcessEntry, ExitStatus], None],
    ) -> None:
        self._engine = engine
        self._clock = engine.clock.source
        self._persistent = persistent
        self._sponsors = sponsors
        self._send = publish
        self._publish_job = publish_job
        self._kill = kill
        self._cursors = CursorStore(persistent)
        cursors = self._cursors.load()
        self._batches = {
            template.config.name: _Batch(number, template, cursors[number])
            for number, template in persistent.batches.load().items()
        }
        self.finished = {status.name: status for status in persistent.batch_results.load().values()}
        self._totals = engine.economy.ledger.batch_totals
        self.tasks: Final = BatchTasks(persistent.tasks, self._progress)
        for name, batch in self._batches.items():
            batch.queues = self.tasks.step_queues(name, batch.cursor)
        self.needs_poll = False
        self._unsynced: dict[int, _Batch] = {}
        """The cluster batches that have changed since the last `sync`, or have a start delay."""
        self._synced: dict[int, _Batch] = {}
        self._ended: set[int] = set()
        self._underfunded: set[int] = set()
        self._quiesce_deadline_s: float | None = None

    # Queries.

    def __len__(self) -> int:
        return len(self._batches)

    def reserves(self, name: str, *, is_cluster_job: bool = False) -> bool:
        """Returns whether an unfinished batch needs a name for itself or for one of its jobs."""
        batch = self._batches.get(split_member_name(name)[0])
        if batch is None or (is_cluster_job and batch.template.cluster_job):
            return name in self._batches
        return name in self._batches or is_member_name(name, batch.config)

    @property
    def templates(self) -> list[BatchTemplate]:
        """The templates of the unfinished batches that were submitted to this node."""
        return [batch.template for batch in self._batches.values() if not batch.home]

    @property
    def artifacts(self) -> Iterator[Path]:
        """Yields the compiled code that queued jobs need."""
        return (b.admitted.artifact for b in self._batches.values() if b.admitted is not None)

    def statuses(self, bytes_max: int) -> list[api.Process]:
        """Returns the status of each unfinished batch; see `batch_status`."""
        return [batch.status(self._clock, bytes_max) for batch in self._batches.values()]

    def find(self, name: str) -> api.Process | None:
        """Returns the status of an unfinished or retained batch."""
        batch = self._batches.get(name)
        return self.finished.get(name) if batch is None else batch.status(self._clock)

    def _progress(self, name: str) -> BatchCursor | None:
        return self._batches[name].cursor if name in self._batches else None

    def check_retry(self, config: ProcessConfig) -> None:
        """Raises a `MaxwellError` unless a template can retry the finished batch of its name."""
        if (status := self.finished.get(config.name)) is None:
            raise NodeError(f"no finished batch is named {config.name!r}", code="MX2002")
        self.tasks.check_retry(status, config)

    def is_active(self, name: str) -> bool:
        """Returns whether an unfinished batch has this name."""
        return name in self._batches

    def is_portable(self, name: str) -> bool:
        """Returns whether an unfinished batch, which may be adopted, has cluster jobs."""
        return name in self._batches and bool(self._batches[name].template.cluster_job)

    def waiting_job(self, name: str) -> ProcessEntry | None:
        """Returns a batch's newest job if it is waiting for credits, GPUs or a host limit."""
        if (batch := self._batches.get(name)) is None:
            return None
        index = batch.newest_index or batch.cursor.last_index
        entry = self._engine.processes.by_name.get(member_name(name, index))
        if entry is None or entry.exit_status is not None:
            return None
        return (
            entry
            if entry.waits.for_resources or (entry.waits.for_credits and not entry.placed)
            else None
        )

    def check_is_process(self, name: str) -> None:
        """Raises a `MaxwellError` if `name` refers to a batch or a queued job."""
        if name in self._batches:
            raise ConfigError(
                f"{name!r} is a batch, but this request requires a single job",
                hint="select one of its jobs from `maxwell ps`",
            )
        if name in self.finished:
            raise NodeError(
                f"batch {name!r} has finished",
                code="MX2002",
                hint=f"run `maxwell why {name}` for details",
            )
        owner, index = split_member_name(name)
        batch = self._batches.get(owner)
        if batch is not None and batch.cursor.last_index < index <= batch.config.count:
            raise NodeError(
                f"job {name!r} is still queued",
                code="MX2002",
                hint=f"try again once it has started, or use the name of its batch, {owner}",
            )

    def check_has_started(self, name: str) -> None:
        """Raises MX2002 if `name` is a job that its finished batch has cancelled."""
        owner, index = split_member_name(name)
        status, record = self.finished.get(owner), self._persistent.tasks.record(owner)
        if status is None or record is None or record.cursor is None:
            return
        for task in self.tasks.page(status, index - 1, 1):
            if task.result.outcome == "cancelled":
                raise NodeError(
                    f"job {name!r} was cancelled before it started: {task.result.reason}",
                    code="MX2002",
                    hint=f"run `maxwell why {owner}` for details",
                )

    # Lifecycle of a batch.

    def add(
        self, config: ProcessConfig, admitted: PreparedWorkload, request: messages.Submit
    ) -> None:
        """Queues a validated batch."""
        template = BatchTemplate(
            replace(config, env=()) if request.cluster_job else config,  # The row has them.
            Path(request.folder),
            self._clock.wall_s(),
            cluster_job=request.cluster_job,
            warnings=(
                *self._engine.driver_of(config).start_warnings(config),
                *admitted.warnings,
                *request.warnings,
            ),
            fleet_warnings=request.fleet_warnings,
            vm_backend="" if admitted.vm is None else admitted.vm.backend,
        )
        template, cursor = self.tasks.open(template, request)
        if (limit := config.total_spend_max_microusd) is not None:
            self._totals.open(config.name, limit, cursor.total_spent_microusd)
        self._insert(_Batch(self._engine.processes.new_pid(), template, cursor, admitted))

    def _insert(self, batch: _Batch) -> None:
        self._batches[batch.config.name] = batch
        batch.queues = self.tasks.step_queues(batch.config.name, batch.cursor)
        self._persistent.batches[batch.number] = batch.template
        self._cursors.activate(batch.number, batch.config, batch.cursor.active)
        self._save(batch)
        self._publish("submitted", batch.status(self._clock))

    def resume(self, name: str, admitted: PreparedWorkload) -> None:
        """Continues a batch from the previous boot once its workload is prepared."""
        if (batch := self._batches.get(name)) is not None and batch.admitted is None:
            batch.admitted = admitted

    def raise_total(self, name: str, microusd: int) -> api.Process:
        """Raises an unfinished batch's total, and restores a queue that the old one cancelled."""
        batch, engine = self._batches[name], self._engine
        before = batch.config.total_spend_max_microusd
        has_grant = batch.config.account in engine.economy.ledger.grants
        check_raise(f"--total-spend-max of batch {name!r}", before, microusd, has_grant=has_grant)
        batch.template = raised_template(batch.template, microusd, self._persistent.tasks)
        self._persistent.batches[batch.number], batch.synced = batch.template, None
        self._totals.set_limit(name, microusd)
        for entry in engine.processes.current.values():
            if entry.config.batch == name and entry.exit_status is None:
                entry.config = raised_job(entry.config, batch.config)
                if entry.calls is not None:
                    entry.calls.on_limit_raised()
                self._persistent.save_process(entry, now_ns=engine.clock.elapsed_ns)
                engine.wake(entry)
        if (end := batch.cursor.cancellation) and (end.cause, end.reason) == BLOCKERS["total"]:
            batch.cursor.cancellation = None
        self._save(batch)
        return batch.status(self._clock)

    def cancel(self, name: str, cancellation: Cancellation) -> None:
        """Cancels a batch's queued jobs. The outcome `killed` also kills its active jobs."""
        batch = self._batches.get(name)
        if batch is None:
            return
        batch.cursor.cancellation = cancellation
        for entry in list(self._engine.processes.current.values()):
            if entry.config.batch == name:
                self.kill_if_cancelled(entry)
        self._save(batch)

    def kill_if_cancelled(self, entry: ProcessEntry) -> None:
        """Kills a process if it belongs to a batch that was killed."""
        batch = self._batches.get(entry.config.batch)
        if (
            batch
            and (cancellation := batch.cursor.cancellation)
            and cancellation.outcome == "killed"
        ):
            cause = cancellation.cause or "kill_requested"
            self._kill(entry, ExitStatus("killed", cause, cancellation.reason))

    def forget(self, name: str, *, keeps_tasks: bool = False) -> None:
        """Discards the status of the finished batch with this name, if there is one."""
        if (status := self.finished.pop(name, None)) is not None:
            del self._persistent.batch_results[status.pid]
            self._totals.close(name)
            if not keeps_tasks:
                self._persistent.tasks.forget(name)

    def forget_task_lists(self, grants: Collection[str]) -> None:
        """Deletes the task lists of the finished batches of grants, which cannot be retried."""
        for name, status in self.finished.items():
            if status.batch and status.batch.columns and grant_of(status.account) in grants:
                self._persistent.tasks.forget_rows(name)

    def quiesce(self) -> bool:
        """Stops starting jobs, and returns whether shutdown may proceed."""
        if self._quiesce_deadline_s is None:
            self._quiesce_deadline_s = self._clock.monotonic_s() + QUIESCE_TIMEOUT_S
        is_busy = bool(self._engine.processes.batch_sizes)
        return not is_busy or self._clock.monotonic_s() >= self._quiesce_deadline_s

    def _save(self, batch: _Batch) -> None:
        """Stages a batch's cursor, or its final status if no jobs remain."""
        if batch.has_queued or batch.cursor.active:
            if batch.template.cluster_job:
                self._unsynced[batch.number] = batch
            self._cursors.save(batch.number, batch.config, batch.cursor)
        else:
            if not batch.cursor.unstarted(batch.config.count):  # No correction may queue a task.
                batch.cursor.last_index, batch.cursor.skipped = batch.config.count, 0
            spent = self._totals.spent_microusd(batch.config.name)
            self.tasks.close(batch.template, batch.cursor, spent)
            self._finish(batch, batch.status(self._clock))

    def _finish(self, batch: _Batch, status: api.Process) -> None:
        self._remove(batch)
        if not batch.home:
            self._sponsors.release(batch.config.rewards)
        self._retain(status)
        self._limit_provisional_jobs(status.name)
        homes = self._persistent.tasks.replicated
        if (home := homes.get(status.name)) is not None:
            kept = [one for one in self.finished.values() if homes.get(one.name) == home]
            for name in unreplicated_batches(kept):
                self.tasks.stop_replicating(name)

    def _limit_provisional_jobs(self, name: str) -> None:
        """Keeps a finished batch's total while a job that it counted as lost may still run."""
        record = self._persistent.tasks.record(name)
        if record and record.template and record.cursor:
            limit = record.template.config.total_spend_max_microusd
            if limit is not None:
                self._totals.open(name, limit, record.cursor.total_spent_microusd)

    def _remove(self, batch: _Batch) -> None:
        del self._batches[batch.config.name]
        self._totals.close(batch.config.name)
        self._unsynced.pop(batch.number, None)
        if self._synced.pop(batch.number, None):
            self._ended.add(batch.number)
        del self._persistent.batches[batch.number]
        self._cursors.delete(batch.number, batch.config, batch.cursor)

    def _retain(self, status: api.Process) -> None:
        self.finished[status.name] = self._persistent.batch_results[status.pid] = status
        for name in evicted_batches(self.finished.values(), BATCHES_MAX, RETAINED_BYTES_MAX):
            self.forget(name)
        self._publish("ended", status)

    def _publish(self, change: api.What, status: api.Process) -> None:
        self._send(messages.ProcessChanged(api.Change(change=change, process=status)))

    # Takeover.

    def adopt(self, template: BatchTemplate, cursor: BatchCursor, spent_microusd: int = 0) -> str:
        """Continues a cluster batch from another node's state, and returns its name here."""
        name = template.config.name
        self.forget(name)
        batch = self._batches.get(name)
        is_free = batch is None or batch.template.submitted_s == template.submitted_s
        if is_free and (limit := template.config.total_spend_max_microusd) is not None:
            self._totals.open(name, limit, spent_microusd - self._totals.reserved_microusd(name))
        if batch is not None and batch.template.submitted_s == template.submitted_s:
            if (cursor.succeeded, cursor.failed) != (batch.cursor.succeeded, batch.cursor.failed):
                self._persistent.tasks.forget(name)  # The results of some tasks are missing.
            self._cursors.deactivate(batch.number, batch.config, batch.cursor.active)
            self._cursors.activate(batch.number, batch.config, cursor.active)
            batch.cursor, batch.synced = cursor, None  # Waiting clients follow its number.
            batch.lowest_index = 0
            batch.queues = self.tasks.step_queues(name, cursor)
            totals = [one.total_spend_max_microusd or 0 for one in (batch.config, template.config)]
            if min(totals) < max(totals):  # One of the two nodes has raised it.
                self.raise_total(name, max(totals))
            self._save(batch)
        elif batch is not None:
            # Another batch took the name while the home node was down.
            home = template.config.account.partition("@")[2] or "home"
            config = replace(template.config, name=f"{name}@{home}")
            return self.adopt(replace(template, config=config), cursor, spent_microusd)
        else:
            self._insert(_Batch(self._engine.processes.new_pid(), template, cursor))
        return name

    def adopt_result(self, status: api.Process) -> bool:
        """Records that a batch has finished on another node, unless its name is in use here."""
        batch, known = self._batches.get(status.name), self.finished.get(status.name)
        if known is not None and known.submitted_at > status.submitted_at:
            return False
        if batch is None:
            self.forget(status.name)
            self._retain(replace(status, pid=self._engine.processes.new_pid()))
        elif (batch.config.account, batch.template.submitted_at) == (
            status.account,
            status.submitted_at,
        ):
            self._persistent.tasks.forget(status.name)  # The results of some tasks are missing.
            self._finish(batch, replace(status, pid=batch.number))
        return status.name in self.finished

    def adopt_tasks(
        self,
        name: str,
        record: BatchRecord,
        rows: Sequence[list[str]],
        results: Mapping[int, TaskResult],
        provisional: Mapping[int, ProvisionalResult],
    ) -> None:
        """Stores the task list and the results of a batch that was adopted."""
        if name in self._batches or name in self.finished:
            self._persistent.tasks.put(name, record, rows, results, provisional)
            self._limit_provisional_jobs(name)
        if (batch := self._batches.get(name)) is not None:
            batch.queues = self.tasks.step_queues(name, batch.cursor)

    def drop(self, name: str) -> None:
        """Forgets a batch that another node now holds. Its jobs keep running."""
        self.forget(name)
        if (batch := self._batches.get(name)) is not None:
            self._remove(batch)
            self._persistent.tasks.forget(name)
            status = replace(
                batch.status(self._clock), state="dead", outcome="lost", cause="node_lost"
            )
            self._publish("ended", replace(status, reason="another node has taken it over"))

    # Starting jobs.

    def poll(self, *, may_start: bool) -> None:
        """Fills free slots with queued jobs, unless the node cannot start jobs now."""
        self.needs_poll, starts = False, 0
        if not may_start:
            return
        if len(self._synced) == len(self._batches):
            return  # The cluster runs them all.
        for batch in list(self._batches.values()):
            while not batch.template.cluster_job and self._is_due(batch) and self._start(batch):
                starts += 1
                if starts == STARTS_PER_POLL_MAX:
                    # Move the batch to the back, so that it cannot starve the others.
                    self._batches[batch.config.name] = self._batches.pop(batch.config.name)
                    self.needs_poll = True
                    return

    def _is_due(self, batch: _Batch) -> bool:
        """Returns whether the next job may start. Cancels a batch whose grant has ended."""
        if not (batch.has_queued and batch.has_free_slot) or self._quiesce_deadline_s is not None:
            return False
        config, grants = batch.config, self._engine.economy.ledger.grants
        now_s = self._persistent.clock.now_s()
        if config.account in grants and (why := grants.invalid_reason(config.account, now_s)):
            # GrantManager kills the active jobs. A second kill would end their grace period.
            batch.cursor.cancellation = Cancellation("killed", f"its grant {why}", "grant_ended")
            self._save(batch)
            return False
        return not batch.is_delayed(self._clock)

    def _next_step(self, config: ProcessConfig, queues: StepQueues) -> int | None:
        spent = self._totals.spent_microusd(config.name)
        return queues.next_step(config, spent, self._totals.withheld_microusd.get(config.name, 0))

    def _take_index(self, batch: _Batch) -> int:
        cursor = batch.cursor
        if batch.queues is not None:
            step = self._next_step(batch.config, batch.queues)
            assert step is not None, "BUG: the total was not checked"
            index = batch.newest_index = batch.queues.take(step)
        else:
            index = cursor.last_index + 1
            while cursor.skipped and self.tasks.is_left_out(batch.config.name, index):
                index, cursor.skipped = index + 1, cursor.skipped - 1
            cursor.last_index = index
            cursor.active.add(index)
        self._cursors.activate(batch.number, batch.config, [index])
        self._save(batch)
        return index

    def _can_fund_next(self, batch: _Batch, credits: int) -> bool:
        """Returns whether the account has `credits` for the next job and each one that waits."""
        config, active = batch.config, batch.cursor.active
        spare = self._engine.economy.ledger.dollar_payers.cover(config.account, credits) - credits
        if not 0 <= spare < len(active) * credits:
            return spare >= 0  # The result does not depend on how many jobs are waiting.
        funded = self._engine.processes.batch_sizes[config.name]
        return spare >= (len(active) - funded) * credits

    def _is_paced(self, config: ProcessConfig) -> bool:
        """Returns whether the call scheduler decides when a batch's jobs start."""
        if not (config.has_default_parallel and config.command):
            return False
        ledger = self._engine.economy.ledger
        return config.spend_max_microusd is not None or ledger.limits_dollars(config.account)

    def _has_room(self, name: str, active: int) -> bool:
        calls = self._engine.model_calls
        return calls is None or calls.may_start(name, active)

    def _refused_batches(self) -> list[str]:
        calls = self._engine.model_calls
        return [] if calls is None else calls.refused_batches()

    def room(self, request: batch_messages.GetBatchRoom) -> batch_messages.BatchRoom:
        """Returns how many jobs of each paced batch this node may claim from the cluster."""
        starts = dict.fromkeys(request.active, 0)
        for name, active in request.active.items():
            while starts[name] < ROOM_MAX and self._has_room(name, active + starts[name]):
                starts[name] += 1
        return batch_messages.BatchRoom(starts, self._refused_batches())

    def _total_has_room(self, batch: _Batch) -> bool:
        name, totals = batch.config.name, self._totals
        spent, withheld = totals.spent_microusd(name), totals.withheld_microusd.get(name, 0)
        if batch.queues is not None:
            return self._next_step(batch.config, batch.queues) is not None
        return total_has_room(batch.config, batch.cursor, spent, withheld, oldest=batch.oldest())

    def _check_total(self, batch: _Batch) -> bool:
        """Returns whether the total covers another job. Cancels the rest if it never will."""
        if self._total_has_room(batch):
            if batch.credit_wait in {TOTAL_WAIT, COST_WAIT, _REFUSED_REASON}:
                batch.credit_wait = ""
            return True
        config, cursor = batch.config, batch.cursor
        spent = self._totals.spent_microusd(config.name)
        batch.credit_wait = total_wait(config, cursor, spent)
        if not cursor.active:
            withheld = self._totals.withheld_microusd.get(config.name, 0)
            cost = batch.queues.least_cost_microusd(config.count) if batch.queues else None
            end = total_exhausted(config, cursor, spent, withheld, attempt_microusd=cost)
            self.cancel(config.name, end)
        return False

    def _start(self, batch: _Batch) -> bool:
        """Starts a batch's next job, or returns False if it has to wait."""
        engine = self._engine
        if batch.admitted is None or len(engine.processes.current) >= engine.processes.capacity:
            return False
        newest = self.waiting_job(batch.config.name)
        if newest is not None and newest.waits.for_resources:
            return False
        name, active = batch.config.name, len(batch.cursor.active)
        # Asking first lets the window grow while the total holds the batch back.
        is_held = self._is_paced(batch.config) and not self._has_room(name, active)
        if name in self._refused_batches():
            batch.credit_wait = _REFUSED_REASON
            return False
        if not self._check_total(batch):
            return False
        if is_held:
            batch.credit_wait = ""
            batch.hold(self._clock.monotonic_s())
            return False
        credits = engine.start_credits(batch.config, batch.admitted)
        if batch.cursor.active and not self._can_fund_next(batch, credits):
            batch.credit_wait = batch.credit_wait or start_wait(
                engine.economy, batch.config, credits
            )
            return False  # Active jobs refund their balances when they exit.
        batch.credit_wait = ""
        index = self._take_index(batch)
        try:
            config = self.tasks.job_config(batch.template, index)
        except ConfigError as error:
            self._end_job(batch, index, None, error.message)
            self._save(batch)
            return self.is_active(name)
        namesake = self.finished.get(config.name)
        if not (namesake and namesake.batch and namesake.batch.columns):
            self.forget(config.name)  # A task list's results are worth more than the job's name.
        job = Job(folder=batch.template.folder)
        entry = engine.add(replace(config, start_after_ns=0), batch.admitted, job)
        self._persistent.save_process(entry, now_ns=engine.clock.elapsed_ns)
        self._publish_job("submitted", entry)
        engine.placement.place(entry)
        if (status := entry.exit_status) is not None:
            self.needs_poll = True
            if status.outcome == "bankrupt":
                reason = f"{entry.name}: {status.reason}"
                self.cancel(batch.config.name, Cancellation("bankrupt", reason, status.cause))
        return True

    # Job exits.

    def on_attempt_exit(self, config: ProcessConfig, exited: api.Process) -> None:
        """Adds the usage of an exited process to its batch, if it has one."""
        if (batch := self._batches.get(config.batch)) is not None:
            self._add_attempt(batch, config.index, exited)
            self._save(batch)

    def _add_attempt(self, batch: _Batch, index: int, exited: api.Process) -> None:
        batch.cursor.add_attempt(exited)
        self.tasks.add_bits(batch.template, index, exited.bits_q32)

    def on_job_exit(self, config: ProcessConfig, exited: api.Process | None) -> None:
        """Frees the slot of a process that will not restart, if it belongs to a batch."""
        batch = self._batches.get(config.batch)
        if batch is not None and config.index in batch.cursor.active:
            if exited is not None:
                batch.cursor.add_warnings(exited, batch.template)
            self._end_job(batch, config.index, exited)
            self._save(batch)

    def _end_job(
        self,
        batch: _Batch,
        index: int,
        exited: api.Process | None,
        problem: str = "",
        *,
        blames_node: bool = False,
    ) -> None:
        """Records a job's result, and cancels the queue if no further job can succeed."""
        result = self.tasks.end_job(batch.template, index, exited, problem, blames_node=blames_node)
        cursor, in_row = batch.cursor, batch.cursor.failures_in_row
        cursor.finish(index, exited, result)
        self._cursors.deactivate(batch.number, batch.config, [index])
        apply_charges(self._persistent.tasks, batch.config.name, cursor, index)
        if batch.template.tasks is not None:
            cursor.add_curve_point(result.history[-1].step)
        if batch.queues is not None:
            batch.queues.finish(index, result)
        if blames_node:
            cursor.failures_in_row = in_row
        elif result.outcome != "succeeded" and batch.has_queued:
            blocker = blocker_of(exited) if batch.template.heeds_blockers else ""
            cursor.cancellation = after_failure(batch.config, cursor, result, blocker)

    def recover(self, resumed: set[str], lost: dict[str, api.Process]) -> None:
        """Accounts for the attempts `lost` in a crash, and fails jobs that are not `resumed`."""
        for batch in list(self._batches.values()):
            if batch.template.cluster_job:
                continue
            for index in sorted(batch.cursor.active):
                name = member_name(batch.config.name, index)
                if name in lost:
                    self._add_attempt(batch, index, lost[name])
                if name not in resumed:
                    self._end_job(batch, index, lost.get(name))
            self._save(batch)

    def sync(
        self, request: batch_messages.SyncBatches, *, is_admitting: bool = False
    ) -> batch_messages.ClusterBatches:
        """Records the exits of cluster jobs, takes the requested indexes and reports changes."""
        if request.has_older_peers != self._cursors.has_older_peers:
            self._cursors.has_older_peers = request.has_older_peers
            for batch in self._batches.values():
                self._cursors.save(batch.number, batch.config, batch.cursor)
        provisional = [one for job in request.exits if (one := self._count(job, request))]
        for correction in request.corrections:
            self._correct(correction)
        for number, last_index in request.last_indexes.items():
            if (batch := self._synced.get(number)) is not None:
                self._unsynced[number] = batch  # Its total may have run out since the last report.
            while batch and batch.cursor.position < last_index and self._may_take(batch):
                batch.taken.append(self._take_index(batch))
        for number in self._underfunded | request.credit_waits.keys():
            if batch := self._synced.get(number):
                batch.credit_wait = request.credit_waits.get(number, "")
        self._underfunded = set(request.credit_waits)
        for number in request.held & self._synced.keys():
            self._synced[number].hold(self._clock.monotonic_s())
        if request.is_full:
            stored = self._persistent.tasks.all_provisional()
            provisional += [
                self._provisional_job(name, n, one.job_id, one.counted) for name, n, one in stored
            ]
            self._unsynced = {b.number: b for b in self._batches.values() if b.template.cluster_job}
            for batch in self._unsynced.values():
                batch.synced = None
        for batch in list(self._unsynced.values()):
            self._may_take(batch)
        changes = [state for b in list(self._unsynced.values()) if (state := self._report(b))]
        ended, self._ended = self._ended, set()
        carried = self.tasks.carried() if ended or request.is_full else None
        return batch_messages.ClusterBatches(changes, ended, provisional, is_admitting, carried)

    def has_charges(self, name: str) -> bool:
        """Returns whether `charge` decides a batch's bill, which older nodes prevent."""
        return (cursor := self._progress(name)) is not None and cursor.has_charges

    def charge(self, name: str, job: str, attempt: str, used: CallUsage) -> None:
        """Records what the account has paid so far for one attempt of a batch's job."""
        index, store = split_member_name(job)[1], self._persistent.tasks
        charges, cursor = store.charges(name, index), self._progress(name)
        # A replaced attempt may make its first call after the task has ended.
        has_started = (cursor and index in cursor.active) or store.result(name, index)
        if (has_started or attempt in charges) and charges.get(attempt) != used:
            self.set_charges(name, index, charges | {attempt: used})

    def set_charges(self, name: str, index: int, charges: dict[str, CallUsage]) -> None:
        """Replaces a task's charges, and corrects its cost even if its batch has finished."""
        store, status = self._persistent.tasks, self.finished.get(name)
        store.set_charges(name, index, charges)
        if batch := self._batches.get(name):
            if apply_charges(store, name, batch.cursor, index):
                self._save(batch)
            return
        record = store.record(name)
        if status and record and record.cursor and apply_charges(store, name, record.cursor, index):
            store.save(name, record)
            steps = tuple(step.result for step in record.cursor.steps)
            progress = status.batch and replace(status.batch, steps=steps)
            status = replace(
                status, models=record.cursor.models, used_uj=record.cursor.used_uj, batch=progress
            )
            self.finished[name] = self._persistent.batch_results[status.pid] = status

    def _count(
        self, job: batch_messages.BatchJobExit, request: batch_messages.SyncBatches
    ) -> batch_messages.ProvisionalJob | None:
        """Counts the exit of a cluster job, and returns the job if it may have to be corrected."""
        batch, provisional = self._batches.get(job.batch), None
        if not (batch and batch.number == job.number and job.index in batch.cursor.active):
            return None
        if job.attempt and job.attempt != self.tasks.next_attempt(job.batch, job.index):
            return None
        if (status := job.status) is not None:
            id_ = job.provisional_id
            if id_ and self.tasks.mark_provisional(batch.template, job.index, id_, status):
                batch.cursor.provisional += 1
                if status.cause == "node_lost":
                    batch.cursor.silent[job.index] = str(status.node)
                provisional = self._provisional_job(job.batch, job.index, id_, status)
            self._add_attempt(batch, job.index, status)
            if provisional is None:  # Its warnings would not remain true.
                batch.cursor.add_warnings(status, batch.template)
        used = request.used_nodes.get(job.number, [])
        blames_node = status is not None and batch.count_on_node(status, used)
        self._end_job(batch, job.index, status, job.problem, blames_node=blames_node)
        batch.cursor.cancellation = batch.cursor.cancellation or job.cancellation
        self._save(batch)
        return provisional

    def _provisional_job(
        self, batch: str, index: int, job_id: str, counted: api.Process
    ) -> batch_messages.ProvisionalJob:
        home = self._persistent.tasks.replicated.get(batch, "")
        return batch_messages.ProvisionalJob(batch, index, job_id, counted.name, home)

    def _correct(self, correction: batch_messages.Correction) -> None:
        """Replaces a job's provisional result, even if its batch has finished."""
        name, index = correction.job.batch, correction.job.index
        batch, finished = self._batches.get(name), self.finished.get(name)
        if finished and (record := self._persistent.tasks.record(name)):
            if record.template is None or record.cursor is None:
                return
            config = replace(record.template.config, account=finished.account)
            batch = _Batch(finished.pid, replace(record.template, config=config), record.cursor)
        if not (
            batch and (counted := self.tasks.reopen(name, batch.cursor, index, correction.job.id))
        ):
            return
        cursor, status = batch.cursor, correction.status or counted
        in_row = cursor.failures_in_row  # The job is not among the latest.
        self._add_attempt(batch, index, status)
        cursor.add_warnings(status, batch.template)
        result = self.tasks.end_job(batch.template, index, status, "", may_requeue=not finished)
        cursor.finish(index, status, result)
        if result.outcome == "queued":
            batch.queues = self.tasks.step_queues(name, cursor)
        apply_charges(self._persistent.tasks, name, cursor, index)
        if index > cursor.last_index and result.outcome == "failed":  # The retry can still run it.
            cursor.remove_failure(index, status, result)
            cursor.skipped -= 1
        cursor.failures_in_row = in_row
        if cursor.curve:
            cursor.add_curve_point(result.history[-1].step)
        self.tasks.refill_failed_indexes(name, cursor)
        if finished is None:
            self._save(batch)
            return
        self.tasks.close(batch.template, cursor, self._totals.spent_microusd(name))
        if not cursor.provisional:
            self._totals.close(name)
        self.finished[name] = self._persistent.batch_results[finished.pid] = replace(
            batch.status(self._clock),
            what=finished.what,
            quoted=finished.quoted,
            age_ms=finished.age_ms,
            node=finished.node,
        )

    def _may_take(self, batch: _Batch) -> bool:
        return self._is_due(batch) and self._check_total(batch)

    def _report(self, batch: _Batch) -> batch_messages.ClusterBatch | None:
        """Returns a cluster batch's state, unless the previous report is still correct."""
        cursor, before = batch.cursor, batch.synced
        state = batch.synced = batch_messages.ClusterBatch(
            name=batch.config.name,
            number=batch.number,
            home=batch.home,
            template="",
            active=[],
            last_index=cursor.position,
            queued=cursor.unstarted(batch.config.count) if batch.has_queued else 0,
            startable=self._is_due(batch) and self._total_has_room(batch),
            has_daily_limit=self._engine.economy.ledger.has_daily_limit(batch.config.account),
            cancellation=cursor.cancellation,
            avoided_nodes=tuple(avoided_nodes(cursor.nodes)),
        )
        self._synced[batch.number] = batch
        if state.startable or not (batch.has_queued and batch.has_free_slot):
            self._unsynced.pop(batch.number, None)
        taken, batch.taken = batch.taken if before else sorted(cursor.active), []
        attempts = {n: self.tasks.next_attempt(state.name, n) for n in taken if cursor.steps}
        if before is None:
            template, tasks = batch.template.cluster_job, batch.template.tasks
            return replace(state, template=template, tasks=tasks, active=taken, attempts=attempts)
        return None if state == before else replace(state, active=taken, attempts=attempts)
