"""Stores a client's command in a job's row, so that it can be acknowledged."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.cluster.core.actions import WriteJob
from maxwell.cluster.core.outdated_peers import check_not_outdated
from maxwell.cluster.http.job_registration import WRITE_RETRY_S, cluster_timeout_error
from maxwell.errors import NodeError

if TYPE_CHECKING:
    from maxwell.cluster.core.actions import Amendment
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.member import Member

STORE_TIMEOUT_S: Final = 10.0


async def update_row(
    member: Member, name: str, job_id: str, change: Amendment, *, failure: str
) -> JobRow | None:
    """Changes an unfinished job's row, and returns the row that the cluster has.

    Even an unchanged row is written, because the cached one may be outdated. Returns None if the
    job has ended and its row is gone.

    Raises:
        NodeError: MX2030 if the cluster is unreachable or the job's node is outdated, MX2034 if
            JetStream is full. The message ends with `failure`.
    """
    reconciler = member.reconciler
    deadline_ms = member.now_ms() + STORE_TIMEOUT_S * 1_000
    while member.is_connected:
        try:
            row = member.jobs.get(name) or await member.rows.load_job(name)
            if row is None or row.id != job_id:
                return None
            if row.state == "ended":
                return row
            if row.state != "waiting":
                check_not_outdated(reconciler.membership.ring, row.node)
            if member.now_ms() >= deadline_ms:
                break
            if not reconciler.is_restoring(member.now_ms()):
                changed = change(reconciler.with_local_state(row))
                if await member.rows.write(WriteJob(changed, reconciler.revision_of(name))):
                    return changed
        except NodeError as error:
            error.message += f": {failure}"
            raise
        await member.rows.wait_until(
            lambda row=row: member.jobs.get(name) is not row, timeout_s=WRITE_RETRY_S, job=name
        )
    raise cluster_timeout_error(failure)


def local_only_text(name: str, done: str, node: str) -> str:
    """Describes a command that a node has carried out, but could not store in the cluster."""
    return f"{name!r} was {done} on node {node} only, and the cluster has not stored that yet"
