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
    from maxwell.cluster.jobs.context import MemberContext
    from maxwell.daemon.http.engine_client import EngineClient

PINNED_NAMES_MAX: Final = 64
"""Maximum names in a node's row. Above this, peers query the node instead."""
PUBLISH_TIMEOUT_S: Final = 3.0


class PinnedProcesses:
    """Tracks pinned processes and publishes their names to the cluster."""

    def __init__(self, member: MemberContext, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine
        self._living: set[str] = set()
        """The names of all live processes on this node, including cluster jobs."""
        self._claimed: set[str] = set()
        """Names claimed by submissions in progress."""

    async def start(self) -> None:
        """Loads the engine's live processes and subscribes to changes."""
        early: list[Change] = []
        self._engine.on_change = early.append
        try:
            known = await self._engine.request(messages.ListProcesses(), messages.ProcessList)
        except MaxwellError:
            return  # The node is stopping.
        self._living = {process.name for process in known.processes}
        for change in early:  # Replaying a change already in the snapshot is harmless.
            self._on_change(change)
        self._engine.on_change = self._on_change
        self._publish()

    def is_living(self, name: str) -> bool:
        """Returns whether a live local process has this name."""
        return name in self._living

    async def claim(self, name: str) -> bool:
        """Publishes a name claim and returns whether it won. Always follow with `release`."""
        self._claimed.add(name)
        self._publish()
        core = self._member.core

        def is_said() -> bool:
            row = core.nodes.get(core.name)
            return row is not None and (row.bound is None or name in row.bound)

        if core.holds(self._member.now_ms()):  # Without a lease, peers cannot see the claim.
            await self._member.until(is_said, within_s=PUBLISH_TIMEOUT_S)
        other, job = core.bound.get(name), core.jobs.get(name)
        return (other is None or other.node == core.name) and (job is None or job.state == "ended")

    def release(self, name: str) -> None:
        """Drops a name claim once its submission has succeeded or failed."""
        self._claimed.discard(name)
        self._publish()

    def _on_change(self, change: Change) -> None:
        if change.change == "ended":
            self._living.discard(change.process.name)
        else:
            self._living.add(change.process.name)
        self._publish()

    def _publish(self) -> None:
        """Publishes added names immediately, and removals with the next heartbeat."""
        core = self._member.core
        names = (self._living - core.guests.keys()) | self._claimed
        bound = tuple(sorted(names)) if len(names) <= PINNED_NAMES_MAX else None
        before = core.metrics.bound
        if bound != before:
            core.metrics = replace(core.metrics, bound=bound)
            if before is not None and (bound is None or not {*bound} <= {*before}):
                core.request_heartbeat()
                self._member.wake()
