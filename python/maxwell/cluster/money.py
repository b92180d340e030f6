"""What jobs cost that run away from home.

A joule can be drawn at one node alone, so its credits stay there: the node that runs a job pays for
it as for its own processes. The job's home has set as much apart before, in a grant, and at the end
of that life takes off what was paid, once.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.errors import MaxwellError, NodeError, choices_hint
from maxwell.serve import verbs

if TYPE_CHECKING:
    from maxwell.cluster.actions import Amendment
    from maxwell.cluster.member import Member
    from maxwell.cluster.rows import JobRow, Life
    from maxwell.serve.http.engine import Engine

LOOK_S: Final = 1.0
LASTS_S: Final = 366 * 86_400
"""Energy for a life comes back after so long when nobody sends a bill for it."""
HOLDER: Final = "cluster"


class Bill(msgspec.Struct, frozen=True):
    """What a node asks of a job's home."""

    grant: str
    credits: int


class Money:
    """Sets energy apart, sends bills and pays them.

    Args:
        member: the node.
        engine: its ledger.
    """

    def __init__(self, member: Member, engine: Engine) -> None:
        self._member = member
        self._engine = engine
        self._made: dict[str, str] = {}
        """What is set apart for the next life of each job, by its id: the engine may forget it."""

    async def check(self, account: str) -> None:
        """Sees whether an account is at this node.

        Raises:
            NodeError: MX2002 when it is not.
        """
        if account == verbs.DEFAULT_ACCOUNT:
            return
        known = (await self._engine.ask(verbs.Accounts(), verbs.AccountList)).accounts
        names = [one.name for one in known]
        if account not in names:
            raise NodeError(
                f"no account {account!r}", code="MX2002", hint=choices_hint(account, names)
            )

    async def set_apart(self, account: str, credits: int) -> str:
        """Sets energy for one life apart; returns the id of its grant.

        Raises:
            InsufficientEnergy: MX1301 when the account holds less.
        """
        asked = verbs.MakeGrant(credits, HOLDER, account, LASTS_S)
        return (await self._engine.ask(asked, verbs.GrantMade)).made.grant.id

    async def release(self, grant: str) -> None:
        """Takes energy back that was set apart and that nothing was drawn from."""
        await self._engine.ask(verbs.Settle(grant, 0), verbs.GrantList)

    async def pay(self, bill: Bill) -> None:
        """Pays a bill of another node; a second time it costs nothing."""
        self._made = {job: grant for job, grant in self._made.items() if grant != bill.grant}
        await self._engine.ask(verbs.Settle(bill.grant, bill.credits), verbs.GrantList)

    async def bill(self, row: JobRow, credits: int) -> None:
        """Has a job's home pay for the life that is over; later when it does not answer."""
        for life in row.lives:
            if life.fence == row.fence:
                await self._send(row, life, credits)

    async def _send(self, row: JobRow, life: Life, credits: int) -> None:
        relay, parts = self._member.relay, [(life.grant, row.funds)]
        parts += [(gift.grant, gift.credits) for gift in life.gifts]
        # Top-ups and model calls can exceed what was reserved; the first part carries the excess.
        parts[0] = life.grant, max(row.funds, credits - sum(gift.credits for gift in life.gifts))
        try:
            for grant, held in parts:  # equal ones whenever it is sent: each is paid once
                part = min(credits, held)
                credits -= part
                body = msgspec.json.encode(Bill(grant, part))
                await relay.ask(row.home, "POST", "/v1/cluster/bills", body, within_s=5)
        except MaxwellError:
            return
        self._member.core.amend(row.name, row.id, _without(life))

    async def keep(self) -> None:
        """Does what was left over: late bills, and energy that nobody needs."""
        while True:
            await asyncio.sleep(LOOK_S)
            with suppress(MaxwellError):  # the disk is full, or the node ends
                await self.look()

    async def look(self) -> None:
        """Does it once."""
        await self._bill_late()
        for row in list(self._member.jobs.values()):
            if row.home == self._member.name:
                await self._keep_home(row)

    async def _bill_late(self) -> None:
        """Bills lives that ended while nobody followed them, or whose home did not answer."""
        guests = self._member.core.guests
        late = [
            (row, life)
            for row in self._member.jobs.values()
            for life in row.lives
            if life.node == self._member.name
            and (row.state in ("waiting", "ended") or row.fence != life.fence)
            and (row.name not in guests or guests[row.name].fence != life.fence)
        ]
        if not late:
            return
        known = await self._engine.ask(verbs.Look(all=True), verbs.Processes)
        processes = {process.pid: process for process in known.processes}
        for row, life in late:
            process = processes.get(life.pid)
            if process is None or process.outcome is not None:
                await self._send(row, life, 0 if process is None else process.paid_credits)

    async def _keep_home(self, row: JobRow) -> None:
        """Sets energy apart for the next life of a job, and takes back what is left at its end."""
        core = self._member.core
        made = self._made.get(row.id, "")
        if row.state == "ended":
            for grant in {made, *row.grants} - {"", *(life.grant for life in row.lives)}:
                await self.release(grant)
            self._made.pop(row.id, None)
            if row.grants:
                core.amend(row.name, row.id, lambda row: replace(row, grants=()))
        elif row.grants:
            self._made[row.id] = row.grants[0]
        elif row.restart != "never" or row.state == "waiting":
            if made and made in {life.grant for life in row.lives}:
                made = ""
            if not made:
                made = self._made[row.id] = await self.set_apart(row.account, row.funds)
            core.amend(row.name, row.id, _with(made))


def _without(life: Life) -> Amendment:
    def change(row: JobRow) -> JobRow:
        return replace(row, lives=tuple(one for one in row.lives if one.fence != life.fence))

    return change


def _with(grant: str) -> Amendment:
    def change(row: JobRow) -> JobRow:
        used = (*row.grants, *(life.grant for life in row.lives))
        return row if grant in used or row.grants else replace(row, grants=(grant,))

    return change
