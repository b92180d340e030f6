"""Registers jobs idempotently under unique names.

A write that times out may still create the row later. A failed submission is therefore *withdrawn*,
which ends such a row, and its reserved credits are kept until no write can refer to them.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.job_status import yields_to
from maxwell.errors import InsufficientEnergy, MaxwellError, NodeError
from maxwell.node.name_generator import NameGenerator
from maxwell.node.services.batches.queries import name_taken_error
from maxwell.util.shared_tasks import result_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Generator, Iterator

    from maxwell.cluster.core.actions import WriteJob
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.member import Member

REGISTER_TIMEOUT_S: Final = 20.0
"""A submission is rejected if the cluster store does not confirm it within this time."""
WRITE_RETRY_S: Final = 1.0
"""Delay before retrying an unconfirmed write."""
SEQUENTIAL_NAMES: Final = 16
NAMES_MAX: Final = 64
"""Maximum number of generated names to try for one job."""


def cluster_timeout_error(detail: str) -> NodeError:
    return NodeError(
        f"cluster request timed out: {detail}",
        code="MX2030",
        hint="check that the NATS server is running, then try again",
    )


def spread_out(candidates: Iterator[str], known: Container[str]) -> Iterator[str]:
    """Yields the names to try. Each costs a read, so it skips ahead if many are taken."""
    unknown = (name for name in candidates if name not in known)
    for tries in range(NAMES_MAX):
        yield next(islice(unknown, max(0, tries - SEQUENTIAL_NAMES) ** 3, None))


class JobRegistration:
    """Adds new jobs to the cluster store. `is_live` tells whether a live process has a name."""

    def __init__(self, member: Member, is_live: Callable[[str], Awaitable[bool]]) -> None:
        self._member = member
        self._is_live = is_live
        self._names = NameGenerator()
        self._pending: dict[str, asyncio.Task[JobRow]] = {}
        """Pending registrations by job ID, so that retries share one result."""

    async def register(self, row: JobRow, *, is_named: bool) -> JobRow:
        """Registers a job under an unused name and returns its row.

        Unless the job `is_named`, `row.name` is only the start of that name.

        Raises:
            NodeError: MX2005 if the name is taken, MX2030 if the cluster is unreachable, MX2034 if
                JetStream is full.
            InsufficientEnergy: MX1301 if the account cannot fund the job.
        """
        task = self._pending.get(row.id)
        if task is None:
            task = asyncio.ensure_future(self._register(row, is_named=is_named))
            self._pending[row.id] = task
            task.add_done_callback(lambda task: self._forget(row.id, task))
        return await result_of(task)

    def _forget(self, id_: str, task: asyncio.Task[JobRow]) -> None:
        del self._pending[id_]
        if not task.cancelled():
            task.exception()  # Mark it as retrieved; the client may have disconnected.

    async def _register(self, row: JobRow, *, is_named: bool) -> JobRow:
        reconciler, stem = self._member.reconciler, row.name
        failed_at = reconciler.withdrawn.pop(row.id, ())
        for existing in () if row.batch else reconciler.jobs.values():
            if existing.id == row.id:
                return existing
        registration = _PendingRegistration(self._member, row, failed_at)
        stored, names = None, spread_out(self._names.candidates(stem), reconciler.jobs)
        try:
            for name in (stem,) if is_named else names:
                existing = await self._member.rows.find_job(name)
                if existing is not None and existing.id == row.id:
                    stored = existing
                    return existing
                is_free = existing is None or (existing.state == "ended" and is_named)
                if is_free and not await self._is_live(name):
                    stored = await registration.write(name, existing)
                    if stored.id == row.id:
                        return stored
        finally:
            await registration.release_unused(stored)
        raise name_taken_error(stem)


class _PendingRegistration:
    """A job registration in progress. `failed_at` has the `made_at` of earlier tries."""

    def __init__(self, member: Member, row: JobRow, failed_at: tuple[str, ...]) -> None:
        self._member, self._row = member, row
        self._made_at = {*failed_at, row.made_at}
        self._deadline_ms = member.now_ms() + REGISTER_TIMEOUT_S * 1_000
        self._unconfirmed: WriteJob | None = None
        """The latest write that was sent without a confirmation, and so may still be applied."""

    async def write(self, name: str, before: JobRow | None) -> JobRow:
        """Tries to create the job's row under `name`, over `before`, and returns the stored row.

        The returned row belongs to another job if that job took the name first.

        Trying another name before the outcome is known could run the job twice.
        """
        member, reconciler = self._member, self._member.reconciler
        while member.now_ms() <= self._deadline_ms:
            with self._rejecting(name):
                target = await self._choose_target()
            seen = reconciler.jobs.get(name)
            if seen is not None and (before is None or _user_of(seen) != _user_of(before)):
                self._unconfirmed = None
                return seen
            if self._row.batch and not member.billing.holds(self._row.home):
                break  # Another node may be continuing the batch.
            self._check_can_settle(seen)
            action = reconciler.submit(replace(self._row, name=name), target)
            is_sent = action is not None and member.relay.is_connected
            with self._rejecting(name):
                if action is not None and await member.rows.write(action) is not None:
                    return action.row
            # The write conflicted or timed out; the row's next update shows the outcome.
            self._unconfirmed = action if is_sent else self._unconfirmed
            await member.rows.wait_until(
                lambda seen=seen: reconciler.jobs.get(name) is not seen,
                timeout_s=WRITE_RETRY_S,
                job=name,
            )
        if (seen := reconciler.jobs.get(name)) is not None and seen.id == self._row.id:
            return seen
        self._withdraw()
        raise cluster_timeout_error(f"{name!r} was not submitted")

    @contextmanager
    def _rejecting(self, name: str) -> Generator[None]:
        """Turns a failure to store something into a rejection of the job."""
        try:
            yield
        except NodeError as error:
            self._withdraw()  # An earlier write may still be applied.
            error.message += f": {name!r} was not submitted"
            raise

    async def _choose_target(self) -> str:
        """Returns the job's first node, and reserves its funds unless that is its home node."""
        member, row = self._member, self._row
        assignment = member.reconciler.assignment
        target = assignment.first_node(row)
        if target == row.home or row.grants:
            return target
        account = member.reconciler.account_of(row)
        try:
            grant = await member.billing.shares.reserve(account, row.funds)
        except InsufficientEnergy:
            local = member.reconciler.nodes.get(member.name)
            if row.gpus and local is not None and assignment.is_eligible(row, local):
                return member.name
            if assignment.choose_node(row) != member.name:
                raise
            return member.name  # The engine lets it wait for income, or rejects it.
        self._row = replace(row, grants=(grant,))
        return assignment.first_node(row) if target == member.name else target

    def _check_can_settle(self, earlier: JobRow | None) -> None:
        """Raises MX2005 if the name's last job needs a node that is down to finish."""
        if earlier is None or yields_to(earlier, self._row):
            return
        reconciler = self._member.reconciler
        needed = {attempt.node for attempt in earlier.lives if not attempt.used}
        needed |= {earlier.directory_node} if earlier.folder_at else set[str]()
        for name in sorted(needed & reconciler.members.keys()):
            if not reconciler.nodes[name].is_up:
                raise NodeError(
                    f"the bill or the results of the last job named {earlier.name!r} wait for "
                    f"node {name}, which is down",
                    code="MX2005",
                    hint=f"choose another name, start that node, or run `maxwell node rm {name}`",
                )

    def _withdraw(self) -> None:
        if not self._row.batch:  # A batch submits the same job again, perhaps on another node.
            self._member.reconciler.withdraw(self._row.id, *self._made_at)

    async def release_unused(self, stored: JobRow | None) -> None:
        """Refunds the credit reservation that was made for this job, unless its row needs it."""
        for grant in self._row.grants:
            if self._is_referenced(grant, stored):
                continue
            if self._unconfirmed is not None:
                is_unused = partial(self._is_abandoned, grant, self._unconfirmed)
                self._member.billing.release_when(grant, is_unused)
                continue
            with suppress(MaxwellError):  # The disk is full or the node is stopping.
                await self._member.billing.release(grant)

    async def _is_abandoned(self, grant: str, write: WriteJob) -> bool:
        """Returns whether `write` can no longer be applied, and no job has its reservation.

        The write may succeed for as long as the row's revision is unchanged, so this advances it.
        """
        name, reconciler = write.row.name, self._member.reconciler
        await self._member.rows.find_job(name)
        if reconciler.revision_of(name) in (0, write.last):
            await self._member.rows.invalidate_writes(name)
            return False
        return not self._is_referenced(grant, reconciler.jobs.get(name))

    def _is_referenced(self, grant: str, stored: JobRow | None) -> bool:
        if stored is None or stored.id != self._row.id:
            return False
        return grant in (*stored.grants, *(attempt.grant for attempt in stored.lives))


def _user_of(row: JobRow) -> tuple[str, str]:
    """Identifies the job or pinned process that last used a row's name."""
    return row.id, row.superseded_on
