"""The cluster reconciler: a state machine that turns rows and time into actions.

A node runs jobs only while it holds a lease, measured from just before it sent its last confirmed
heartbeat. Once the lease expires, peers mark the node as fenced and then take over its jobs. A
fenced node must start a new epoch and reclaim each remaining job. Every write is a compare-and-set,
so only one of two competing writers succeeds.

The reconciler does no I/O, so the same code runs on real nodes and in the fault simulation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.actions import Action, Renew, Start, Stop
from maxwell.cluster.core.assignment import JobAssignment
from maxwell.cluster.core.job_status import encode_error, name_taken_error
from maxwell.cluster.core.rows import LEASE_MS, JobRow
from maxwell.cluster.core.state import LocalAttempt, ObservedRevision

if TYPE_CHECKING:
    from maxwell.records.job_usage import JobUsage

RETRY_MS: Final = 500
SHORT_MS: Final = 500
"""A job that finishes this quickly on its home node skips the `running` write."""
_WITHDRAWN: Final = (
    '{"code":"MX2030","message":"the cluster did not answer when it was submitted",'
    '"hint":"submit it again"}'
)


class Reconciler(JobAssignment):
    """Reconciles local jobs with cluster state, on top of leasing and job assignment."""

    _scanned_ms = 0
    """Time of the last full scan of jobs."""

    # Input events.

    def adopt(self, name: str, job: str, fence: int) -> None:
        """Tracks an attempt from before an API process restart; it may have been reassigned."""
        self.guests[name] = LocalAttempt(job, fence, 0)

    def on_started(self, name: str, fence: int, pid: int) -> None:
        """Records that an attempt has started on this node."""
        guest = self._guest(name, fence)
        if guest is not None and guest.state == "starting":
            guest.state, guest.pid = "running", pid

    def on_start_failed(self, name: str, fence: int, ending: str, *, is_final: bool) -> None:
        """Records a failed start. With `is_final`, the job is not retried on any node."""
        guest = self._guest(name, fence)
        if guest is not None and guest.state == "starting":
            guest.state, guest.ending, guest.is_final = "refused", ending, is_final

    def on_exited(
        self,
        name: str,
        fence: int,
        ending: str,
        *,
        is_lost: bool = False,
        is_final: bool = False,
        usage: JobUsage | None = None,
    ) -> None:
        """Records that a local attempt has ended.

        Args:
            name: the job name.
            fence: the attempt's fencing token.
            ending: the exit record, as JSON.
            is_lost: whether the attempt ended because its cell or node stopped.
            is_final: whether the job was killed or exhausted a lifetime limit.
            usage: the total across all attempts, if known.
        """
        guest = self._guest(name, fence)
        if guest is not None:
            guest.state, guest.ending, guest.is_lost = "ended", ending, is_lost
            guest.is_final |= is_final
            guest.usage = usage

    def move(self, name: str, target: str) -> bool:
        """Requests a migration; returns False unless the job is running and restartable."""
        row, guest = self.jobs.get(name), self.guests.get(name)
        if row is None or guest is None or guest.state != "running" or row.restart == "never":
            return False
        guest.target = target
        self._dirty.add(name)
        return bool(guest.target)

    def cancel_moves(self) -> None:
        """Cancels migrations that have not started."""
        for guest in self.guests.values():
            if not guest.is_stopping:
                guest.target = ""

    def with_local_state(self, row: JobRow) -> JobRow:
        """Returns a job's row, updated with a local start that is not yet published."""
        guest = self.guests.get(row.name)
        if row.state != "reserved" or guest is None or not guest.is_for(row) or not guest.pid:
            return row
        return replace(_with_pid(row, guest), state="running")

    def _guest(self, name: str, fence: int) -> LocalAttempt | None:
        guest = self.guests.get(name)
        self._dirty.add(name)
        return guest if guest is not None and guest.fence == fence else None

    # Reconciliation.

    def reconcile(self, now_ms: int) -> list[Action]:
        """Runs one reconciliation pass and returns the actions to execute."""
        actions: list[Action] = []
        self._advance_clock(now_ms)
        self._renew_lease(now_ms, actions)
        if now_ms - self._scanned_ms >= 1_000:
            self._scanned_ms = now_ms
            self._fence_silent(now_ms, actions)
            self._dirty.update(name for name, job in self.jobs.items() if job.state != "ended")
            self._dirty.update(self.guests, self._remembered)
        dirty, self._dirty = self._dirty, set()
        for name in sorted(dirty):
            failed = self._failed.get(name)
            if failed is not None:
                is_same = (
                    failed.revision == self._job_seen.get(name, ObservedRevision(0, 0)).revision
                )
                if is_same and 0 <= now_ms - failed.at_ms < RETRY_MS:
                    self._dirty.add(name)
                    continue
                del self._failed[name]
            if ("job", name) not in self._busy:
                self._reconcile_job(name, now_ms, actions)
        return actions

    # Jobs.

    def _reconcile_job(self, name: str, now_ms: int, actions: list[Action]) -> None:
        row, guest = self.jobs.get(name), self.guests.get(name)
        if name in self._remembered:
            self._restore_row(name, now_ms, actions)
            return
        if row is not None and row.id in self.withdrawn and row.state != "ended":
            self._write(replace(row, state="ended", ending=_WITHDRAWN, refused=()), actions)
            return
        if guest is not None and (
            row is None
            or not guest.is_for(row)
            or row.node != self.name
            or row.state in ("waiting", "ended")
        ):
            self._stop_unowned(name, guest, actions)
            if name in self.guests:
                return
            guest = None
        if row is not None and row.state != "ended" and self.holds(now_ms):
            if row.node == self.name and row.state in ("reserved", "running"):
                self._reconcile_owned(row, guest, now_ms, actions)
            elif now_ms < self._recovery_until_ms:
                pass
            elif row.state == "waiting":
                self._place(row, now_ms, actions)
            else:
                self._take_over(row, now_ms, actions)
        if ("job", name) not in self._busy:
            self._amend(name, row, actions)

    def _restore_row(self, name: str, now_ms: int, actions: list[Action]) -> None:
        """Rewrites a job row that JetStream lost, after allowing time for a resync."""
        if now_ms > self._recovery_until_ms - LEASE_MS:
            self._write(self._remembered[name], actions)

    def _amend(self, name: str, row: JobRow | None, actions: list[Action]) -> None:
        """Writes a job's pending amendments, or drops them if already applied."""
        changes = self._amendments.get(name, [])
        changed = row
        for change in changes:
            changed = None if changed is None else change(changed)
        if changed is None or changed == row:
            self._amendments.pop(name, None)
        else:
            self._write(row if row is not None else changed, actions)

    def _stop_unowned(self, name: str, guest: LocalAttempt, actions: list[Action]) -> None:
        """Stops the local attempt of a job that this node no longer owns."""
        if guest.state in ("ended", "refused"):
            del self.guests[name]
        elif not guest.is_stopping:
            guest.is_stopping = True
            actions.append(Stop(name, guest.fence, "its job is another node's by now"))

    def _reconcile_owned(
        self, row: JobRow, guest: LocalAttempt | None, now_ms: int, actions: list[Action]
    ) -> None:
        """Reconciles a job assigned to this node."""
        if row.epoch != self.epoch:
            # Reclaim a job from an earlier epoch that no peer has taken over.
            self._write(replace(row, epoch=self.epoch), actions)
        elif guest is None and self._has_name_conflict(row):
            self._write(
                replace(row, state="ended", ending=encode_error(name_taken_error(row.name))),
                actions,
            )
        elif guest is None:
            self._sent[self.name] = max(0, self._sent.get(self.name, 0) - 1)
            epoch = row.epoch if row.state == "reserved" else 0
            self.guests[row.name] = LocalAttempt(row.id, row.fence, epoch)
            actions.append(Start(row))
        elif guest.state == "refused":
            if guest.is_final:
                self._write(self._ended_row(row, guest), actions)
            else:
                refused = (*row.refused, self.name)
                row = replace(_with_grant_released(row), refused=refused, reason=guest.ending)
                self._offer(row, actions)
        elif guest.state == "ended":
            self._settle(row, guest, actions)
        elif guest.state == "running":
            if self.is_draining and not guest.target and row.restart != "never":
                guest.target = self._choice(row, but=self.name)
            if guest.epoch != self.epoch:
                guest.epoch = self.epoch
                actions.append(Renew(row.name, self.epoch))
            if guest.seen_ms is None:
                guest.seen_ms = now_ms
            is_short = row.home == self.name and now_ms - guest.seen_ms < SHORT_MS
            if row.state == "reserved" and not is_short:
                self._write(replace(_with_pid(row, guest), state="running"), actions)
            elif guest.target and not guest.is_stopping:
                guest.is_stopping = True
                actions.append(Stop(row.name, guest.fence, f"it moves to node {guest.target}"))

    def _settle(self, row: JobRow, guest: LocalAttempt, actions: list[Action]) -> None:
        """Marks a job as ended or reschedules it, according to its restart policy."""
        row = _with_pid(row, guest)
        should_restart = {
            "never": False,
            "lost": guest.is_lost or bool(guest.target),
            "always": True,
        }[row.restart]
        if should_restart and not guest.is_final:
            row = replace(row, refused=(), reason="", usage=guest.usage or row.usage)
            self._offer(row, actions, target=guest.target)
        else:
            self._write(self._ended_row(row, guest), actions)

    def _ended_row(self, row: JobRow, guest: LocalAttempt) -> JobRow:
        return replace(row, state="ended", ending=guest.ending, refused=(), reason="")

    def _has_name_conflict(self, row: JobRow) -> bool:
        """Returns whether a pinned process on a peer claimed a new job's name first."""
        bound = self.bound.get(row.name)
        return (
            bound is not None
            and row.fence == 1
            and row.state == "reserved"
            and bound.node != self.name
            and bound.revision < self._job_seen[row.name].revision
        )


def _with_grant_released(row: JobRow) -> JobRow:
    """Returns the row with an unstarted attempt's grant freed for the next attempt."""
    if not row.lives or row.lives[-1].fence != row.fence:
        return row
    return replace(row, lives=row.lives[:-1], grants=(row.lives[-1].grant, *row.grants))


def _with_pid(row: JobRow, guest: LocalAttempt) -> JobRow:
    """Returns the row with the local process ID filled in."""
    lives = tuple(
        replace(attempt, pid=guest.pid) if attempt.fence == row.fence else attempt
        for attempt in row.lives
    )
    return replace(row, pid=guest.pid, lives=lives)
