"""Lets a periodic task skip the jobs that simply keep running."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.cluster.core.state_schema import JobRow


class DueJobs:
    """The jobs that one task must check in its next pass.

    `JobCache` adds a job when its row changes, and all jobs when a node's state does. The task adds
    those that it has not finished with.
    """

    def __init__(self, unsettled: Mapping[str, JobRow]) -> None:
        self._unsettled = unsettled
        self._names = {row.id: name for name, row in unsettled.items()}

    def add(self, job_id: str, name: str) -> None:
        """Includes a job in the next pass."""
        self._names[job_id] = name

    def take(self) -> dict[str, JobRow | None]:
        """Begins a pass. Returns rows by job ID, or None for a job that is settled or forgotten."""
        names, self._names = self._names, {}
        rows = ((job_id, self._unsettled.get(name)) for job_id, name in names.items())
        return {job_id: row if row and row.id == job_id else None for job_id, row in rows}
