"""Follows the jobs that a batch has counted as failed because a node was down.

Such a job frees its slot, so that the batch can go on and finish. Its row is kept until its outcome
is final: the node has returned or was removed, or the job was killed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.job_status import (
    awaited_node,
    has_kept_result,
    is_delivering,
    process_of,
    with_cost,
    with_delivery,
)
from maxwell.cluster.core.restart_recordings import with_last_process
from maxwell.cluster.http.job_request_router import with_node_down
from maxwell.errors import MaxwellError
from maxwell.node.rpc.batch_messages import Correction

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.member import Member
    from maxwell.node.rpc.batch_messages import ProvisionalJob
    from maxwell.records.api import models as api

CHECKS_PER_POLL: Final = 200
"""How many jobs are checked in turn for a change that no row update announces."""


def counted_status(member: Member, row: JobRow, is_up: Callable[[str], bool]) -> api.Process:
    """Returns what a batch counts for a job that has ended or whose node is down."""
    if has_kept_result(row):  # The batch itself warns for as long as its directory is out of reach.
        row = replace(row, folder_at="")
    status = with_last_process(with_delivery(process_of(row, member.clock), row, is_up), row)
    return with_cost(status if row.state == "ended" else with_node_down(status), row.previous_cost)


def is_settled(row: JobRow, is_up: Callable[[str], bool]) -> bool:
    """Returns whether a job has ended, and delivered what it can of its results and bills."""
    if row.state != "ended" or any(attempt.used or is_up(attempt.node) for attempt in row.lives):
        return False
    return not is_delivering(row, is_up)


def is_provisional(row: JobRow, is_up: Callable[[str], bool]) -> bool:
    """Returns whether the return of a node can still change a job's outcome or cost."""
    return row.state != "ended" or bool(awaited_node(row, is_up))


class BatchCorrections:
    """Finds the final results of provisionally counted jobs.

    Attributes:
        jobs: those jobs by ID, in the order of their next checks.
        due: the results that the engine has yet to record, by ID.
    """

    def __init__(self, member: Member, is_up: Callable[[str], bool]) -> None:
        self._member = member
        self._is_up = is_up
        self.jobs: Final[dict[str, ProvisionalJob]] = {}
        self.due: Final[dict[str, Correction]] = {}

    def follow(self, jobs: Iterable[ProvisionalJob], *, is_full: bool) -> None:
        """Adds jobs, or replaces all of them."""
        if is_full:
            self.jobs.clear()
            self.due.clear()
        for job in jobs:
            self.jobs[job.id] = job
            if (row := self._member.jobs.get(job.name)) is not None:
                self.check(row)

    def forget(self, recorded: Iterable[Correction]) -> None:
        for correction in recorded:
            self.jobs.pop(correction.job.id, None)
            self.due.pop(correction.job.id, None)

    def check(self, row: JobRow) -> bool:
        """Returns whether a row has the final result of one of the jobs, which is then `due`."""
        job, is_up = self.jobs.get(row.id), self._is_up
        if job is None or not is_settled(row, is_up) or is_provisional(row, is_up):
            return False
        self.due[job.id] = Correction(job, counted_status(self._member, row, is_up))
        return True

    async def poll(self) -> None:
        """Checks the jobs whose turn it is, and loads their rows if this node lacks them."""
        for _ in range(min(CHECKS_PER_POLL, len(self.jobs))):
            job = self.jobs.pop(next(iter(self.jobs)))
            self.jobs[job.id], row = job, self._member.jobs.get(job.name)
            if row is None or row.id != job.id:
                try:
                    row = await self._member.rows.load_job(job.name)
                except MaxwellError:  # NATS is unreachable.
                    return
            if row is None or row.id != job.id:
                self.due[job.id] = Correction(job, None)
            else:
                self.check(row)

    def is_imminent(self, batch: str) -> bool:
        """Returns whether a batch has jobs to correct, none of which needs a node that is down."""
        jobs, nodes = self._member.jobs, self._member.reconciler.nodes
        rows = [jobs.get(job.name) for job in self.jobs.values() if job.batch == batch]
        awaited = {awaited_node(row, self._is_up) for row in rows if row is not None}
        return bool(rows) and all(nodes[name].is_removed for name in awaited & nodes.keys())
