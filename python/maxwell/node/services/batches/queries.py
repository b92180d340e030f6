"""Answers questions about a node's batches and their tasks, and changes nothing."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.batch.core.results import NOT_RUN
from maxwell.config.batches import is_member_name, member_name, split_member_name
from maxwell.config.job_names import unqualified_name
from maxwell.errors import ConfigError, NodeError
from maxwell.records.task_results import Task

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from maxwell.batch.core.template import BatchTemplate
    from maxwell.config import ProcessConfig
    from maxwell.node.services.batches.active_batch import ActiveBatch
    from maxwell.node.storage.task_store import TaskStore
    from maxwell.records.api.models import Process
    from maxwell.records.private_terms import PrivateTerms

_PAGE_BYTES: Final = 4 << 20
"""A page ends early once its values are this large, so that the engine stays responsive."""


class BatchQueries:
    """A view of the unfinished and the finished batches.

    Attributes:
        finished: the final status of recent batches by name, oldest first.
    """

    def __init__(
        self, active: Mapping[str, ActiveBatch], finished: Mapping[str, Process], tasks: TaskStore
    ) -> None:
        self._active = active
        self._tasks = tasks
        self.finished: Final = finished

    @property
    def active_count(self) -> int:
        return len(self._active)

    def names(self) -> Iterator[str]:
        yield from self._active
        yield from self.finished

    @property
    def templates(self) -> list[BatchTemplate]:
        """The templates of the unfinished batches that were submitted to this node."""
        return [batch.core.template for batch in self._active.values() if not batch.home]

    @property
    def configs(self) -> list[ProcessConfig]:
        """The configurations of the unfinished batches, including adopted ones."""
        return [batch.core.config for batch in self._active.values()]

    @property
    def artifacts(self) -> Iterator[Path]:
        """Yields the compiled code that queued jobs need."""
        for batch in self._active.values():
            if batch.admitted is not None:
                yield batch.admitted.artifact

    def is_active(self, name: str) -> bool:
        return name in self._active

    def is_judging_again(self) -> bool:
        """Returns whether any batch is passing its kept attempts to a new judge."""
        return any(batch.core.cursor.new_judge_check is not None for batch in self._active.values())

    def is_portable(self, name: str) -> bool:
        """Returns whether an unfinished batch, which may be adopted, has cluster jobs."""
        return name in self._active and self._active[name].core.template.is_portable

    def reserves(self, name: str, *, is_cluster_job: bool = False) -> bool:
        """Returns whether an unfinished batch needs a name for itself or for one of its jobs."""
        if name in self._active:
            return True
        owner, _ = split_member_name(name)
        if (batch := self._active.get(owner)) is None:
            return False
        if is_cluster_job and batch.core.template.is_portable:
            return False  # It is that batch's job.
        return is_member_name(name, batch.core.config)

    def statuses(self, bytes_max: int, prefix: str) -> list[Process]:
        """Lists the unfinished batches that may have a job whose name starts with `prefix`.

        `batch_status` explains `bytes_max`.
        """
        return [
            batch.status(bytes_max)
            for name, batch in self._active.items()
            if name.startswith(prefix) or prefix.startswith(f"{unqualified_name(name)}-")
        ]

    def find(self, name: str) -> Process | None:
        """Returns the status of an unfinished or retained batch."""
        batch = self._active.get(name)
        return self.finished.get(name) if batch is None else batch.status()

    def tasks(self, batch: Process, after: int, count_max: int) -> list[Task]:
        """Returns the tasks that follow an index.

        Raises:
            NodeError: see `missing_tasks`.
        """
        if (record := self._tasks.record(batch.name)) is None:
            raise missing_tasks(batch)
        active = self._active.get(batch.name)
        cursor = record.cursor if active is None else active.core.cursor
        if cursor is None:
            raise missing_tasks(batch)
        page: list[Task] = []
        size_bytes = 0
        for index in range(after + 1, min(record.count, after + count_max) + 1):
            values: dict[str, str] = {}
            if record.tasks is not None:
                row = self._tasks.row(batch.name, index) or ()
                values = dict(zip(record.tasks.columns, row, strict=False))
            result = cursor.current(index, self._tasks.result(batch.name, index) or NOT_RUN)
            name = member_name(batch.name, index)
            page.append(Task(index=index, name=name, values=values, result=result))
            size_bytes += sum(map(len, values.values()))
            if size_bytes > _PAGE_BYTES:
                break
        return page

    def private_terms(self, batch: Process) -> PrivateTerms | None:
        record = self._tasks.record(batch.name)
        return record and record.private_terms

    def check_is_process(self, name: str) -> None:
        """Raises a `MaxwellError` if `name` refers to a batch or a queued job."""
        if name in self._active:
            raise ConfigError(
                f"{name!r} is a batch, but this request requires a single job",
                hint="select one of its jobs from `maxwell ps`",
            )
        if name in self.finished:
            raise finished_error(name)
        owner, index = split_member_name(name)
        batch = self._active.get(owner)
        if batch is None:
            return
        cursor = batch.core.cursor
        if cursor.last_index < cursor.turn_of(index) <= batch.core.config.count:
            raise NodeError(
                f"job {name!r} is still queued",
                code="MX2002",
                hint=f"try again once it has started, or use the name of its batch, {owner}",
            )

    def check_has_started(self, name: str) -> None:
        """Raises MX2002 if `name` is a job that its finished batch has cancelled."""
        owner, index = split_member_name(name)
        if (status := self.finished.get(owner)) is None:
            return
        record = self._tasks.record(owner)
        if record is None or record.cursor is None:
            return
        for task in self.tasks(status, index - 1, 1):
            if task.result.outcome == "cancelled":
                event = "skipped" if task.result.is_skipped else "cancelled before it started"
                raise NodeError(
                    f"job {name!r} was {event}: {task.result.reason}",
                    code="MX2002",
                    hint=f"run `maxwell why {owner}` for details",
                )


def finished_error(name: str) -> NodeError:
    """Returns the error for a request that comes too late for a batch."""
    hint = f"run `maxwell why {name}` for details"
    return NodeError(f"batch {name!r} has finished", code="MX2002", hint=hint)


def name_taken_error(name: str) -> NodeError:
    return NodeError(
        f"process name {name!r} is already in use",
        code="MX2005",
        hint="choose another name, omit the name, or wait for that process to exit",
    )


def name_kept_error(name: str) -> NodeError:
    """Returns the error for a new job or batch that would displace a finished batch."""
    name = unqualified_name(name)
    return NodeError(
        f"the name {name!r} belongs to a finished batch, whose results are kept under it",
        code="MX2005",
        hint=f"choose another name or omit it, or continue that batch with `maxwell retry {name}`",
    )


def missing_tasks(batch: Process) -> NodeError:
    """Returns the error for a batch of which this node has only the status."""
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
