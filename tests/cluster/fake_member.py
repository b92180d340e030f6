"""A fake home node with the real reconciler, a simulated store and a virtual clock."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, cast

from cluster.simulation import FakeStore
from maxwell.cluster.core import actions
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import JobRow, NodeRow
from maxwell.cluster.member import Member


class FakeMember:
    """A fake cluster member for job submission tests.

    Attributes:
        delayed_writes: writes delayed until the store recovers.
        recovers_at_ms: when the store recovers.
        pinned_names: names of pinned processes.
        open_grants: IDs of outstanding grants.
    """

    name = "a"

    def __init__(self, *, recovers_at_ms: int = 0, buffers_writes: bool = True) -> None:
        self.store = FakeStore()
        self.reconciler = Reconciler("a", "id-a", rng=Random(1))
        self.reconciler.epoch = 1
        for name, room_mw in (("a", 0), ("b", 1_000_000)):
            row = NodeRow(name=name, id=f"id-{name}", epoch=1, headroom_mw=room_mw)
            self.reconciler.on_node_update(row, 1, 0)
        self.clock_ms = 0
        self.recovers_at_ms, self.buffers_writes = recovers_at_ms, buffers_writes
        self.delayed_writes: list[actions.WriteJob] = []
        self.open_grants: set[str] = set()
        self.pinned_names: set[str] = set()
        self.grant_count = 0

    @property
    def member(self) -> Member:
        return cast("Member", self)

    @property
    def jobs(self) -> dict[str, JobRow]:
        return self.reconciler.jobs

    @property
    def billing(self) -> Any:
        return self

    def now_ms(self) -> int:
        return self.clock_ms

    async def is_live(self, name: str) -> bool:
        return name in self.pinned_names

    async def reserve(self, account: str, credits: int) -> str:
        del account, credits
        self.grant_count += 1
        self.open_grants.add(f"grant-{self.grant_count}")
        return f"grant-{self.grant_count}"

    async def release(self, grant: str) -> None:
        self.open_grants.discard(grant)

    async def write(self, action: actions.WriteJob) -> int | None:
        revision = None
        if self.clock_ms < self.recovers_at_ms:
            self.delayed_writes += [action] if self.buffers_writes else []
            self.clock_ms += 5_000
        else:
            revision = self.store.write("job", action.row, action.last)
        self.reconciler.on_write_result(action, revision, self.clock_ms)
        return revision

    async def wait_until(self, predicate: Callable[[], bool], *, timeout_s: float) -> bool:
        self.clock_ms += int(timeout_s * 1_000)
        if self.clock_ms >= self.recovers_at_ms:
            self.deliver_updates()
        return predicate()

    def deliver_updates(self) -> None:
        """Applies delayed writes and delivers all rows to the reconciler."""
        for action in self.delayed_writes:
            self.store.write("job", action.row, action.last)
        self.delayed_writes.clear()
        for (_, name), (row, revision) in self.store.rows.items():
            assert isinstance(row, JobRow)
            self.reconciler.on_job_update(name, row, revision, self.clock_ms)
