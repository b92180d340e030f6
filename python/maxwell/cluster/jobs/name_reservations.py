"""Reserves cluster-wide names for pinned processes, which run only on this node.

The names are published in the node's row, so peers need no request to check one. If two nodes claim
a name, the earlier write wins.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.daemon.rpc import messages
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from maxwell.api.models import Change
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.daemon.http.engine_client import EngineClient

PINNED_NAMES_MAX: Final = 64
"""Maximum number of process names in a heartbeat. Above this, peers query the node instead."""
PUBLISH_TIMEOUT_S: Final = 3.0


class PinnedProcesses:
    """Tracks processes that can run only on this node, and publishes their names to peers."""

    def __init__(self, member: MemberContext, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine
        self._live_names: set[str] = set()
        """The names of all live processes on this node, including cluster jobs."""
        self._claimed: set[str] = set()
        """Names claimed by submissions in progress."""

    async def start(self) -> None:
        """Loads the engine's live processes and subscribes to changes."""
        buffered: list[Change] = []
        self._engine.on_change = buffered.append
        try:
            listing = await self._engine.request(messages.ListProcesses(), messages.ProcessList)
        except MaxwellError:
            return  # The node is stopping.
        self._live_names = {process.name for process in listing.processes}
        for change in buffered:  # Replaying a change already in the snapshot is harmless.
            self._on_change(change)
        self._engine.on_change = self._on_change
        self._publish()

    def is_live(self, name: str) -> bool:
        """Returns whether a live local process has this name."""
        return name in self._live_names

    async def holds(self, name: str) -> bool:
        """Returns whether a live process or a pending submission on this node uses `name`.

        If the name is unused but still published, sends a heartbeat and waits for the claim to
        disappear. Otherwise, peers would reject new jobs with that name until the next heartbeat.
        """
        reconciler = self._member.reconciler

        def is_used() -> bool:
            return name in self._live_names or name in self._claimed

        def is_current() -> bool:
            claim = reconciler.name_claims.get(name)
            return is_used() or claim is None or claim.node != reconciler.name

        if not is_current():
            reconciler.request_heartbeat()
            self._member.wake()
            await self._member.wait_until(is_current, timeout_s=PUBLISH_TIMEOUT_S)
        return is_used()

    async def claim(self, name: str) -> bool:
        """Tries to reserve a process name across the cluster, and returns whether it succeeded.

        Always call `release` afterwards.
        """
        self._claimed.add(name)
        self._publish()
        reconciler = self._member.reconciler

        def is_published() -> bool:
            row = reconciler.nodes.get(reconciler.name)
            return row is not None and (row.bound is None or name in row.bound)

        # Without a lease, peers cannot see the claim.
        if reconciler.has_lease(self._member.now_ms()):
            await self._member.wait_until(is_published, timeout_s=PUBLISH_TIMEOUT_S)
        other, job = reconciler.name_claims.get(name), reconciler.jobs.get(name)
        return (other is None or other.node == reconciler.name) and (
            job is None or job.state == "ended"
        )

    def release(self, name: str) -> None:
        """Drops a name claim once its submission has succeeded or failed."""
        self._claimed.discard(name)
        self._publish()

    async def wait_superseded(self, names: list[str]) -> None:
        """Waits briefly until each name refers to the new pinned process, not to a finished job."""
        await self._member.wait_until(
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
            member.reconciler.amend(
                name, member.jobs[name].id, lambda row: replace(row, superseded_on=member.name)
            )
            member.wake()

    def _on_change(self, change: Change) -> None:
        if change.change == "submitted":
            self._supersede_job(change.process.name)
        if change.change == "ended":
            self._live_names.discard(change.process.name)
        else:
            self._live_names.add(change.process.name)
        self._publish()

    def _publish(self) -> None:
        """Publishes added names immediately, and removals with the next heartbeat."""
        reconciler = self._member.reconciler
        names = (self._live_names - reconciler.attempts.keys()) | self._claimed
        pinned = tuple(sorted(names)) if len(names) <= PINNED_NAMES_MAX else None
        published = reconciler.metrics.bound
        if pinned != published:
            reconciler.metrics = replace(reconciler.metrics, bound=pinned)
            if published is not None and (pinned is None or not {*pinned} <= {*published}):
                reconciler.request_heartbeat()
                self._member.wake()
