"""Ends the sandboxes and single commands that a run leaves on its private node.

Anyone may have changed a stopped node's state, so no job in it may run again. A sandbox
that was meant to outlive its job keeps its disk for `maxwell recover`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.records.exit_status import ExitStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.submissions import SubmissionManager

_INTERRUPTED: Final = ExitStatus("killed", "kill_requested", "the run was interrupted")
_KEPT: Final = ExitStatus("killed", "node_shutdown", "its run has ended")
"""`SandboxKeeper` keeps the disk for this cause."""


class RunLeftovers:
    """Kills the jobs outside batches. `kill` ends one for good."""

    def __init__(
        self,
        engine: AuctionEngine,
        submissions: SubmissionManager,
        kill: Callable[[ProcessEntry, ExitStatus], None],
    ) -> None:
        self._engine = engine
        self._submissions = submissions
        self._kill = kill
        self._recovered: set[str] = set()
        """The jobs of the previous boot that have yet to reach the engine."""

    @property
    def is_done(self) -> bool:
        """Whether every job has ended, or only awaits model replies."""
        return not (self._recovered or self._active_jobs())

    def withhold(self, recovered: Iterable[ProcessConfig], is_batch: Callable[[str], bool]) -> None:
        """Keeps the previous boot's jobs from starting, so that `poll` can end them.

        A cancelled batch ends its own.
        """
        for config in recovered:
            if not is_batch(config.batch):
                self._submissions.withhold(config.name)
                self._recovered.add(config.name)

    def poll(self) -> None:
        for name in list(self._recovered):
            if self._submissions.is_compiling(name):
                continue
            self._recovered.remove(name)
            if (entry := self._engine.processes.by_name.get(name)) is not None:
                self._end(entry)

    def end_all(self) -> None:
        """Call this until `is_done`. Sandboxes go last, because a stopping job may use them."""
        jobs = self._active_jobs()
        owners = [entry for entry in jobs if entry.config.sandbox is None]
        for entry in owners or jobs:
            if not entry.config.batch:
                self._end(entry)

    def _active_jobs(self) -> list[ProcessEntry]:
        return [
            entry
            for entry in self._engine.processes.current.values()
            if (entry.config.batch or entry.config.command) and not entry.call_status.awaits_replies
        ]

    def _end(self, entry: ProcessEntry) -> None:
        # A second kill would end the grace period.
        if entry.exit_status is None and entry.job.kill_reason is None:
            self._kill(entry, _KEPT if _outlives_job(entry) else _INTERRUPTED)


def _outlives_job(entry: ProcessEntry) -> bool:
    if (sandbox := entry.config.sandbox) is None:
        return False
    return sandbox.stays or entry.job.is_paused_by_user or sandbox.on_timeout == "pause"
