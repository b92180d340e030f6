"""Makes sure that every node learns when a node's state or abilities change."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.cluster.core.actions import Action, Announce
from maxwell.cluster.core.membership import announced_part

if TYPE_CHECKING:
    from random import Random

    from maxwell.cluster.core.membership import Membership
    from maxwell.cluster.core.state_schema import NodeRow

REPAIR_MS: Final = 2_000
"""A missing announcement is made after one to two times this delay."""


class Announcements:
    """Compares each node's latest announcement with its row.

    The writer of a row announces it. If the writer fails first, or a delayed announcement replaces
    a newer one, any node that knows the row repairs that.
    """

    def __init__(self, members: Membership, rng: Random) -> None:
        self._members, self._rng = members, rng
        self._announced: dict[str, NodeRow] = {}
        self._due_ms: dict[str, int] = {}

    def on_announced(self, row: NodeRow, now_ms: int) -> None:
        """Records the announcement that the store holds for a cached node."""
        self._announced[row.name] = row
        self.check(row.name, now_ms)

    def check(self, name: str, now_ms: int, *, is_writer: bool = False) -> None:
        """Schedules an announcement if a node's row differs from the latest one."""
        row, announced = self._members.nodes[name], self._announced.get(name)
        if announced is row or (announced and announced_part(announced) == announced_part(row)):
            self._due_ms.pop(name, None)
        elif is_writer:
            self._due_ms[name] = now_ms
        elif name not in self._due_ms:
            self._due_ms[name] = self._repair_time(now_ms)

    def poll(self, now_ms: int, actions: list[Action]) -> None:
        """Queues the announcements that are due."""
        for name, due_ms in self._due_ms.items():
            if now_ms >= due_ms:
                self._due_ms[name] = self._repair_time(now_ms)
                actions.append(Announce(self._members.nodes[name], self._members.revisions[name]))

    def clear(self) -> None:
        """Forgets all announcements, after a rollback of the store."""
        self._announced.clear()
        self._due_ms.clear()

    def _repair_time(self, now_ms: int) -> int:
        return now_ms + self._rng.randrange(REPAIR_MS, 2 * REPAIR_MS)
