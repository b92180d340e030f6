"""Finds, lists and explains jobs and batches."""

from __future__ import annotations

import os
from itertools import islice
from typing import TYPE_CHECKING, Final

from maxwell.batch.active_usage import with_active_usage
from maxwell.config.job_names import unqualified_name
from maxwell.engine.job_status import (
    explain_kept_attempt,
    explain_process,
    format_bill,
    process_status,
)
from maxwell.errors import CHOICES_MAX, ConfigError, NodeError, choices_hint, near_miss
from maxwell.node.rpc import batch_messages, messages
from maxwell.records.api.abridged_text import listed_bytes_max
from maxwell.records.model_bill import total
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.batches.service import BatchServices
    from maxwell.node.services.hidden_batches import HiddenBatches
    from maxwell.node.services.late_usage import LateUsage
    from maxwell.node.storage.exit_history import ExitHistory
    from maxwell.records.api import models as api
    from maxwell.records.judging import KeptAttempt
    from maxwell.records.task_results import Task

HINT_NAMES_MAX: Final = 200
"""The number of active and of exited jobs, newest first, that a spelling suggestion considers."""


class JobQueries:
    """Looks up names among the active jobs, the batches and the exited jobs."""

    def __init__(
        self,
        engine: AuctionEngine,
        batches: BatchServices,
        exited: ExitHistory,
        hidden: HiddenBatches,
        late_usage: LateUsage,
    ) -> None:
        self._engine = engine
        self._batches = batches
        self._exited = exited
        self._hidden = hidden
        self._late_usage = late_usage

    def statuses(self, wanted: messages.ListProcesses) -> list[api.Process]:
        """Lists batches, exited jobs and active jobs, with less text each in a longer list."""
        if wanted.names:
            return [status for name in wanted.names for status in self._latest(name)]
        table = self._engine.processes
        prefix = wanted.prefix
        active = [entry for entry in table.current.values() if entry.config.name.startswith(prefix)]
        exited = self._exited.statuses(prefix, table.by_name) if wanted.all else []
        finished = (
            list(self._batches.queries.finished.values()) if wanted.all and wanted.batches else []
        )
        bytes_max = listed_bytes_max(
            len(finished) + self._batches.queries.active_count + len(exited) + len(active)
        )
        listed = [
            *finished,
            *(self._batches.queries.statuses(bytes_max, prefix) if wanted.batches else ()),
            *exited,
            *(process_status(self._engine.refresh(entry), bytes_max) for entry in active),
        ]
        shown = (process for process in listed if process.name not in self._hidden.names)
        return with_active_usage([process.abridged(bytes_max) for process in shown])

    def _latest(self, name: str) -> Iterator[api.Process]:
        if (adopted := self._batches.queries.finished.get(name)) is not None:
            yield adopted
        if (entry := self._engine.processes.by_name.get(name)) is not None:
            yield process_status(self._engine.refresh(entry))
        elif name in self._exited and (exited := self._exited.find(name)):
            yield exited.process

    def find(self, name: str, *, suggests: bool = True) -> api.Process:
        """Returns the status of an active job, a batch or an exited job, in that order."""
        entry = self._engine.processes.by_name.get(name)
        if entry is not None:
            return process_status(self._engine.refresh(entry))
        if (batch := self._find_batch(name)) is not None:
            return batch
        self._batches.queries.check_is_process(name)
        if (exited := self._exited.find(name)) is not None:
            return exited.process
        return process_status(self.require_active(name, suggests=suggests))

    def read_meter(self, name: str) -> None:
        """Brings the status of a running job up to date, without waiting for a settlement."""
        processes = self._engine.processes
        entry = processes.by_name.get(name)
        if entry is not None and entry.is_alive and entry.is_scheduled:
            entry.update_meter(self._engine.clock.elapsed_ns, processes.slot(entry))

    def require_active(self, name: str, *, suggests: bool = True) -> ProcessEntry:
        """Returns the process with this name, or raises an error that says why there is none."""
        entry = self._engine.processes.by_name.get(name)
        if entry is None or entry.exit_status is not None:
            self._batches.queries.check_is_process(name)
            if name in self._exited:
                hint = f"run `maxwell why {name}` for details"
                raise NodeError(f"process {name!r} has exited", code="MX2002", hint=hint)
            self._batches.queries.check_has_started(name)
            hint = self._name_hint(name) if suggests else None
            raise NodeError(f"process {name!r} not found", code="MX2002", hint=hint)
        return self._engine.refresh(entry)

    def require_job(self, name: str) -> ProcessEntry:
        """Like `require_active`, but also rejects a grant's key."""
        if (entry := self.require_active(name)).config.is_key:
            raise ConfigError(
                f"{name!r} is a grant's key, and runs nothing on the node",
                code="MX1009",
                hint="use `maxwell grant limit` or `maxwell grant revoke`",
            )
        return entry

    def explain(self, name: str, *, bill: bool) -> str:
        """Returns the text of `maxwell why`, or the bill of an exited job."""
        return self._explain(name, bill=bill) + self._explain_awaited_calls(name)

    def _explain_awaited_calls(self, name: str) -> str:
        count = self._late_usage.awaited_calls(name)
        if not count or not total(self.find(name).models).reserve_charged:
            return ""  # The calls may be those of an earlier job with this name.
        return (
            f"\nA crash has interrupted {format_count(count, 'model call')}. The gateway is still "
            "reading replies, for up to an hour.\nEach call counts as failed and costs its "
            "reservation until its reply corrects the bill.\n"
        )

    def _explain(self, name: str, *, bill: bool) -> str:
        if (batch := self._find_batch(name)) is not None:
            from maxwell.batch.views.summary import explain_batch

            waiting = self._batches.starts.waiting_job(name)
            why = "" if waiting is None else explain_process(self._engine.refresh(waiting))
            return explain_batch(batch) + why
        entry = self._engine.processes.by_name.get(name)
        exited = self._exited.find(name)
        if bill and exited is not None:
            return format_bill(exited, self._engine.reading)
        if entry is None and exited is not None:
            return explain_process(exited) + self._explain_kept(exited.kept)
        entry = self.require_active(name)
        text = explain_process(entry, before=exited if entry.job.restarts else None)
        return text + self._explain_kept(entry.job.kept)

    def _explain_kept(self, kept: KeptAttempt | None) -> str:
        return "" if kept is None else explain_kept_attempt(kept, self._exited.get(kept.pid))

    def exec_socket(self, name: str) -> messages.ExecSocket:
        """Returns the socket that serves `exec` and `cp` in a job, if it is ready."""
        entry = self.require_job(name)
        is_ready = entry.is_scheduled and os.path.exists(entry.endpoints.exec_socket)
        return messages.ExecSocket(
            process_status(entry),
            entry.endpoints.exec_socket if is_ready else "",
            is_sandboxed=entry.capabilities.enterable and entry.config.confine,
            is_tenant=entry.config.is_tenant,
        )

    def task_page(self, request: batch_messages.GetTasks) -> batch_messages.TaskPage:
        status = self._require_batch(request.name)
        tasks = self._batches.queries.tasks(status, request.after, request.count_max)
        assert status.batch
        return batch_messages.TaskPage(
            tasks,
            status.batch,
            self._logged_bytes(tasks) if request.with_logs else {},
            self._batches.queries.private_terms(status) if request.with_private_terms else None,
        )

    def _logged_bytes(self, tasks: list[Task]) -> dict[int, int]:
        """A silent process has no log, so only its record can tell empty from expired output."""
        logged_bytes: dict[int, int] = {}
        for task in tasks:
            pid = task.result.pids[-1] if task.result.pids else 0
            if (attempt := task.result.deciding_attempt) is not None:
                pid = attempt.latest_pid
            record = self._exited.get(pid)
            if record is not None and record.process.name == task.name:
                logged_bytes[task.index] = record.total.stdout_bytes
        return logged_bytes

    def retry_submission(self, name: str, *, is_resume: bool) -> batch_messages.RetrySubmission:
        """Returns the submission that retries or resumes a finished batch."""
        status = self._require_batch(name)
        assert status.batch
        record = self._batches.retries.continuable(status, retries_all=not is_resume)
        total_microusd = status.batch.total_spend_max_microusd
        return batch_messages.RetrySubmission(record.submission, total_microusd)

    def _require_batch(self, name: str) -> api.Process:
        if not (found := self._batches.queries.find(name) or self.find(name)).batch:
            raise ConfigError(
                f"{name!r} is a single job, not a batch",
                hint="list batches with `maxwell ps --all`",
            )
        return found

    def _find_batch(self, name: str) -> api.Process | None:
        self._hidden.require_visible(name)
        if (batch := self._batches.queries.find(name)) is None:
            return None
        jobs = self.statuses(messages.ListProcesses(prefix=unqualified_name(name), batches=False))
        return with_active_usage([batch, *jobs])[0]

    def _name_hint(self, name: str) -> str:
        """Returns the hint for an unknown process name."""
        current = self._engine.processes.current
        active = [entry.name for entry in islice(reversed(current.values()), HINT_NAMES_MAX)]
        exited = list(islice(reversed(self._exited.recent_names), HINT_NAMES_MAX))
        batches = list(islice(self._batches.queries.names(), HINT_NAMES_MAX))
        if close := near_miss(name, [*batches, *active, *exited]):
            return f"did you mean {close!r}?"
        if 0 < len(current) <= HINT_NAMES_MAX:
            return choices_hint(name, [*batches, *active])
        if 0 < len(batches or exited) <= CHOICES_MAX:  # `ps` cannot open a run directory.
            return choices_hint(name, batches or exited)
        return "list processes with `maxwell ps --all`"
