"""Reserves cluster-wide names for pinned processes, which run only on this node.

The names are published in the node's row, so peers need no request to check one. If two nodes claim
a name, the earlier write wins.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.errors import MaxwellError
from maxwell.serve import verbs

if TYPE_CHECKING:
    from maxwell.cluster.member import Member
    from maxwell.serve.api import Change
    from maxwell.serve.http.engine import Engine

BOUND_MAX: Final = 64
"""Maximum names in a node's row. Above this, peers query the node instead."""
SAID_S: Final = 3.0


class Bound:
    """Tracks pinned processes and publishes their names to the cluster."""

    def __init__(self, member: Member, engine: Engine) -> None:
        self._member = member
        self._engine = engine
        self._living: set[str] = set()
        """All processes of this node, jobs included."""
        self._wanted: set[str] = set()
        """Names claimed by submissions in progress."""

    async def begin(self) -> None:
        """Loads the engine's live processes and subscribes to changes."""
        early: list[Change] = []
        self._engine.on_change = early.append
        try:
            known = await self._engine.ask(verbs.Look(), verbs.Processes)
        except MaxwellError:
            return  # The node is stopping.
        self._living = {process.name for process in known.processes}
        for change in early:  # Replaying a change already in the snapshot is harmless.
            self._hear(change)
        self._engine.on_change = self._hear
        self._say()

    def is_living(self, name: str) -> bool:
        """Returns whether a live local process has this name."""
        return name in self._living

    async def claim(self, name: str) -> bool:
        """Publishes a name claim and returns whether it won. Always follow with `release`."""
        self._wanted.add(name)
        self._say()
        core = self._member.core

        def is_said() -> bool:
            row = core.nodes.get(core.name)
            return row is not None and (row.bound is None or name in row.bound)

        if core.holds(self._member.now_ms()):  # Without a lease, peers cannot see the claim.
            await self._member.until(is_said, within_s=SAID_S)
        other, job = core.bound.get(name), core.jobs.get(name)
        return (other is None or other.node == core.name) and (job is None or job.state == "ended")

    def release(self, name: str) -> None:
        """Drops a name claim once its submission has succeeded or failed."""
        self._wanted.discard(name)
        self._say()

    def _hear(self, change: Change) -> None:
        if change.change == "ended":
            self._living.discard(change.process.name)
        else:
            self._living.add(change.process.name)
        self._say()

    def _say(self) -> None:
        """Publishes added names immediately, and removals with the next heartbeat."""
        core = self._member.core
        names = (self._living - core.guests.keys()) | self._wanted
        bound = tuple(sorted(names)) if len(names) <= BOUND_MAX else None
        before = core.figures.bound
        if bound != before:
            core.figures = replace(core.figures, bound=bound)
            if before is not None and (bound is None or not {*bound} <= {*before}):
                core.say()
                self._member.wake()
