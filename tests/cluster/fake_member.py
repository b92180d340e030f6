"""A fake home node with the real reconciler, a simulated store and a virtual clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from msgspec.structs import replace

from cluster.simulation import FakeStore
from maxwell.api.daily_usage import Used
from maxwell.cluster.core import actions
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import JobRow, NodeRow
from maxwell.cluster.jobs.remote_billing import RemoteBilling
from maxwell.cluster.member import Member
from maxwell.daemon.rpc import batch_messages, messages
from maxwell.errors import InsufficientEnergy
from maxwell.util.clock import SYSTEM_CLOCK


class FakeEngine:
    """A fake engine that handles only billing requests.

    Attributes:
        open_grants: IDs of outstanding grants.
        charged: the credits that have been paid for remote jobs.
        archived: the usage of processes that exited too long ago to be listed, by PID.
    """

    def __init__(self) -> None:
        self.open_grants: set[str] = set()
        self.charged = 0
        self.archived: dict[int, Used] = {}
        self._grant_count = 0

    async def request(self, message: object, _: type[object]) -> Any:
        match message:
            case messages.ListProcesses():
                return messages.ProcessList([])
            case messages.GetUsage(pid):
                return messages.UsageResult(self.archived.get(pid, Used()))
            case batch_messages.Reserve(account="empty"):
                raise InsufficientEnergy("insufficient funds")
            case batch_messages.Reserve(credits=credits):
                self._grant_count += 1
                self.open_grants.add(grant := f"grant-{self._grant_count}")
                return batch_messages.Shares({grant: credits})
            case batch_messages.ExtendGrant(grant):
                return batch_messages.Shares(dict.fromkeys({grant} & self.open_grants, 0))
            case batch_messages.ListShares():
                return batch_messages.Shares(dict.fromkeys(self.open_grants, 0))
            case batch_messages.Settle(bills):
                for bill in bills:
                    self.charged += bill.credits if bill.grant in self.open_grants else 0
                    self.open_grants.discard(bill.grant)
        return None


class FakeMember:
    """A fake cluster member for job submission tests.

    Attributes:
        delayed_writes: writes delayed until the store recovers.
        recovers_at_ms: when the store recovers.
        pinned_names: names of pinned processes.
    """

    name = "a"
    clock = SYSTEM_CLOCK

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
        self.pinned_names: set[str] = set()
        self.relay = SimpleNamespace(is_connected=True)
        self.engine = FakeEngine()
        self.open_grants = self.engine.open_grants
        self.job_listeners: list[Callable[[str], None]] = []
        self.held_homes = {"a"}
        self.ledger = SimpleNamespace(holds=self.held_homes.__contains__)
        self.billing = RemoteBilling(self.member, cast("Any", self.engine))
        self.billing.holds = self.ledger.holds  # The reconciler has no lease, so it starts nothing.

    @property
    def member(self) -> Member:
        return cast("Member", self)

    @property
    def jobs(self) -> dict[str, JobRow]:
        return self.reconciler.jobs

    def now_ms(self) -> int:
        return self.clock_ms

    async def is_live(self, name: str) -> bool:
        return name in self.pinned_names

    async def load_job(self, name: str) -> JobRow | None:
        return self.jobs.get(name)

    find_job = load_job

    def wake(self, job: str = "") -> None:
        pass

    async def invalidate_writes(self, name: str) -> None:
        if self.clock_ms >= self.recovers_at_ms:
            row, last = self.jobs.get(name), self.reconciler.revision_of(name)
            if self.store.rows.get(("job", name), (None, 0))[1] == last:
                self.store.revision += 1
                self.store.rows["job", name] = (cast("Any", row), self.store.revision)

    async def write(self, action: actions.WriteJob) -> int | None:
        revision = None
        if self.clock_ms < self.recovers_at_ms:
            self.delayed_writes += [action] if self.buffers_writes else []
            self.clock_ms += 5_000
        else:
            revision = self.store.write("job", action.row, action.last)
        self.reconciler.on_write_result(action, revision, self.clock_ms)
        return revision

    async def wait_until(
        self, predicate: Callable[[], bool], *, timeout_s: float, job: str = ""
    ) -> bool:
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
            assert isinstance(row, JobRow | None)
            self.reconciler.on_job_update(name, row, revision, self.clock_ms)

    def replace_row(self, name: str, **changes: Any) -> None:
        """Changes a stored job as a peer would, without telling the reconciler."""
        row, revision = self.store.rows["job", name]
        self.store.write("job", replace(row, **changes), revision)

    def run_billing_pass(self) -> None:
        """Runs one billing pass, and stores and delivers the changes that it causes."""

        async def once() -> None:
            await self.billing.poll()
            for action in self.reconciler.reconcile(self.clock_ms):
                if isinstance(action, actions.WriteJob):
                    await self.write(action)

        asyncio.run(once())
        self.deliver_updates()
