"""Reserves cluster-wide names for pinned processes, which run only on this node.

A pinned process takes its name by compare-and-set on the job row of that name, as a cluster job
does: it sets `superseded_on` to this node, in the row of a finished job or else in a placeholder.
Heartbeats list the names too, for processes that started without NATS.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.actions import WriteJob
from maxwell.cluster.core.state_schema import JobRow
from maxwell.config.job_options import SCHEMA_MIN
from maxwell.errors import MaxwellError
from maxwell.node.rpc import messages

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.records.api.models import Change

PINNED_NAMES_MAX: Final = 64
"""Maximum number of process names in a heartbeat."""
PUBLISH_TIMEOUT_S: Final = 3.0
NAMES_PATH: Final = "/v1/cluster/names/"


class PinnedProcesses:
    """Tracks processes that can run only on this node, and publishes their names to peers."""

    def __init__(
        self, member: MemberContext, engine: EngineClient, on_change: Callable[[Change], None]
    ) -> None:
        self._forward_change = on_change
        self._member = member
        self._engine = engine
        self.live_names: set[str] = set()
        """The names of all live processes on this node, including cluster jobs."""
        self._claimed: set[str] = set()
        """Names claimed by submissions in progress."""
        self._superseded: dict[str, JobRow] = {}
        """The rows that those names had before, until the process starts."""

    async def start(self) -> None:
        """Loads the engine's live processes and subscribes to changes."""
        buffered: list[Change] = []
        self._engine.on_change = buffered.append
        try:
            listing = await self._engine.request(messages.ListProcesses(), messages.ProcessList)
        except MaxwellError:
            return  # The node is stopping.
        self.live_names = {process.name for process in listing.processes}
        for change in buffered:  # Replaying a change already in the snapshot is harmless.
            self._on_change(change)
        self._engine.on_change = self._on_change
        self._publish()

    def is_live(self, name: str) -> bool:
        return name in self.live_names

    def is_used(self, name: str) -> bool:
        """Returns whether a live local process or a submission in progress has this name."""
        return name in self.live_names or name in self._claimed

    async def is_used_by_peer(self, name: str) -> bool:
        """Asks the peer that last took a name for a pinned process whether it still uses it."""
        members, row = self._member.reconciler.membership, self._member.jobs.get(name)
        claim = members.claim_of(name)  # A process that started without NATS has no row.
        nodes = {
            claim,
            members.ring.holder_of(row.superseded_on if row else ""),
        }
        for node in filter(members.ring.is_up, nodes - {members.name}):
            try:
                reply = await self._member.relay.request(
                    node, "GET", NAMES_PATH + name, timeout_s=PUBLISH_TIMEOUT_S
                )
            except MaxwellError:
                return True
            if reply.body == b"true":
                return True
        return False

    async def _take_row(self, name: str) -> bool:
        """Records in a name's row that this node uses it. Returns False if it is taken.

        A pinned process also starts without NATS, so a name counts as free if that fails.
        """
        member = self._member
        with suppress(MaxwellError, TimeoutError):
            async with asyncio.timeout(2 * PUBLISH_TIMEOUT_S):
                while member.reconciler.has_lease(member.now_ms()):
                    row = await member.rows.load_job(name)
                    revision = member.reconciler.revision_of(name)
                    if (row and row.state != "ended") or await self.is_used_by_peer(name):
                        return False
                    taken = replace(row or self._placeholder(name), superseded_on=member.name)
                    if await member.rows.write(WriteJob(taken, revision)):
                        if row is not None and name in self._claimed:
                            self._superseded[name] = row
                        break
                    await asyncio.sleep(0.05)
        return True

    def _placeholder(self, name: str) -> JobRow:
        id_, home = secrets.token_hex(16), self._member.name
        return JobRow(name=name, id=id_, home=home, work="", schema=SCHEMA_MIN, state="ended")

    async def claim(self, name: str) -> bool:
        """Tries to reserve a process name across the cluster, and returns whether it succeeded.

        Always call `release` afterwards.
        """
        self._claimed.add(name)
        self._publish()
        return await self._take_row(name)

    def release(self, name: str) -> None:
        """Drops a name claim once its submission has succeeded or failed."""
        self._claimed.discard(name)
        before = self._superseded.pop(name, None)
        if before is not None:  # No process was started, so the name keeps its earlier meaning.
            self._member.rows.amend(before, partial(self._given_back, before))
        self._publish()

    def _given_back(self, before: JobRow, row: JobRow) -> JobRow:
        is_unused = row.superseded_on == self._member.name and not self.is_used(row.name)
        return replace(row, superseded_on=before.superseded_on) if is_unused else row

    async def wait_superseded(self, names: list[str]) -> None:
        """Waits briefly until each name refers to the new pinned process, not to a finished job."""
        # A fleet file claims no names in advance.
        await asyncio.gather(*map(self._take_row, {*names} - self._claimed))
        await self._member.rows.wait_until(
            lambda: not any(map(self._is_shadowed, names)), timeout_s=PUBLISH_TIMEOUT_S
        )

    def _is_shadowed(self, name: str) -> bool:
        row = self._member.jobs.get(name)
        return row is not None and row.state == "ended" and row.superseded_on != self._member.name

    def _supersede_job(self, name: str) -> None:
        """Records that a pinned process has reused a finished job's name.

        The job's row is not deleted, because billing and result delivery may still require it.
        """
        member = self._member
        attempt = member.reconciler.attempts.get(name)
        is_pinned = attempt is None or attempt.state in ("ended", "refused")
        if is_pinned and self._is_shadowed(name):
            member.rows.amend(member.jobs[name], partial(replace, superseded_on=member.name))

    def _on_change(self, change: Change) -> None:
        self._forward_change(change)
        if change.change == "submitted":
            self._superseded.pop(change.process.name, None)
            self._supersede_job(change.process.name)
        if change.change == "ended":
            self.live_names.discard(change.process.name)
        else:
            self.live_names.add(change.process.name)
        self._publish()

    def _publish(self) -> None:
        """Puts the names in the next heartbeat."""
        reconciler = self._member.reconciler
        names = (self.live_names - reconciler.attempts.keys()) | self._claimed
        pinned = tuple(sorted(names)) if len(names) <= PINNED_NAMES_MAX else None
        reconciler.metrics = replace(reconciler.metrics, bound=pinned)
