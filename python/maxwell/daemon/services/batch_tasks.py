"""Keeps each batch's task list and results, for its jobs, its table and its retries."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.batches import member_config, member_name
from maxwell.config.escalation import parse_escalation
from maxwell.daemon.services.batch_escalation import StepQueues, requeued
from maxwell.daemon.services.batch_limits import total_exhausted, total_has_room
from maxwell.daemon.storage.batch_state import FAILED_INDEXES_MAX, BatchCursor
from maxwell.daemon.storage.step_totals import StepTotals
from maxwell.daemon.storage.task_outcomes import task_result
from maxwell.daemon.storage.task_store import BatchRecord, ProvisionalResult
from maxwell.errors import ConfigError, NodeError
from maxwell.executor.judge import check_judge
from maxwell.observe.batch_explanation import retry_command
from maxwell.records.model_bill import total
from maxwell.records.task_results import StepResult, Task, TaskResult
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.api.models import Process
    from maxwell.config import ProcessConfig
    from maxwell.daemon.rpc.messages import Submit
    from maxwell.daemon.storage.batch_state import BatchTemplate
    from maxwell.daemon.storage.task_store import TaskStore

_PAGE_BYTES: Final = 4 << 20
"""A page ends early once its values are this large, so that the engine stays responsive."""
_QUEUED: Final = TaskResult(outcome="queued")


class BatchTasks:
    """Reads and writes the `TaskStore` on behalf of `BatchManager`.

    Args:
        progress: returns the cursor of the unfinished batch with a name.
    """

    def __init__(self, store: TaskStore, progress: Callable[[str], BatchCursor | None]) -> None:
        self._store = store
        self._progress = progress

    def open(self, template: BatchTemplate, request: Submit) -> tuple[BatchTemplate, BatchCursor]:
        """Stores a new batch's tasks, or takes up those of the batch that it retries."""
        name, tasks, cursor = template.config.name, request.tasks, BatchCursor()
        if request.is_retry:
            record = self._store.record(name)
            assert record is not None, "BUG: a retry was not checked"
            assert record.cursor is not None
            tasks, (cursor, waiting) = record.tasks, self._for_retry(name, record.cursor)
            for index, result in waiting.items():
                self._store.set_result(name, index, result)
        else:
            cursor.steps = tuple(StepTotals(StepResult(value=v)) for v in _values(template.config))
            cursor.has_charges = request.has_charges
            self._store.forget(name)
            self._store.add_rows(name, request.task_rows)
        record = BatchRecord(
            template.submitted_s,
            template.config.count,
            tasks,
            request.retry_submission,
            home=template.config.account.partition("@")[2],
            is_replicated=bool(template.cluster_job),
            carried=request.carried,
        )
        cursor.has_charges &= request.has_charges
        self._store.save(name, record)
        return replace(template, tasks=tasks), cursor

    def _for_retry(
        self, name: str, ended: BatchCursor
    ) -> tuple[BatchCursor, dict[int, TaskResult]]:
        """Returns the progress from which a retry starts, and an escalation's waiting tasks."""
        cursor, waiting = ended.for_retry(), dict[int, TaskResult]()
        if cursor.steps:
            for index, result in self._unsolved(name, ended):
                if result.next_step < len(cursor.steps) and not self.is_left_out(name, index):
                    waiting[index] = replace(result, outcome="queued")
                else:
                    cursor.add_failure(index, None, result)
            cursor.last_index, cursor.skipped, cursor.requeued = ended.last_index, 0, len(waiting)
        elif cursor.provisional:
            for batch, index, one in self._store.all_provisional():
                if batch == name and self._store.provisional(name, index):
                    cursor.add_failure(
                        index, one.counted, self._store.result(name, index) or _QUEUED
                    )
                    cursor.skipped += 1
        return cursor, waiting

    def _unsolved(self, name: str, cursor: BatchCursor) -> Iterator[tuple[int, TaskResult]]:
        for index in range(1, cursor.last_index + 1):
            if (result := self._store.result(name, index) or _QUEUED).outcome != "succeeded":
                yield index, result

    def step_queues(self, name: str, cursor: BatchCursor) -> StepQueues | None:
        """Returns the queues of a batch if it escalates."""
        return StepQueues(cursor, self._unsolved(name, cursor)) if cursor.steps else None

    def close(self, template: BatchTemplate, cursor: BatchCursor, spent_microusd: int) -> None:
        """Records how a batch has ended, and drops its submission if nothing is left to retry."""
        if (record := self._own_record(template)) is None:
            return
        spent_microusd = max(spent_microusd, total(cursor.models).cost_microusd)
        cursor = replace(
            cursor, total_spent_microusd=max(cursor.total_spent_microusd, spent_microusd)
        )
        record = replace(
            record,
            cursor=cursor,
            submission=record.submission if cursor.succeeded < record.count else "",
            template=_for_corrections(template) if cursor.provisional else None,
        )
        self._store.save(template.config.name, record)

    def stop_replicating(self, name: str) -> None:
        """Leaves the list and the results of a finished batch to this node alone."""
        record = self._store.record(name)
        if record is not None and not (record.cursor and record.cursor.provisional):
            self._store.save(name, replace(record, is_replicated=False))

    def mark_provisional(
        self, template: BatchTemplate, index: int, job_id: str, counted: Process
    ) -> bool:
        """Prepares to correct a job that is about to be counted; returns False if it cannot be."""
        if self._own_record(template) is None:
            return False
        name, counted = template.config.name, replace(counted, what="", quoted="", warnings=())
        before = self._store.result(name, index)
        self._store.set_provisional(name, index, ProvisionalResult(job_id, counted, before))
        return True

    def reopen(self, name: str, cursor: BatchCursor, index: int, job_id: str) -> Process | None:
        """Makes a provisionally counted job active again, and returns the status that counted."""
        provisional, result = self._store.provisional(name, index), self._store.result(name, index)
        if provisional is None or provisional.job_id != job_id or result is None:
            return None
        cursor.reopen(index, provisional.counted, result)
        self._store.set_result(name, index, provisional.before or _QUEUED)
        self._store.set_provisional(name, index, None)
        return provisional.counted

    def refill_failed_indexes(self, name: str, cursor: BatchCursor) -> None:
        """Lists the failed jobs for which there was no room until others were corrected."""
        count = min(cursor.failed, FAILED_INDEXES_MAX)
        if cursor.provisional or len(cursor.failed_indexes) >= count:
            return
        failed = (
            index
            for index in range(1, cursor.last_index + 1)
            if index not in cursor.active and not self.has_succeeded(name, index)
        )
        cursor.failed_indexes = list(islice(failed, count))

    def job_config(self, template: BatchTemplate, index: int) -> ProcessConfig:
        """Returns the configuration of a job; raises `ConfigError` if its task cannot run."""
        config = member_config(template.config, index)
        if template.tasks is None:
            return config
        if (row := self._store.row(template.config.name, index)) is None:
            raise ConfigError("its task list is on another node", code="MX2002")
        result = self._store.result(template.config.name, index) or _QUEUED
        tasks = template.tasks.for_attempt(config.escalate, result.next_attempt, result.next_step)
        return tasks.apply(config, row)

    def next_attempt(self, batch: str, index: int) -> int:
        return (self._store.result(batch, index) or _QUEUED).next_attempt

    def has_succeeded(self, batch: str, index: int) -> bool:
        return (self._store.result(batch, index) or _QUEUED).outcome == "succeeded"

    def is_left_out(self, batch: str, index: int) -> bool:
        """Returns whether a task has succeeded, or may yet turn out to have."""
        return self.has_succeeded(batch, index) or bool(self._store.provisional(batch, index))

    def carried(self) -> dict[str, str]:
        """Returns `ClusterBatches.carried`."""
        records = ((name, self._store.record(name)) for name in self._store.replicated)
        return {
            name: one.carried for name, one in records if one and one.submission and one.carried
        }

    def add_bits(self, template: BatchTemplate, index: int, bits_q32: int) -> None:
        """Credits a task with an attempt's bits. Unlike costs, a job's status does not sum them."""
        if bits_q32 and self._own_record(template):
            before = self._store.result(template.config.name, index) or _QUEUED
            result = replace(before, bits_q32=before.bits_q32 + bits_q32)
            self._store.set_result(template.config.name, index, result)

    def end_job(
        self,
        template: BatchTemplate,
        index: int,
        exited: Process | None,
        problem: str,
        *,
        may_requeue: bool = True,
        blames_node: bool = False,
    ) -> TaskResult:
        """Stores and returns the result of a task whose job will not restart."""
        name = template.config.name
        before = self._store.result(name, index)
        result = task_result(template, exited, before, problem)
        if may_requeue and self._store.provisional(name, index) is None:
            result = requeued(result, len(_values(template.config)), blames_node=blames_node)
        if self._own_record(template):
            self._store.set_result(name, index, result)
        return result

    def page(self, batch: Process, after: int, count_max: int) -> list[Task]:
        """Returns the tasks that follow an index.

        Raises:
            NodeError: MX2002 if this node does not have the batch's tasks.
        """
        record = self._record(batch)
        cursor = self._progress(batch.name) or record.cursor
        if cursor is None:
            raise _missing(batch)
        tasks, size_bytes = list[Task](), 0
        for index in range(after + 1, min(record.count, after + count_max) + 1):
            values: dict[str, str] = {}
            if record.tasks is not None:
                row = self._store.row(batch.name, index) or ()
                values = dict(zip(record.tasks.columns, row, strict=False))
            result = _current(self._store.result(batch.name, index) or _QUEUED, index, cursor)
            name = member_name(batch.name, index)
            tasks.append(Task(index=index, name=name, values=values, result=result))
            if (size_bytes := size_bytes + sum(map(len, values.values()))) > _PAGE_BYTES:
                break
        return tasks

    def retryable(self, batch: Process) -> BatchRecord:
        """Returns the record of a batch that has tasks to retry, or raises a `MaxwellError`."""
        if batch.outcome is None:
            raise NodeError(
                f"batch {batch.name!r} is still running",
                code="MX2005",
                hint=f"wait for it to end with `maxwell wait {batch.name}`",
            )
        if batch.batch and batch.batch.succeeded == batch.batch.count:
            raise ConfigError(f"every task of {batch.name!r} has succeeded", code="MX1009")
        if batch.batch and not batch.batch.retryable:
            raise ConfigError(
                f"every unsolved task of {batch.name!r} has failed the last step of --escalate",
                code="MX1009",
                hint=f"submit them with other values; `maxwell report {batch.name}` lists them",
            )
        record = self._record(batch)
        if record.cursor is None:
            raise _missing(batch)
        if batch.batch and record.cursor.provisional >= batch.batch.retryable:
            count = format_count(record.cursor.provisional, "task")
            why = record.cursor.describe_silent(batch.name) if record.cursor.silent else ""
            raise NodeError(
                f"cannot retry {batch.name!r} until the outcome of {count} is known: "
                + (why or "a node is down"),
                code="MX2031",
                hint="start the nodes that `maxwell node ls` shows as down, or remove them with "
                "`maxwell node rm`",
            )
        if not record.submission:
            raise ConfigError(
                f"batch {batch.name!r} comes from a fleet file, and cannot be retried",
                code="MX1009",
                hint="submit batches with `maxwell submit --tasks` or `--count`",
            )
        return record

    def check_retry(self, batch: Process, config: ProcessConfig) -> None:
        """Raises a `MaxwellError` unless a template can retry a finished batch."""
        record = self.retryable(batch)
        if not config.is_template or config.count != record.count:
            raise ConfigError(f"count: a retry must keep it at {record.count:,}", code="MX1009")
        check_judge(config, has_task_directories=bool(record.tasks and record.tasks.folder))
        if record.tasks and record.tasks.folder and (config.is_tenant or config.directory_id):
            raise ConfigError(
                "tasks: a working directory that is copied cannot have placeholders", code="MX1009"
            )
        assert record.cursor is not None
        assert batch.batch
        kept = (batch.batch.escalate, tuple(step.value for step in batch.batch.steps))
        if (config.escalate.partition("=")[0], _values(config)) != kept:
            raise ConfigError("escalate: a retry cannot change it", code="MX1009")
        cursor, waiting = self._for_retry(batch.name, record.cursor)
        spent, cost = cursor.total_spent_microusd, None
        if cursor.steps:
            queues = StepQueues(cursor, waiting.items())
            has_room = queues.next_step(config, spent) is not None
            cost = queues.least_cost_microusd(config.count)
        else:
            has_room = total_has_room(config, cursor, spent, oldest=0)
        if not has_room:
            reason = total_exhausted(config, cursor, spent, attempt_microusd=cost).reason
            raise ConfigError(
                reason.replace("it", repr(batch.name), 1),
                code="MX1006",
                hint="the total includes what the batch has spent so far; run "
                f"`{retry_command(batch, raises_total=True)}`",
            )

    def _own_record(self, template: BatchTemplate) -> BatchRecord | None:
        """Returns a batch's record, unless a node of an earlier release has run the batch."""
        record = self._store.record(template.config.name)
        return record if record and record.submitted_s == template.submitted_s else None

    def _record(self, batch: Process) -> BatchRecord:
        if (record := self._store.record(batch.name)) is None:
            raise _missing(batch)
        return record


