"""The text of a user's `kill --reason` has no effect on restarts and migrations."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, patch

import pytest

from daemon.fake_engine import process
from maxwell.cluster.jobs.local import LocalJobs
from maxwell.cluster.jobs.vms.local_vms import LocalVms
from maxwell.engine.core.exit_status import ExitStatus
from maxwell.engine.core.process_state import ProcessEntry

ENGINE_REASONS = [
    "the node was shut down",
    "its node was stopped",
    "its node ended without settling",
    "its VM was suspended to move to another node",
    "could not restore its checkpoint",
]


def report_exit(tmp_path, cause, reason):
    """Returns what a cluster node tells its reconciler about a killed VM job."""
    row = MagicMock(id="id", fence=1, folder="", result_streams=(), discount_ppm=0)
    member = MagicMock(wait_until=AsyncMock(), billing=AsyncMock())
    member.reconciler.jobs = {"job": row}
    member.reconciler.attempts = {"job": MagicMock(id="id")}
    member.vms = LocalVms(member, MagicMock(), tmp_path)
    status = process("job", 1, state="dead", outcome="killed", cause=cause, reason=reason)
    with patch("maxwell.cluster.jobs.local.AttemptJournal"):
        jobs = LocalJobs(
            member, MagicMock(), uploads=MagicMock(), journal_path=tmp_path / "journal"
        )
    asyncio.run(jobs._monitor("job", 1, MagicMock(process=status, has_ended=True)))
    return member.reconciler.on_exited.call_args.kwargs


@pytest.mark.parametrize("reason", ENGINE_REASONS)
def test_reason_does_not_change_how_a_killed_job_continues(tmp_path, reason):
    reported = report_exit(tmp_path, "kill_requested", reason)
    assert reported == report_exit(tmp_path, "kill_requested", "enough")
    assert not reported["is_lost"]
    assert ProcessEntry.has_failed.fget(
        MagicMock(exit_status=ExitStatus("killed", "kill_requested", reason))
    )


@pytest.mark.parametrize("cause", ["node_shutdown", "migrated"])
def test_cause_does_change_it(tmp_path, cause):
    reported = report_exit(tmp_path, cause, "enough")
    assert (reported["is_lost"], reported["has_failed"]) == (True, False)
