"""Finds the logs of the attempts that ran on this node, for the next run of their batch."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.batch.core.attempts import kept_attempt

if TYPE_CHECKING:
    from maxwell.node.services.log_router import DaemonJournal
    from maxwell.node.storage.exit_history import ExitHistory
    from maxwell.records.judging import KeptAttempt
    from maxwell.records.task_results import TaskAttempt


def find_kept_attempt(
    exited: ExitHistory, journal: DaemonJournal, job_name: str, attempt: TaskAttempt
) -> KeptAttempt | None:
    """Returns an attempt with the paths of its logs, or None if its output is gone.

    A silent process has no log, so only its record can tell empty output from lost output. The
    attempt's latest judge-only job has a copy of the logs, which the node retains for longer.

    Raises:
        NodeError: MX2008 if the history of exited jobs cannot be read at present.
    """
    for pid in (attempt.pid, attempt.latest_pid):
        record = exited.get(pid)
        if record is not None and record.process.name != job_name:
            continue  # The number is that of another node, or of a restored database.
        if record is None and attempt.node:
            continue  # A process that is running here may have the same number.
        kept = replace(kept_attempt(attempt), pid=pid, call_log=str(journal.calls.path(pid)))
        if journal.transcript_logs.disk_bytes(pid):
            kept = replace(kept, transcript=str(journal.transcript_logs.path(pid)))
        log_bytes = 0 if record is None else record.total.stdout_bytes
        if journal.logs.disk_bytes(pid):
            return replace(kept, log=str(journal.logs.path(pid)), log_bytes=log_bytes)
        if record is not None and pid == attempt.pid and not log_bytes:
            return kept
    return None


def find_lost_pids(exited: ExitHistory, journal: DaemonJournal) -> frozenset[int]:
    """Returns a run's latest processes whose output is gone, as after a power failure.

    Older logs are on disk. Any other node may lack logs because it was restored from a backup.
    """
    if journal.batch_run is None:
        return frozenset()
    recent = exited.recent.items()
    return frozenset(
        pid for pid, one in recent if one.total.stdout_bytes and not journal.logs.disk_bytes(pid)
    )