def _values(config: ProcessConfig) -> tuple[str, ...]:
    return parse_escalation(config.escalate).values if config.escalate else ()


def _for_corrections(template: BatchTemplate) -> BatchTemplate:
    """Omits the arguments and variables, which a finished batch must not keep."""
    config = template.config
    config = replace(
        config, command=config.command[:1], args=(), env=(), guest_env=(), stdin_data=None
    )
    return replace(template, config=config, cluster_job="")


def _current(result: TaskResult, index: int, cursor: BatchCursor) -> TaskResult:
    """Replaces the outcome of a task that is active, or has not been tried again yet."""
    if index in cursor.active:
        return replace(result, outcome="active", cause="", reason="", exit_code=None)
    is_counted = index <= cursor.last_index or index in cursor.silent
    if result.outcome == "succeeded" or (is_counted and result.outcome != "queued"):
        return result
    if (cancellation := cursor.cancellation) is None:
        return replace(result, outcome="queued", cause="", reason="", exit_code=None)
    cause, reason = cancellation.cause or "", cancellation.reason
    return replace(result, outcome="cancelled", cause=cause, reason=reason, exit_code=None)


def _missing(batch: Process) -> NodeError:
    if batch.node and batch.cause == "node_lost":
        return NodeError(
            f"the tasks of {batch.name!r} are on node {batch.node}, which is down",
            code="MX2031",
            hint="start that node; if it is gone, submit the batch again, with --carry",
        )
    return NodeError(
        f"this node does not have the results of each task of {batch.name!r}",
        code="MX2002",
        hint="an earlier version of Maxwell ran the batch, or only the node that ran it keeps them",
    )
