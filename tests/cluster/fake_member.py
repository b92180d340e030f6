"""A fake home node with the real reconciler, a simulated store and a virtual clock."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, cast

from cluster.simulation import FakeStore
from maxwell.cluster.core import actions
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.rows import JobRow, NodeRow
from maxwell.cluster.member import Member


class FakeMember:
    """A fake cluster member for job submission tests.

    Attributes:
        late: writes delayed until the store recovers.
        returns_ms: when the store recovers.
        living: names of pinned processes.
        held: IDs of outstanding grants.
    """

    name = "a"

    def __init__(self, *, returns_ms: int = 0, keeps: bool = True) -> None:
        self.engine = FakeStore()
        self.core = Reconciler("a", "id-a", draw=Random(1))
        self.core.epoch = 1
        for name, room_mw in (("a", 0), ("b", 1_000_000)):
            row = NodeRow(name=name, id=f"id-{name}", epoch=1, headroom_mw=room_mw)
            self.core.on_node_update(row, 1, 0)
        self.clock_ms = 0
        self.returns_ms, self.keeps = returns_ms, keeps
        self.late: list[actions.WriteJob] = []
        self.held: set[str] = set()
        self.living: set[str] = set()
        self.made = 0

    @property
    def member(self) -> Member:
        return cast("Member", self)

    @property
    def jobs(self) -> dict[str, JobRow]:
        return self.core.jobs

    @property
    def money(self) -> Any:
        return self

    def now_ms(self) -> int:
        return self.clock_ms

    async def is_living(self, name: str) -> bool:
        return name in self.living

    async def reserve(self, account: str, credits: int) -> str:
        del account, credits
        self.made += 1
        self.held.add(f"grant-{self.made}")
        return f"grant-{self.made}"

    async def release(self, grant: str) -> None:
        self.held.discard(grant)

    async def write(self, action: actions.WriteJob) -> int | None:
        revision = None
        if self.clock_ms < self.returns_ms:
            self.late += [action] if self.keeps else []
            self.clock_ms += 5_000
        else:
            revision = self.engine.write("job", action.row, action.last)
        self.core.on_write_result(action, revision, self.clock_ms)
        return revision

    async def until(self, is_so: Callable[[], bool], *, within_s: float) -> bool:
        self.clock_ms += int(within_s * 1_000)
        if self.clock_ms >= self.returns_ms:
            self.arrive()
        return is_so()

    def arrive(self) -> None:
        """Applies delayed writes and delivers all rows to the reconciler."""
        for action in self.late:
            self.engine.write("job", action.row, action.last)
        self.late.clear()
        for (_, name), (row, revision) in self.engine.rows.items():
            assert isinstance(row, JobRow)
            self.core.on_job_update(name, row, revision, self.clock_ms)
