"""Runs the jobs that this node has claimed, and applies their restart policies.

A job's row has two counters. `fence` numbers the job's attempts, so that a replaced one cannot
report. `epoch` is that of the node's lease at the claim, and a node gets a new one whenever it
rejoins the cluster. `row.lives` lists the unpaid attempts on other nodes than the paying one.

The engine's events change only a job's `LocalAttempt`. `OwnedJobs.reconcile` then compares that
with the job's row, and takes the first step that applies:

| The attempt is | The step | The row's next phase |
|---|---|---|
| missing, but a predecessor may have started it | Treat it as lost. | |
| claimed in an earlier epoch | Claim it again, since no peer has taken it over. | |
| killed before its start | End the job. | `ended` |
| missing | Start it. | |
| `starting` | Wait for the engine. | |
| `running` | Publish that. Stop it if the job is killed or must move. | `running` |
| `refused` | Offer the job to other nodes, unless none could start it. | waiting, or `ended` |
| `ended` | Restart the job, hand its VM over, or end it. | waiting, `reserved` or `ended` |

Once the row no longer names the attempt, `OwnedJobs.stop_unowned` stops and forgets it.

A kill sets `attempt.is_final`, which rules out a restart. A move is a restart elsewhere: it sets
`attempt.target`, stops the process (`is_stopping`), and offers the job to that node after the exit.
A VM moves as a checkpoint instead, for which it has `attempt.move`; see `vm_moves`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core import vm_rows
from maxwell.cluster.core.actions import Abandon, Action, Amendment, Renew, Start, Stop
from maxwell.cluster.core.assignment import as_funded
from maxwell.cluster.core.attempts import LocalAttempt
from maxwell.cluster.core.exit_facts import job_facts
from maxwell.cluster.core.job_status import ended_with_saved_work, exit_record_of, killed_row
from maxwell.cluster.core.lost_bills import with_true_bill
from maxwell.cluster.core.restart_recordings import for_restart
from maxwell.cluster.core.state_schema import NO_COST, AttemptCost, JobRow
from maxwell.records.attempts import BACKOFF_RESET_NS, loss_delay_ns, retry_delay_ns
from maxwell.records.exit_policy import NODE_LOST, SUCCEEDED, after_exit, counts_as_failure

if TYPE_CHECKING:
    from maxwell.cluster.core.assignment import JobAssignment
    from maxwell.cluster.core.job_cache import JobCache
    from maxwell.cluster.core.leases import LeaseManager
    from maxwell.cluster.core.membership import Membership
    from maxwell.cluster.core.state_schema import VmCheckpoint
    from maxwell.cluster.core.vm_moves import VmMoves
    from maxwell.records.exit_policy import ExitFacts
    from maxwell.records.job_usage import JobUsage

SHORT_JOB_MS: Final = 500
"""Delay before a job that runs on the node it was submitted to is published as `running`.

A job that finishes sooner saves that write.
"""
FAILED_NODES_MAX: Final = 8
"""The number of nodes that a job's retries avoid."""


