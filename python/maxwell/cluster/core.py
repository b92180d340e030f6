"""What a node of a cluster does, decided without I/O: rows and times come in, actions go out.

A node runs jobs only while its lease lasts, which it counts from before it last said that it lives.
The others take them when they have not heard it for longer than that, and say so in its row first:
then it must begin a new epoch, and take back job by job what is still its own. Every change of a
row names the revision that was seen, so that of two who want the same one wins.

The same code runs on real nodes and under a simulation of faults.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.actions import Action, Renew, Start, Stop
from maxwell.cluster.known import Guest, Seen
from maxwell.cluster.offering import Offering
from maxwell.cluster.rows import LEASE_MS, JobRow
from maxwell.cluster.told import refusal_text, taken

if TYPE_CHECKING:
    from maxwell.records.job_usage import JobUsage

RETRY_MS: Final = 500
SHORT_MS: Final = 500
"""What ends sooner at its home is never written as running: that would cost as much as its end."""
_WITHDRAWN: Final = (
    '{"code":"MX2030","message":"the cluster did not answer when it was submitted",'
    '"hint":"submit it again"}'
)


class Core(Offering):
    """One node's part: it decides layer by layer, of which each knows those below."""

    _scanned_ms = 0
    """When all jobs were last looked at."""

    # What is heard.

    def adopt(self, name: str, job: str, fence: int) -> None:
        """Notes what an earlier life of this part has begun: it may be another node's by now."""
        self.guests[name] = Guest(job, fence, 0)

    def began(self, name: str, fence: int, pid: int) -> None:
        """Notes that a job runs here."""
        guest = self._guest(name, fence)
        if guest is not None and guest.state == "starting":
            guest.state, guest.pid = "running", pid

    def refused(self, name: str, fence: int, ending: str, *, is_final: bool) -> None:
        """Notes that a job cannot run here, or with `is_final` nowhere."""
        guest = self._guest(name, fence)
        if guest is not None and guest.state == "starting":
            guest.state, guest.ending, guest.is_final = "refused", ending, is_final

    def ended(
        self,
        name: str,
        fence: int,
        ending: str,
        *,
        is_lost: bool = False,
        is_final: bool = False,
        usage: JobUsage | None = None,
    ) -> None:
        """Notes that what ran here for a job has ended.

        Args:
            name: of the job.
            fence: of its life.
            ending: how, as JSON.
            is_lost: whether it ended with its core or its node.
            is_final: whether somebody wanted its end, or it exhausted a lifetime limit.
            usage: of all its attempts, if known.
        """
        guest = self._guest(name, fence)
        if guest is not None:
            guest.state, guest.ending, guest.is_lost = "ended", ending, is_lost
            guest.is_final |= is_final
            guest.usage = usage

    def move(self, name: str, target: str) -> bool:
        """Has a job go elsewhere; returns whether it may: who is never started again stays."""
        row, guest = self.jobs.get(name), self.guests.get(name)
        if row is None or guest is None or guest.state != "running" or row.restart == "never":
            return False
        guest.target = target
        self._look.add(name)
        return bool(guest.target)

    def stay(self) -> None:
        """Lets jobs stay that have not begun to move."""
        for guest in self.guests.values():
            if not guest.is_stopping:
                guest.target = ""

    def begun(self, row: JobRow) -> JobRow:
        """Returns a job's row with what this node knows of it, and has not written yet."""
        guest = self.guests.get(row.name)
        if row.state != "reserved" or guest is None or not guest.is_for(row) or not guest.pid:
            return row
        return replace(_begun(row, guest), state="running")

    def _guest(self, name: str, fence: int) -> Guest | None:
        guest = self.guests.get(name)
        self._look.add(name)
        return guest if guest is not None and guest.fence == fence else None

    # What is done.

    def turn(self, now_ms: int) -> list[Action]:
        """Returns what is to be done now."""
        actions: list[Action] = []
        self._pass(now_ms)
        self._keep_lease(now_ms, actions)
        if now_ms - self._scanned_ms >= 1_000:
            self._scanned_ms = now_ms
            self._fence_silent(now_ms, actions)
            self._look.update(name for name, job in self.jobs.items() if job.state != "ended")
            self._look.update(self.guests, self._remembered)
        looked, self._look = self._look, set()
        for name in sorted(looked):
            failed = self._failed.get(name)
            if failed is not None:
                is_same = failed.revision == self._job_seen.get(name, Seen(0, 0)).revision
                if is_same and 0 <= now_ms - failed.at_ms < RETRY_MS:
                    self._look.add(name)
                    continue
                del self._failed[name]
            if ("job", name) not in self._busy:
                self._judge(name, now_ms, actions)
        return actions

    # Jobs.

    def _judge(self, name: str, now_ms: int, actions: list[Action]) -> None:
        row, guest = self.jobs.get(name), self.guests.get(name)
        if name in self._remembered:
            self._remind(name, now_ms, actions)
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
            self._let_go(name, guest, actions)
            if name in self.guests:
                return
            guest = None
        if row is not None and row.state != "ended" and self.holds(now_ms):
            if row.node == self.name and row.state in ("reserved", "running"):
                self._own(row, guest, now_ms, actions)
            elif now_ms < self._calm_ms:
                pass
            elif row.state == "waiting":
                self._place(row, now_ms, actions)
            else:
                self._take_over(row, now_ms, actions)
        if ("job", name) not in self._busy:
            self._amend(name, row, actions)

    def _remind(self, name: str, now_ms: int, actions: list[Action]) -> None:
        """Writes again what the engine has forgotten of a job, once all rows were heard."""
        if now_ms > self._calm_ms - LEASE_MS:
            self._write(self._remembered[name], actions)

    def _amend(self, name: str, row: JobRow | None, actions: list[Action]) -> None:
        """Writes what somebody wanted changed, if nothing else was to be written."""
        changes = self._amendments.get(name, [])
        changed = row
        for change in changes:
            changed = None if changed is None else change(changed)
        if changed is None or changed == row:
            self._amendments.pop(name, None)
        else:
            self._write(row if row is not None else changed, actions)

    def _let_go(self, name: str, guest: Guest, actions: list[Action]) -> None:
        """Ends what runs here for a job that is not this node's any more."""
        if guest.state in ("ended", "refused"):
            del self.guests[name]
        elif not guest.is_stopping:
            guest.is_stopping = True
            actions.append(Stop(name, guest.fence, "its job is another node's by now"))

    def _own(self, row: JobRow, guest: Guest | None, now_ms: int, actions: list[Action]) -> None:
        """Does what is to be done for a job of this node."""
        if row.epoch != self.epoch:
            # It was this node's before a gap, and nobody has taken it.
            self._write(replace(row, epoch=self.epoch), actions)
        elif guest is None and self._is_taken_from(row):
            self._write(replace(row, state="ended", ending=refusal_text(taken(row.name))), actions)
        elif guest is None:
            self._sent[self.name] = max(0, self._sent.get(self.name, 0) - 1)
            epoch = row.epoch if row.state == "reserved" else 0
            self.guests[row.name] = Guest(row.id, row.fence, epoch)
            actions.append(Start(row))
        elif guest.state == "refused":
            if guest.is_final:
                self._write(self._over(row, guest), actions)
            else:
                refused = (*row.refused, self.name)
                row = replace(_unspent(row), refused=refused, reason=guest.ending)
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
                self._write(replace(_begun(row, guest), state="running"), actions)
            elif guest.target and not guest.is_stopping:
                guest.is_stopping = True
                actions.append(Stop(row.name, guest.fence, f"it moves to node {guest.target}"))

    def _settle(self, row: JobRow, guest: Guest, actions: list[Action]) -> None:
        """Writes how a job ended, or that it is to live again."""
        row = _begun(row, guest)
        lives_again = {
            "never": False,
            "lost": guest.is_lost or bool(guest.target),
            "always": True,
        }[row.restart]
        if lives_again and not guest.is_final:
            row = replace(row, refused=(), reason="", usage=guest.usage or row.usage)
            self._offer(row, actions, target=guest.target)
        else:
            self._write(self._over(row, guest), actions)

    def _over(self, row: JobRow, guest: Guest) -> JobRow:
        return replace(row, state="ended", ending=guest.ending, refused=(), reason="")

    def _is_taken_from(self, row: JobRow) -> bool:
        """Returns whether a process had a new job's name first that is bound to another node."""
        bound = self.bound.get(row.name)
        return (
            bound is not None
            and row.fence == 1
            and row.state == "reserved"
            and bound.node != self.name
            and bound.revision < self._job_seen[row.name].revision
        )


def _unspent(row: JobRow) -> JobRow:
    """Returns a job whose life did not begin: what pays for it pays for the next one."""
    if not row.lives or row.lives[-1].fence != row.fence:
        return row
    return replace(row, lives=row.lives[:-1], grants=(row.lives[-1].grant, *row.grants))


def _begun(row: JobRow, guest: Guest) -> JobRow:
    """Returns a job with the number by which this node knows its process."""
    lives = tuple(
        replace(life, pid=guest.pid) if life.fence == row.fence else life for life in row.lives
    )
    return replace(row, pid=guest.pid, lives=lives)
