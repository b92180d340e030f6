"""Concludes a batch whose node was killed, without changing that node's database."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from maxwell.batch.core.cursor import BatchCursor, cancelled
from maxwell.batch.core.template import BatchTemplate
from maxwell.batch.runs.results import check_size
from maxwell.market.redo_records import decode_records
from maxwell.records.exit_causes import Cancellation
from maxwell.records.job_usage import NO_SANDBOXES, NO_USAGE, JobUsage, SandboxBill
from maxwell.records.model_bill import Bill, ModelBill, worst_case
from maxwell.records.stored_paths import decode_path

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.batch.runs.untrusted_database import UntrustedDatabase
    from maxwell.records.api.models import Process
    from maxwell.records.task_results import TaskResult


_INTERRUPTED: Final = Cancellation("killed", "the run was interrupted", "node_lost")


class _Config(msgspec.Struct):
    batch: str = ""
    index: int = 0


class _ActiveJob(msgspec.Struct):
    """The part of a `ProcessRow` that has its model calls."""

    config: _Config
    prior: JobUsage = NO_USAGE
    models: tuple[ModelBill, ...] = ()
    sandboxes: SandboxBill = NO_SANDBOXES


class UnfinishedBatch(NamedTuple):
    """A batch in which the tasks that were active or queued are cancelled."""

    status: Process
    cursor: BatchCursor
    active_pids: dict[int, int]
    """The process of each task that was active, by its index. No result lists these."""

    def current(self, index: int, stored: TaskResult) -> TaskResult:
        """Returns a task's result, given that of its last job that has ended."""
        result = self.cursor.current(index, stored)
        return cancelled(stored, _INTERRUPTED) if result.outcome == "active" else result


def unfinished_batch(
    database: UntrustedDatabase, name: str, redo: bytes, last_exit_s: Callable[[], float]
) -> UnfinishedBatch | None:
    """Returns the batch `name` if it had not finished.

    Its bill includes the model calls of the active jobs, also those that only the content of the
    `redo` log has. Unfinished calls count with their whole reservation, as unconfirmed.

    Raises:
        ConfigError: MX1002 if it is damaged.
    """
    try:
        for number, value in database.rows("SELECT key, value FROM batches"):
            if (template := _decode(value, BatchTemplate)).config.name == name:
                cursor = _cursor(database, int(number))
                jobs = dict(_active_jobs(database, name))
                active = list(_active_calls(database, jobs, redo))
                cursor.models = tuple(Bill((*active, *cursor.models)).models())
                cursor.used_uj += sum(model.energy_uj for model in active)
                pids = {job.config.index: pid for pid, job in jobs.items()}
                status = _status(number, template, cursor, last_exit_s())
                return UnfinishedBatch(status, cursor, pids)
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError) as error:
        raise database.error(error) from error
    return None


def _cursor(database: UntrustedDatabase, number: int) -> BatchCursor:
    (value,) = database.row("SELECT value FROM batch_cursors WHERE key = ?", number) or (b"",)
    cursor = _decode(value, BatchCursor)
    for key, index in database.rows("SELECT key, value FROM batch_active"):
        if str(key).startswith(f"{number}/"):
            cursor.active.add(_decode(index, int))
    cursor.cancel(_INTERRUPTED)
    return cursor


def _active_jobs(database: UntrustedDatabase, name: str) -> Iterator[tuple[int, _ActiveJob]]:
    for number, value in database.rows("SELECT key, value FROM processes"):
        if (job := _decode(value, _ActiveJob)).config.batch == name:
            yield int(number), job


def _active_calls(
    database: UntrustedDatabase, jobs: dict[int, _ActiveJob], redo: bytes
) -> Iterator[ModelBill]:
    later: dict[int, tuple[ModelBill, ...]] = {}
    if redo and (row := database.row("SELECT value FROM redo_generation")):
        for record in decode_records(redo, _decode(row[0], int)):
            later |= {number: worst_case(*bill) for number, bill in record.bills.items()}
    for number, job in jobs.items():
        yield from (*job.prior.models, *later.get(number, job.models), *job.sandboxes.models)


def _status(number: int, template: BatchTemplate, cursor: BatchCursor, ended_s: float) -> Process:
    from maxwell.batch.status import batch_status

    idle = replace(cursor, active=set(), requeued=cursor.requeued + len(cursor.active))
    status = batch_status(number, template, idle, ended_s)
    check_size(status)
    assert status.batch, "BUG: a batch without progress"
    return replace(status, batch=replace(status.batch, can_run_again=True))


def _decode[T](value: bytes, kind: type[T]) -> T:
    return msgspec.json.decode(value, type=kind, dec_hook=decode_path)
