"""Checks that a finished batch can be retried, before anything is spent."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.core.next_run import NextRun, RunRequest
from maxwell.batch.core.template import step_values
from maxwell.daemon.services.batches.queries import missing_tasks
from maxwell.daemon.storage.task_store import StoredResults
from maxwell.errors import ConfigError, NodeError
from maxwell.executor.judge import check_judge
from maxwell.observe.batch_advice import continue_command
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.api.models import BatchProgress, Process
    from maxwell.config import ProcessConfig
    from maxwell.daemon.storage.task_store import BatchRecord, TaskStore


class RetryChecks:
    """Refuses a retry that has nothing to run, or that changes what a batch is."""

    def __init__(self, finished: Mapping[str, Process], tasks: TaskStore) -> None:
        self._finished = finished
        self._tasks = tasks

    def retryable(self, batch: Process) -> BatchRecord:
        """Returns the record of a batch that has tasks to retry, or raises a `MaxwellError`."""
        if batch.outcome is None:
            raise NodeError(
                f"batch {batch.name!r} is still running",
                code="MX2005",
                hint=f"wait for it to end with `maxwell wait {batch.name}`",
            )
        if not batch.batch:  # It is the adopted result of a single job.
            raise missing_tasks(batch)
        if batch.batch.succeeded == batch.batch.count:
            raise ConfigError(f"every task of {batch.name!r} has succeeded", code="MX1009")
        if not batch.batch.retryable:
            raise ConfigError(
                f"every unsolved task of {batch.name!r} has failed the last step of --escalate",
                code="MX1009",
                hint=f"submit them with other values; `maxwell report {batch.name}` lists them",
            )
        record = self._tasks.record(batch.name)
        if record is None or record.cursor is None:
            raise missing_tasks(batch)
        cursor = record.cursor
        if cursor.provisional >= batch.batch.retryable:
            count = format_count(cursor.provisional, "task")
            why = cursor.describe_silent(batch.name) if cursor.silent else "a node is down"
            raise NodeError(
                f"cannot retry {batch.name!r} until the outcome of {count} is known: {why}",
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

    def check(self, config: ProcessConfig) -> None:
        """Raises a `MaxwellError` unless a template can retry the finished batch of its name."""
        if (batch := self._finished.get(config.name)) is None:
            raise NodeError(f"no finished batch is named {config.name!r}", code="MX2002")
        record = self.retryable(batch)
        assert batch.batch, "BUG: not a batch"
        _check_settings(config, record, batch.batch)
        if shortfall := plan_retry(self._tasks, config, record).shortfall():
            raise ConfigError(
                shortfall,
                code="MX1006",
                hint="the total includes what the batch has spent so far; run "
                f"`{continue_command(batch, 'retry', raises_total=True)}`",
            )


def plan_retry(tasks: TaskStore, config: ProcessConfig, record: BatchRecord) -> NextRun:
    """Returns the retry of a batch whose record is `retryable`."""
    assert record.cursor is not None, "BUG: the batch has not finished"
    results = StoredResults(tasks, config.name, record.submitted_s)
    return NextRun(config, record.cursor, results, RunRequest())


def _check_settings(config: ProcessConfig, record: BatchRecord, ended: BatchProgress) -> None:
    if not config.is_template or config.count != record.count:
        raise ConfigError(f"count: a retry must keep it at {record.count:,}", code="MX1009")
    has_task_directories = bool(record.tasks and record.tasks.folder)
    check_judge(config, has_task_directories=has_task_directories)
    if has_task_directories and (config.is_tenant or config.directory_id):
        raise ConfigError(
            "tasks: a working directory that is copied cannot have placeholders", code="MX1009"
        )
    has_same_name = config.escalate.partition("=")[0] == ended.escalate
    has_same_values = step_values(config) == tuple(step.value for step in ended.steps)
    if not (has_same_name and has_same_values):
        raise ConfigError("escalate: a retry cannot change it", code="MX1009")