class OwnedJobs:
    """Starts, stops and finishes the jobs that are assigned to this node."""

    def __init__(
        self,
        members: Membership,
        cache: JobCache,
        leases: LeaseManager,
        assignment: JobAssignment,
        vms: VmMoves,
    ) -> None:
        self._members, self._cache, self._leases = members, cache, leases
        self._assignment = assignment
        self._vms = vms

    # Events and requests, which change only the local attempt.

    def adopt(self, name: str, job: str, fence: int) -> None:
        """Resumes tracking a job attempt that started before the API process restarted.

        The job may have been reassigned to another node in the meantime.
        """
        self._cache.set_attempt(name, LocalAttempt(job, fence, 0))

    def on_started(self, name: str, fence: int, pid: int) -> None:
        attempt = self._cache.attempt_to_change(name, fence)
        if attempt is not None and attempt.state == "starting":
            attempt.state, attempt.pid = "running", pid

    def on_start_failed(
        self,
        name: str,
        fence: int,
        exit_record: str,
        usage: JobUsage | None = None,
        *,
        is_final: bool,
    ) -> None:
        """Records a failed start. With `is_final`, the job is not retried on any node.

        `usage` is that of the earlier attempts, and replaces the attempt's first checkpoint.
        """
        attempt = self._cache.attempt_to_change(name, fence)
        if attempt is not None and attempt.state == "starting":
            attempt.state, attempt.exit_record, attempt.is_final = "refused", exit_record, is_final
            attempt.usage = usage

    def on_exited(
        self,
        name: str,
        fence: int,
        exit_record: str,
        exited: ExitFacts = SUCCEEDED,
        *,
        is_final: bool = False,
        usage: JobUsage | None = None,
        cost: AttemptCost = NO_COST,
        checkpoint: VmCheckpoint | None = None,
        event: str = "",
        results: Amendment | None = None,
        successor: str = "",
    ) -> None:
        """Records that a job's process on this node has exited.

        Args:
            exit_record: the exit record, as JSON.
            is_final: whether this node has killed the job for good.
            usage: the total across all attempts, if known.
            cost: the cost of this attempt alone.
            checkpoint: a VM's latest state, which no node has resumed.
            event: a sentence that explains why the VM was left in `checkpoint`.
            results: adds the attempt's files to the row, in the write that accepts its exit.
            successor: the node to move to, because this one has made the attempt fail.
        """
        attempt = self._cache.attempt_to_change(name, fence)
        if attempt is not None:
            attempt.state, attempt.exit_record, attempt.exited = "ended", exit_record, exited
            attempt.is_final |= is_final
            attempt.usage, attempt.cost = usage, cost
            attempt.checkpoint, attempt.event, attempt.results = checkpoint, event, results
            if successor:
                attempt.target = successor
                attempt.is_stopping = True

    def migrate(self, name: str, target: str) -> bool:
        """Requests a migration; returns whether the job is running, movable and has a target.

        A VM that is already being sent keeps its earlier target.
        """
        row, attempt = self._cache.rows.get(name), self._cache.attempts.get(name)
        if row is None or attempt is None or attempt.state != "running" or not row.is_movable:
            return False
        node = self._members.nodes.get(target)
        if node is not None and not self._assignment.has_gpus(row, node):
            # The thermal controller chooses by spare power alone.
            target = attempt.target or self._assignment.choose_node(
                as_funded(row), exclude=self._members.name
            )
        if row.vm is None:
            attempt.target, attempt.is_evacuating = target, self._leases.is_overheated
        elif not attempt.move.is_active:
            attempt.move.target = target
        self._cache.dirty.add(name)
        return bool(target)

    def cancel_migrations(self) -> None:
        """Cancels migrations that have not started."""
        for attempt in self._cache.attempts.values():
            if not attempt.is_stopping:
                attempt.target, attempt.is_evacuating = "", False
                attempt.move.reset()

    def with_local_state(self, row: JobRow) -> JobRow:
        """Returns a job's row, marked as running if the job has already started on this node.

        The stored row can still say `reserved`, because starts are published with a delay.
        """
        attempt = self._cache.attempts.get(row.name)
        if row.state != "reserved" or attempt is None or not attempt.is_for(row) or not attempt.pid:
            return row
        return replace(_with_pid(row, attempt), state="running")

    # Reconciliation, which turns the attempt's state into actions.

    def reconcile(
        self, row: JobRow, attempt: LocalAttempt | None, now_ms: int, actions: list[Action]
    ) -> None:
        """Takes the next step for a job that this node has claimed."""
        has_started = row.state == "running" or bool(attempt and attempt.pid)
        if attempt is None and self._is_inherited(row):
            self._give_up_inherited(row, actions)
        elif row.epoch != self._leases.epoch:
            actions.append(self._cache.write(replace(row, epoch=self._leases.epoch)))
        elif row.kill_reason is not None and not has_started:
            actions.append(self._cache.write(killed_row(row)))
        elif attempt is None:
            # If the row says `running`, the engine already has the process, under an unknown epoch.
            epoch = row.epoch if row.state == "reserved" else 0
            self._cache.set_attempt(row.name, LocalAttempt(row.id, row.fence, epoch))
            actions.append(Start(row))
        elif attempt.state == "running":
            self._reconcile_running(row, attempt, now_ms, actions)
        elif attempt.state == "refused":
            self._reconcile_refused(row, attempt, actions)
        elif attempt.state == "ended":
            self._reconcile_ended(row, attempt, actions)

    def stop_unowned(self, name: str, attempt: LocalAttempt, actions: list[Action]) -> None:
        """Stops an attempt that its job's row no longer names, corrects its bill and forgets it."""
        if attempt.is_active:
            if not attempt.is_stopping:
                attempt.is_stopping = True
                reason = "the job was reassigned to another node"
                actions.append(Stop(name, attempt.fence, "reassigned", reason))
            return
        row = self._cache.rows.get(name)
        billed = row and with_true_bill(_with_billed_pid(row, attempt), attempt)
        if billed is not None and billed.id == attempt.id and billed != row:
            actions.append(self._cache.write(billed))
        else:
            self._cache.set_attempt(name, None)

    def _is_inherited(self, row: JobRow) -> bool:
        """Returns whether a predecessor may have started the current attempt.

        That is a node that had this name before a reboot, or with another state directory. The
        engine knows nothing of that start, and so would repeat it.
        """
        predecessor = self._leases.rival  # Its last heartbeat.
        if predecessor is None or row.epoch > predecessor.epoch:
            return False  # This node made the claim itself.
        # With the same state directory, the engine has a record of any start that was published.
        has_other_state_directory = predecessor.id != self._leases.metrics.id
        has_crashed = predecessor.state != "left"
        return has_other_state_directory or (row.state == "reserved" and has_crashed)

    def _give_up_inherited(self, row: JobRow, actions: list[Action]) -> None:
        """Treats the attempt as lost, so that the job's restart policy applies."""
        self.adopt(row.name, row.id, row.fence)
        if row.folder:  # With `--carry`, it may have left files, which must be set aside first.
            actions.append(Abandon(row))
        else:
            self.on_exited(row.name, row.fence, "", NODE_LOST)

    def _reconcile_running(
        self, row: JobRow, attempt: LocalAttempt, now_ms: int, actions: list[Action]
    ) -> None:
        """Publishes that a job is running, and stops it if it is killed or must leave this node."""
        if attempt.epoch != self._leases.epoch:  # It is paused until it has the new lease.
            attempt.epoch = self._leases.epoch
            actions.append(Renew(row.name, self._leases.epoch))
        if row.kill_reason is not None and not attempt.is_final:
            attempt.is_final = True
            actions.append(Stop(row.name, attempt.fence, "kill_requested", row.kill_reason))
        self._plan_move(row, attempt, now_ms, actions)
        if attempt.seen_ms is None:
            attempt.seen_ms = now_ms
        may_be_short = row.home == self._members.name and now_ms - attempt.seen_ms < SHORT_JOB_MS
        if row.state == "reserved" and not may_be_short:
            actions.append(self._cache.write(replace(_with_pid(row, attempt), state="running")))
        elif attempt.target and not attempt.is_stopping:
            attempt.is_stopping = True
            reason = f"migrating to node {attempt.target}"
            actions.append(Stop(row.name, attempt.fence, "migrated", reason))

    def _plan_move(
        self, row: JobRow, attempt: LocalAttempt, now_ms: int, actions: list[Action]
    ) -> None:
        """Sets `attempt.target` if the job must restart elsewhere. `VmMoves` decides for a VM."""
        if attempt.is_final:
            attempt.target = ""
        elif row.vm is None:
            if self._assignment.must_leave(row) and not attempt.target and row.is_movable:
                attempt.target = self._assignment.choose_node(row, exclude=self._members.name)
        else:
            # A VM that has moved here keeps its checkpoint in the row until it has been restored.
            has_resumed = row.state == "running" and row.vm.checkpoint is None
            if has_resumed and not self._leases.is_shutting_down:
                self._vms.move(row, attempt, now_ms, actions)

    def _reconcile_refused(self, row: JobRow, attempt: LocalAttempt, actions: list[Action]) -> None:
        """Passes on a job that could not start here, or ends it if it can start nowhere."""
        row = replace(row, usage=attempt.usage or row.usage)
        if attempt.is_final:
            actions.append(self._cache.write(_ended_row(row, attempt)))
            return
        refused = (*row.refused, self._members.name)
        row = replace(_with_grant_released(row), refused=refused, reason=attempt.exit_record)
        actions.append(self._assignment.offer(row))

    def _reconcile_ended(self, row: JobRow, attempt: LocalAttempt, actions: list[Action]) -> None:
        """Hands a suspended VM over, and applies the restart policy to any other exit.

        If a task left no result, but `early_saves` kept its command's work while its judge ran,
        it ends with that work. Its batch then repeats only the judge.
        """
        row = _with_pid(row if attempt.results is None else attempt.results(row), attempt)
        attempt.is_final |= row.kill_reason is not None
        may_continue = not (attempt.is_final or attempt.exited.limit_reached)
        if attempt.checkpoint is not None and may_continue:
            self._vms.hand_over(row, attempt, actions)
            return
        if (ended := ended_with_saved_work(row)) is not None and not _has_result(attempt):
            actions.append(self._cache.write(ended))
            return
        row = replace(row, saved_work=None)
        exited = replace(attempt.exited, was_told_to_move=attempt.is_stopping)
        job = job_facts(row, is_killed=attempt.is_final)
        if after_exit(exited, job) == "restart":
            row = replace(row, failures=row.failures + counts_as_failure(exited, job))
            row = self._restarted_row(row, attempt, exited)
            actions.append(self._assignment.offer(row, target=attempt.target))
        else:
            actions.append(self._cache.write(_ended_row(row, attempt)))

    def _restarted_row(self, row: JobRow, attempt: LocalAttempt, exited: ExitFacts) -> JobRow:
        """Adds an attempt to its job's history, and sets the backoff of the next one."""
        row = vm_rows.restarted(row, _restart_cause(row, attempt))
        row = replace(row, refused=(), reason="", usage=attempt.usage or row.usage)
        row = for_restart(row, is_continued=exited.is_continued)
        if exited.is_failure:
            others = (node for node in row.failed_on if node != row.node)
            row = replace(row, failed_on=(*others, row.node)[-FAILED_NODES_MAX:])
        failure_delay_ns = retry_delay_ns(row.failures) if exited.is_failure and row.retries else 0
        losses = _losses(row, attempt)
        return replace(
            row,
            evacuated_from=self._members.name if attempt.is_evacuating and attempt.target else "",
            previous_cost=row.previous_cost + attempt.cost,
            losses=losses,
            retry_delay_ns=max(failure_delay_ns, loss_delay_ns(losses)),
        )


