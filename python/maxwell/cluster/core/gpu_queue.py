"""Offers the jobs that need GPUs to nodes that advertise free cards, oldest job first.

These jobs bypass the work queue. Most nodes that pull from it may have no cards, and a node that
made room for one there would take no other job meanwhile.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.cluster.core.coordination import OFFER_TIMEOUT_MS, REOFFER_DELAY_MS

if TYPE_CHECKING:
    from maxwell.cluster.core.actions import Action
    from maxwell.cluster.core.assignment import JobAssignment
    from maxwell.cluster.core.job_cache import JobCache
    from maxwell.cluster.core.membership import Membership
    from maxwell.cluster.core.state_schema import JobRow


class GpuQueue:
    """Handles the waiting jobs that need cards.

    Attributes:
        needs_pass: whether jobs or free cards may have changed since the last `offer`.
    """

    def __init__(self, members: Membership, cache: JobCache, assignment: JobAssignment) -> None:
        self._members, self._cache, self._assignment = members, cache, assignment
        self._waiting: dict[str, dict[str, int]] = {}
        """The jobs that this node coordinates, and when each node last ignored their offers."""
        self.needs_pass = False

    def track(self, name: str, row: JobRow | None) -> None:
        """Adds a job to the queue, or forgets one that no longer belongs in it."""
        if row and row.gpus and row.state == "waiting" and self._members.coordinates(row):
            self._waiting.setdefault(name, {})
            self.needs_pass = True
        else:
            self._waiting.pop(name, None)

    def place(self, row: JobRow, now_ms: int, actions: list[Action]) -> None:
        """Accepts an offer to this node, or withdraws one that was not accepted in time."""
        assignment, age_ms = self._assignment, now_ms - self._cache.seen[row.name].at_ms
        if row.node == self._members.name and assignment.can_claim(row):
            actions.append(assignment.claim(row))
        elif row.name not in self._waiting:
            return
        elif row.node and age_ms >= OFFER_TIMEOUT_MS:
            self._waiting[row.name][row.node] = now_ms
            actions.append(assignment.offer(row))
        elif row.refused and age_ms >= REOFFER_DELAY_MS:
            actions.append(assignment.offer(replace(row, refused=())))

    def offer(self, actions: list[Action]) -> None:
        """Distributes the free cards. A job that fits nowhere reserves those of one node."""
        needs_pass, self.needs_pass = self.needs_pass, False
        if not (needs_pass and self._waiting):
            return
        assignment, cache, nodes = self._assignment, self._cache, self._members.nodes
        free = {n: assignment.free_gpus(nodes[n]) for n in self._members.ring.up if nodes[n].gpus}
        if not any(free.values()):
            return
        rows = filter(None, map(cache.rows.get, self._waiting))
        # Open offers come first, because their cards are spoken for.
        for row in sorted(rows, key=lambda row: (not row.node, row.made_at)):
            if not any(count > 0 for count in free.values()):
                return
            if row.state != "waiting" or row.is_paused:
                continue
            name, lapsed_ms = row.name, self._waiting[row.name]
            eligible = [n for n in free if assignment.is_eligible(row, nodes[n])]
            # A node that has let an offer lapse comes last. Of the others, the fullest one that
            # fits leaves the most room for larger jobs.
            fits = [(lapsed_ms.get(n, 0), free[n], n) for n in eligible if free[n] >= row.gpus]
            target = row.node or (
                min(fits)[-1] if fits else max(eligible, key=free.__getitem__, default="")
            )
            if target in free:
                free[target] -= row.gpus
            is_busy = name in cache.writing or name in cache.attempts or name in cache.dirty
            if fits and not (row.node or is_busy):
                actions.append(assignment.offer(row, target=target))
