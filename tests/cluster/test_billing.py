"""The reservation for a job's next attempt survives a JetStream rollback."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from cluster.fake_member import FakeMember
from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.jobs.remote_billing import Bill, RemoteBilling
from maxwell.daemon.http.engine_client import EngineClient
from maxwell.daemon.rpc import messages
from maxwell.errors import InsufficientEnergy


class FakeEngine:
    """A fake engine that handles only grant requests."""

    def __init__(self, home: FakeMember) -> None:
        self._home = home

    async def request(self, message: object, _: type[object]) -> Any:
        match message:
            case messages.MakeGrant(account="empty"):
                raise InsufficientEnergy("insufficient funds")
            case messages.MakeGrant():
                id_ = await self._home.reserve("", 0)
                return SimpleNamespace(made=SimpleNamespace(grant=SimpleNamespace(id=id_)))
            case messages.Settle(grant):
                await self._home.release(grant)
        return None


def run_billing_pass(home: FakeMember, billing: RemoteBilling) -> JobRow:
    """Runs one billing pass and returns the job's row."""

    async def once() -> None:
        await billing.poll()
        for action in home.reconciler.reconcile(home.clock_ms):
            await home.write(cast("Any", action))

    asyncio.run(once())
    home.deliver_updates()
    return home.reconciler.jobs["rep"]


@pytest.mark.parametrize("is_paid", [False, True])
def test_reservation_survives_store_rollback(*, is_paid: bool) -> None:
    home = FakeMember()
    billing = RemoteBilling(home.member, cast("EngineClient", FakeEngine(home)))
    row = JobRow(name="rep", id="one", home="a", work="{}", restart="lost", state="running")
    home.store.write("job", row, 0)
    home.deliver_updates()
    assert run_billing_pass(home, billing).grants == ("grant-1",)
    assert run_billing_pass(home, billing).grants == ("grant-1",)
    if is_paid:  # An attempt used the grant between billing passes.
        asyncio.run(billing.pay(Bill("grant-1", 5)))
    home.store.rows["job", "rep"] = (row, 1)
    home.reconciler.on_rollback(home.clock_ms)
    home.deliver_updates()
    assert home.reconciler.jobs["rep"].grants == ()
    (grant,) = run_billing_pass(home, billing).grants
    assert home.open_grants == {grant}


def test_unfunded_job_does_not_block_other_reservations() -> None:
    home = FakeMember()
    billing = RemoteBilling(home.member, cast("EngineClient", FakeEngine(home)))
    for name, account in (("first", "empty"), ("rep", "default")):
        row = JobRow(
            name=name,
            id=name,
            home="a",
            work="{}",
            account=account,
            restart="lost",
            state="running",
        )
        home.store.write("job", row, 0)
    home.deliver_updates()
    assert run_billing_pass(home, billing).grants == ("grant-1",)