def _ended_row(row: JobRow, attempt: LocalAttempt) -> JobRow:
    if row.kill_reason is not None and not attempt.exit_record:
        return killed_row(row)
    if row.vm is not None and not attempt.exit_record:
        row = replace(row, pid=0)  # The engine has no record of the process.
    return replace(row, state="ended", ending=attempt.exit_record, refused=(), reason="")


def _has_result(attempt: LocalAttempt) -> bool:
    ended = exit_record_of(attempt.exit_record)
    return ended is not None and bool(ended.result_id)


def _losses(row: JobRow, attempt: LocalAttempt) -> int:
    """Returns how many attempts in a row were soon lost, which sets the delay of the next one.

    A move, an orderly shutdown or a long run resets the count.
    """
    ended = exit_record_of(attempt.exit_record)
    if attempt.is_stopping or (ended and ended.cause == "node_shutdown"):
        return 0
    is_lost = attempt.exited.is_loss or attempt.exited.lacked_space
    if not is_lost and row.restart != "always":
        return 0
    run_ns = 0 if ended is None else ended.age_ms * 1_000_000 - row.retry_delay_ns
    return 0 if run_ns >= BACKOFF_RESET_NS else row.losses + 1


def _restart_cause(row: JobRow, attempt: LocalAttempt) -> str:
    """Explains why a VM loses its progress; empty if its command exited by itself."""
    if attempt.target:
        return f"no node could take its checkpoint from node {row.node}"
    if attempt.exited.is_loss or attempt.exited.is_move:
        return f"its state was lost on node {row.node}"
    return ""


def _with_grant_released(row: JobRow) -> JobRow:
    """Returns the reserved credits of an attempt that never started to `grants`, for the next."""
    if not row.lives or row.lives[-1].fence != row.fence:
        return row
    return replace(row, lives=row.lives[:-1], grants=(row.lives[-1].grant, *row.grants))


def _with_pid(row: JobRow, local: LocalAttempt) -> JobRow:
    return replace(_with_billed_pid(row, local), pid=local.pid or row.pid)


def _with_billed_pid(row: JobRow, local: LocalAttempt) -> JobRow:
    """Returns the row with the process ID from which an overdue bill is computed."""
    attempts = tuple(
        replace(attempt, pid=local.pid or attempt.pid) if attempt.fence == local.fence else attempt
        for attempt in row.lives
    )
    return replace(row, lives=attempts)
