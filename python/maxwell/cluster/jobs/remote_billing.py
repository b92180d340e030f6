"""Billing for jobs that run on a node other than their home node, which holds the paying account.

Credits represent one node's energy and never leave that node. The executing node funds a job like
any local process. The node that holds the account reserves the same amount beforehand, and deducts
the actual cost exactly once when the attempt ends. Model calls use none of the executing node's
energy, so the account pays for each of them directly; see `call_reports`.

The credits that are set aside for one attempt are a share; see `node.services.reservations`. Rows
and messages have the IDs of shares in fields that are named `grant` or `grants`. `row.lives` lists
the unpaid attempts, each numbered by its `fence`. One that has `used` holds an undelivered bill.

For each job of its accounts, a node keeps one share ready while the job may need one, refunds that
when the job ends, and pays undelivered bills. `_is_due` finds that work, and `_maintain` does it.
The ready share is in `_next_shares` and in `row.grants`, until a claim moves it to `row.lives`.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.cluster.core.assignment import TOO_HOT
from maxwell.cluster.core.job_status import encode_error, lost_row
from maxwell.cluster.jobs.bill_delivery import BillSender, bills_of, without_attempt
from maxwell.cluster.jobs.reservation_client import INSUFFICIENT_FUNDS, ReservationClient
from maxwell.config.account_names import join_account, split_account
from maxwell.errors import MaxwellError, NodeError, choices_hint
from maxwell.node.rpc import messages
from maxwell.node.rpc.batch_messages import CallAnswers, Shares
from maxwell.node.services.reservations import HOLDER
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable

    from maxwell.cluster.core.actions import Amendment
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.config import ProcessConfig
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.node.rpc.batch_messages import Bill, ExtendGrant, ReportCalls
    from maxwell.records.api.models import Account
    from maxwell.util.clock import Clock

POLL_INTERVAL_S: Final = 1.0
WRITE_TIMEOUT_S: Final = 10.0
SHORT_ACCOUNT_MS: Final = 10_000
"""How long a batch's running jobs wait after their account could not fund their next attempts.

Its income then goes to new jobs first, and the rest is reserved in one write of the ledger.
"""
AMPLE_FUNDS: Final = 10
"""A job starting on its home node keeps its share if the balance is this many times its funds."""


class _NextShare(NamedTuple):
    """The share of a job's next attempt, and the home of the account that it came from."""

    home: str
    id: str


