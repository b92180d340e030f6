"""The reservation for a job's next attempt survives a JetStream rollback."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from cluster.fake_member import FakeMember
from maxwell.cluster.core.rows import JobRow
from maxwell.cluster.jobs.billing import Bill, RemoteBilling
from maxwell.daemon.http.engine_client import EngineClient
from maxwell.daemon.rpc import messages


class Ledger:
    """A fake engine that handles only grant requests."""

    def __init__(self, home: FakeMember) -> None:
        self._home = home

    async def request(self, verb: object, _: type[object]) -> Any:
        match verb:
            case messages.MakeGrant():
                id_ = await self._home.reserve("", 0)
                return SimpleNamespace(made=SimpleNamespace(grant=SimpleNamespace(id=id_)))
            case messages.Settle(grant):
                await self._home.release(grant)
        return None


def look(home: FakeMember, money: RemoteBilling) -> JobRow:
    """Runs one billing pass and returns the job's row."""

    async def once() -> None:
        await money.poll()
        for action in home.core.reconcile(home.clock_ms):
            await home.write(cast("Any", action))

    asyncio.run(once())
    home.arrive()
    return home.core.jobs["rep"]


@pytest.mark.parametrize("is_paid", [False, True])
def test_reservation_survives_store_rollback(*, is_paid: bool) -> None:
    home = FakeMember()
    money = RemoteBilling(home.member, cast("EngineClient", Ledger(home)))
    row = JobRow(name="rep", id="one", home="a", work="{}", restart="lost", state="running")
    home.engine.write("job", row, 0)
    home.arrive()
    assert look(home, money).grants == ("grant-1",)
    assert look(home, money).grants == ("grant-1",)
    if is_paid:  # An attempt used the grant between billing passes.
        asyncio.run(money.pay(Bill("grant-1", 5)))
    home.engine.rows["job", "rep"] = (row, 1)
    home.core.on_rollback(home.clock_ms)
    home.arrive()
    assert home.core.jobs["rep"].grants == ()
    (grant,) = look(home, money).grants
    assert home.held == {grant}
