"""Finds the transcripts on this node from which a process's calls may be answered."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.core.continuations import continuation_of
from maxwell.batch.core.template import step_count
from maxwell.records.recordings import Recording, replay_number

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.batches.active_batch import ActiveBatch
    from maxwell.node.services.log_router import DaemonJournal
    from maxwell.node.storage.exit_history import ExitHistory


class JobRecordings:
    """Lets a repeated attempt reuse paid replies. `batches` are those that this node holds."""

    def __init__(
        self, journal: DaemonJournal, exited: ExitHistory, batches: Mapping[str, ActiveBatch]
    ) -> None:
        self._journal = journal
        self._exited = exited
        self._batches = batches

    def find(self, entry: ProcessEntry) -> tuple[Recording, ...]:
        """Returns a process's recordings, oldest first.

        Raises:
            NodeError: MX2008 if the history of exited jobs cannot be read at present.
        """
        if not (entry.config.has_transcripts or entry.config.replay):
            return ()
        if entry.job.epoch:  # The cluster knows the earlier attempts of its jobs.
            return entry.job.recordings
        if entry.config.restart == "always":
            return ()  # A service has no work to finish, and wants fresh replies.
        attempts = entry.job.attempts
        own = [Recording(self._path(pid), is_borrowed=False) for pid in attempts.interrupted_pids]
        # A task's earlier jobs count only until this job restarts for a failure of its own.
        has_failed_before = entry.job.restarts > attempts.interruptions
        return (*(() if has_failed_before else self._of_task(entry)), *own)

    def _of_task(self, entry: ProcessEntry) -> Iterator[Recording]:
        config = entry.config
        if not entry.is_local_batch_job or (batch := self._batches.get(config.batch)) is None:
            return
        attempts, step = continuation_of(batch.core.result(config.index))
        if config.replay and step is not None:
            number = replay_number(config.index, step, step_count(batch.core.config))
            yield Recording(str(self._journal.replay_log(number)))
        for attempt in attempts:
            record = self._exited.get(pid := attempt.latest_pid)
            # The number may be that of another node, or of a restored database.
            is_own = not attempt.node if record is None else record.process.name == entry.name
            if is_own:
                # A job's last process may not have repeated all the calls of those before it.
                earlier = () if record is None else record.process.attempts.interrupted_pids
                yield from (Recording(self._path(one)) for one in (*earlier, pid))

    def _path(self, pid: int) -> str:
        return str(self._journal.transcript_logs.path(pid))