class RemoteBilling:
    """Keeps credits reserved for the jobs of the accounts that this node holds, and pays for them.

    Attributes:
        shares: reserves and settles credits in the engine.
    """

    def __init__(self, member: MemberContext, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine
        self.shares: Final = ReservationClient(member, engine)
        self._sender = BillSender(member, engine)
        self._next_shares: dict[str, _NextShare] = {}
        """The share of each job's next attempt, by job ID.

        This copy is used if JetStream loses the one in the job's row.
        """
        self._held: dict[str, Callable[[], Awaitable[bool]]] = {}
        """The conditions passed to `release_when`, by share."""
        self._long_running: set[str] = set()
        """The IDs of the jobs that were already running at the previous poll."""
        self._short_until_ms: dict[str, int] = {}  # By account; see `SHORT_ACCOUNT_MS`.
        self._starting: set[str] = set()  # The IDs of the jobs that are inside `funding`.
        self._urgent: set[str] = set()
        """The names of the jobs that cannot wait for the next poll."""
        self._due = member.reconciler.due_jobs()
        self._wakeup = asyncio.Event()
        member.job_listeners.append(self._on_row)

    def holds(self, home: str) -> bool:
        """Returns whether this node has a lease, and a home's accounts and jobs."""
        member = self._member
        has_lease = member.reconciler.has_lease(member.now_ms())
        return has_lease and member.ledger.holds(home) and member.has_jobs_of(home)

    @property
    def homes(self) -> set[str]:
        """The homes for which `holds` is true."""
        adopted = self._member.reconciler.metrics.adopted
        return set(filter(self.holds, (self._member.name, *adopted)))

    async def check_account(self, account: str) -> None:
        """Raises `NodeError` (MX2002) unless an account exists on this node."""
        if account == messages.DEFAULT_ACCOUNT:
            return
        names = [item.name for item in await self._accounts()]
        if account not in names:
            raise NodeError(
                f"account {account!r} not found", code="MX2002", hint=choices_hint(account, names)
            )

    async def balance(self, account: str) -> int:
        """Returns the credits of an account on this node, or 0 if it does not exist."""
        return sum(item.balance_credits for item in await self._sources(account))

    async def _accounts(self) -> list[Account]:
        return (await self._engine.request(messages.ListAccounts(), messages.AccountList)).accounts

    async def _sources(self, account: str) -> list[Account]:
        """Returns an account, and the one that funds it if it has only a dollar limit."""
        accounts, names = await self._accounts(), {account}
        if any(item.name == account and item.is_dollar_only for item in accounts):
            names.add(join_account(messages.DEFAULT_ACCOUNT, split_account(account).home))
        return [item for item in accounts if item.name in names]

    async def has_daily_limit(self, account: str) -> bool:
        return any(
            item.name == account and item.daily_spend_max_microusd is not None
            for item in await self._accounts()
        )

    async def expects_credits(self, account: str) -> bool:
        """Returns whether an account has income, or a home that may return with more credits."""
        if split_account(account).home in self._member.reconciler.members:
            return True
        return any(item.share_ppm for item in await self._sources(account))

    async def share_credits(self, job: ProcessConfig) -> int:
        """Returns the credits to reserve for each attempt of a job on another node."""
        if not job.funding.has_working_balance:
            return job.funds_uj
        return (await self._engine.request(messages.SizeShare(job), messages.ShareSize)).credits

    async def extend(self, request: ExtendGrant) -> Shares:
        """Extends a share, and returns it unless it has ended."""
        return await self._engine.request(request, Shares)

    async def release(self, share: str) -> None:
        await self.shares.release([share])

    def release_when(self, share: str, is_unused: Callable[[], Awaitable[bool]]) -> None:
        """Refunds a share once no peer can spend it, unless a bill has settled it by then.

        An unconfirmed write may still show the share to peers, and a bill for a refunded
        share charges nothing.
        """
        self._held[share] = is_unused

    async def pay(self, *bills: Bill, home: str = "") -> None:
        """Pays bills from the accounts of `home`, by default this node's. Idempotent.

        Raises:
            NodeError: MX2031 if this node does not hold those accounts.
        """
        await self.shares.settle(self._require_held(home), list(bills))

    async def approve(self, request: ReportCalls) -> CallAnswers:
        """Answers a peer's reports on model calls. Raises the same error as `pay`."""
        home = "" if self._require_held(request.home) == self._member.name else request.home
        return await self._engine.request(replace(request, home=home), CallAnswers)

    def _require_held(self, home: str) -> str:
        name = self._member.name
        home = home or name
        if not self._member.ledger.holds(home):
            raise NodeError(f"node {name} does not hold the accounts of {home}", code="MX2031")
        return home

    # Attempts on this node.

    @asynccontextmanager
    async def funding(self, row: JobRow) -> AsyncGenerator[None]:
        """Keeps a job's funds available while the job starts on its home node.

        There, the account pays directly. If it is short, the job's share is refunded first.
        """
        if row.home != self._member.name:
            yield
            return
        funds = Counter({row.account: row.funds})
        self.shares.starting_credits += funds
        self._starting.add(row.id)
        try:
            if row.grants:
                self._next_shares.setdefault(row.id, _NextShare(row.home, row.grants[0]))
                self._due.add(row.id, row.name)
                balance = await self.balance(row.account)
                if balance < AMPLE_FUNDS * self.shares.starting_credits[row.account]:
                    await self._take_back(row)
            yield
        finally:
            self._starting.discard(row.id)
            self.shares.starting_credits -= funds

    async def _take_back(self, row: JobRow) -> None:
        """Removes the shares from the row of a job that this node has claimed, and refunds them."""
        member = self._member

        def is_removed() -> bool:
            now = member.jobs.get(row.name, row)
            return (now.id, now.fence, now.grants) == (row.id, row.fence, ())

        member.rows.amend(
            row, lambda now: replace(now, grants=()) if now.fence == row.fence else now
        )
        if not await member.rows.wait_until(is_removed, timeout_s=WRITE_TIMEOUT_S, job=row.name):
            raise NodeError(f"cluster request timed out: {row.name!r} has no funds", code="MX2030")
        self._next_shares.pop(row.id, None)
        await self.shares.release(row.grants)

    async def bill(self, row: JobRow, pid: int) -> None:
        """Bills a finished attempt. `poll` retries failures."""
        for attempt in row.lives:
            if attempt.fence == row.fence:
                await self._sender.send(row, attempt, pid)
        if len(row.grants) == 1 and self._remembers_share_of(row):
            # This node remembers the share, so the final write can already drop it.
            self._member.reconciler.amend(row.name, row.id, _without_unused_shares)

    # The jobs of the accounts that this node holds.

    def _next_share_id(self, row: JobRow) -> str:
        """Returns the share that this node remembers for a job, or an empty string."""
        share = self._next_shares.get(row.id)
        return "" if share is None else share.id

    def _remembers_share_of(self, row: JobRow) -> bool:
        return self._next_shares.get(row.id) == _NextShare(row.home, row.grants[0])

    def _on_row(self, name: str) -> None:
        row = self._member.jobs.get(name)
        if row is None:
            return
        has_refund = row.state == "ended" and (row.grants or row.id in self._next_shares)
        is_unfunded = row.state == "waiting" and not row.grants
        if (has_refund and not row.batch) or is_unfunded or any(one.used for one in row.lives):
            self._urgent.add(name)
            self._wakeup.set()

    async def run(self) -> None:
        """Retries unpaid bills and maintains shares."""
        loop = asyncio.get_running_loop()
        while True:
            poll_at_s = loop.time() + until_tick_s(POLL_INTERVAL_S)
            while loop.time() < poll_at_s:
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(poll_at_s):
                        await self._wakeup.wait()
                self._wakeup.clear()
                names, self._urgent = self._urgent, set()
                await self._maintain_all(filter(None, map(self._member.jobs.get, names)))
            with suppress(MaxwellError):  # The disk is full or the node is stopping.
                await self.poll()

    async def poll(self) -> None:
        homes = self.homes
        due = self._due.take()
        self.shares.keep_only(homes)
        now_ms = self._member.now_ms()
        self._short_until_ms = {a: ms for a, ms in self._short_until_ms.items() if ms > now_ms}
        # A new job replaces the row of a finished job with the same name.
        gone = [job for job, row in due.items() if row is None and job in self._next_shares]
        unused = [self._next_shares.pop(job) for job in gone]
        rows = [row for row in due.values() if row]
        await self._maintain_all(rows)
        self._long_running.difference_update(due)
        self._long_running.update(row.id for row in rows if row.state == "running")
        for row in rows:
            has_old_bill = any(attempt.fence != row.fence for attempt in row.lives)
            has_work = has_old_bill or self._is_due(row) or self._awaits_income(row)
            if row.state != "running" or has_work:
                self._due.add(row.id, row.name)
        await self._sender.send_overdue([row.name for row in rows])
        await self._release_abandoned(unused)
        for home in filter(self.holds, homes):
            if self.shares.is_sweep_due(home):
                pending = [*self._held, *(share.id for share in self._next_shares.values())]
                await self.shares.sweep(home, pending)

    async def _release_abandoned(self, unused: list[_NextShare]) -> None:
        """Refunds shares that no job's row refers to."""
        await self.shares.release([share.id for share in unused if self.holds(share.home)])
        for share, is_unused in list(self._held.items()):
            if await is_unused():
                await self.release(share)
                del self._held[share]

    async def _maintain_all(self, rows: Iterable[JobRow]) -> None:
        """Works on the rows concurrently, so that their requests share transactions."""
        homes = self.homes
        if due := [row.name for row in rows if row.home in homes and self._is_due(row)]:
            await asyncio.gather(*map(self._maintain, due))
            self._member.rows.wake()

    def _is_due(self, row: JobRow) -> bool:
        if any(attempt.used or self._is_removed(attempt.node) for attempt in row.lives):
            return True
        if row.state == "ended":
            return bool(row.grants) or row.id in self._next_shares
        if self._is_stranded(row):
            return True
        if not row.grants:
            return self._must_reserve(row)
        is_new_batch_job = bool(row.batch) and not row.fence
        return not (is_new_batch_job or self._remembers_share_of(row))

    def _is_removed(self, name: str) -> bool:
        node = self._member.reconciler.nodes.get(name)
        return node is not None and node.is_removed

    def _is_stranded(self, row: JobRow) -> bool:
        """Returns whether a job waits for a node that will not return."""
        return row.is_claimed and row.restart == "never" and self._is_removed(row.node)

    async def _maintain(self, name: str) -> None:
        reconciler = self._member.reconciler
        if (row := self._member.jobs.get(name)) is None:
            return
        with suppress(MaxwellError):  # The next pass retries this job.
            if self._is_stranded(row):
                reconciler.amend(name, row.id, _as_lost(row.fence, self._member.clock))
            elif row.state == "ended":
                await self.refund([row])
            elif row.id not in self._starting:
                await self._reserve_next(row)
        for attempt in row.lives:
            # The CPU time of an attempt that a removed node never billed is unknown, and waived.
            if attempt.used or self._is_removed(attempt.node):
                with suppress(MaxwellError):
                    await self.pay(*bills_of(row, attempt), home=row.home)
                    reconciler.amend(name, row.id, without_attempt(attempt))

    async def refund(self, rows: list[JobRow]) -> None:
        """Refunds the unused shares of those jobs that have ended."""
        rows = [row for row in rows if row.state == "ended"]
        unused: set[str] = set()
        for row in rows:
            used = {attempt.grant for attempt in row.lives}
            unused |= {self._next_share_id(row), *row.grants} - used
        unused.discard("")
        await self.shares.release(unused)
        for row in rows:
            self._next_shares.pop(row.id, None)
            if row.grants:
                self._member.reconciler.amend(row.name, row.id, _without_unused_shares)

    async def _reserve_next(self, row: JobRow) -> None:
        """Keeps one share reserved for a job's next attempt, if it needs one."""
        reconciler = self._member.reconciler
        share = self._next_share_id(row)
        used = {attempt.grant for attempt in row.lives}
        if row.grants:
            if share not in {"", *row.grants, *used}:
                # An attempt that failed to start may have returned its share first.
                await self.release(share)
            self._next_shares[row.id] = _NextShare(row.home, row.grants[0])
        elif self._must_reserve(row):
            if not share or share in used or not await self.shares.is_open(share):
                share = await self._reserve_or_end(row)
                self._next_shares[row.id] = _NextShare(row.home, share)
            reconciler.amend(row.name, row.id, self._add_share(share, row.fence))

    def _must_reserve(self, row: JobRow) -> bool:
        return self._needs_share(row) and not self._awaits_income(row)

    def _awaits_income(self, row: JobRow) -> bool:
        """Returns whether a batch's running job goes without a share; see `SHORT_ACCOUNT_MS`."""
        reconciler = self._member.reconciler
        is_short = reconciler.account_of(row) in self._short_until_ms
        # A job that has to leave its node needs a share at once.
        is_staying = row.state == "running" and not self._is_evacuating(row.node)
        return bool(row.batch) and not row.grants and is_short and is_staying

    async def _reserve_or_end(self, row: JobRow) -> str:
        """Reserves a share, and ends a job whose account can never pay for its restart."""
        reconciler = self._member.reconciler
        account = reconciler.account_of(row)
        reserve = self.shares.reserve_with_others if row.batch else self.shares.reserve
        try:
            return await reserve(account, row.funds)
        except MaxwellError as error:
            if error.code == INSUFFICIENT_FUNDS:
                self._short_until_ms.setdefault(account, self._member.now_ms() + SHORT_ACCOUNT_MS)
            is_restart = row.state == "waiting" and row.fence and row.vm_checkpoint is None
            is_short = is_restart and error.code == INSUFFICIENT_FUNDS
            if is_short and not await self._may_afford(account, row.funds):
                reconciler.amend(row.name, row.id, _as_failed(row.fence, error))
            raise

    async def _may_afford(self, account: str, credits: int) -> bool:
        """Returns whether an account has or expects credits, or has jobs that may return some."""
        reconciler = self._member.reconciler
        if any(
            (row.grants or row.lives or row.is_claimed) and reconciler.account_of(row) == account
            for row in reconciler.unsettled.values()
        ):
            return True
        # A new share is not in its job's row yet. The engine lists it among its grants.
        listed = await self._engine.request(messages.ListGrants(), messages.GrantList)
        if any((one.holder, one.account) == (HOLDER, account) for one in listed.grants):
            return True
        return any(
            item.name == account and (item.processes or item.balance_credits >= credits)
            for item in await self._accounts()
        ) or await self.expects_credits(account)

    def _add_share(self, share: str, fence: int) -> Amendment:
        def change(row: JobRow) -> JobRow:
            # An attempt after `fence` may have spent the share, or another holder refunded it.
            is_valid = row.fence == fence and row.state != "ended" and self.holds(row.home)
            return replace(row, grants=(share,)) if is_valid and not row.grants else row

        return change

    def _needs_share(self, row: JobRow) -> bool:
        """Returns whether a job may soon need credits on another node."""
        if row.state == "waiting":
            return True
        if row.batch and row.id not in self._long_running:
            return False  # Saves two row writes for each short job.
        if row.state == "reserved" and row.node == row.home:
            return False  # The current attempt gets its funds first.
        if row.restart != "never":
            return True
        if row.vm is None or not row.vm.is_implicit:
            return row.is_movable
        # Reserving earlier would halve the number of VMs that an account can start.
        return self._is_evacuating(row.node)

    def _is_evacuating(self, name: str) -> bool:
        node = self._member.reconciler.nodes.get(name)
        return node is not None and (node.state == "draining" or node.heat in TOO_HOT)


def _without_unused_shares(row: JobRow) -> JobRow:
    return replace(row, grants=()) if row.state == "ended" else row


def _as_failed(fence: int, error: MaxwellError) -> Amendment:
    def change(row: JobRow) -> JobRow:
        if (row.fence, row.state, row.grants) != (fence, "waiting", ()):
            return row
        return replace(row, state="ended", ending=encode_error(error), refused=(), reason="")

    return change


def _as_lost(fence: int, clock: Clock) -> Amendment:
    def change(row: JobRow) -> JobRow:
        if row.fence != fence or not row.is_claimed:
            return row
        return lost_row(row, f"node {row.node} was removed", clock)

    return change
