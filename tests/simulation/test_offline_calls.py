"""A model call is sent only if a takeover could not spend its funds again."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.cluster.ledger.store import LedgerStore
from maxwell.errors import NodeError
from maxwell.node.replication.floor_tracker import FloorTracker
from maxwell.node.replication.service import STALL_S
from maxwell.node.storage.database import Store
from maxwell.records.api.models import GrantLimit
from support.simulation.keys import Key
from support.simulation.limited_grants import (
    CALL,
    LIMITS,
    invoiced_calls,
    limited_token,
)
from support.simulation.machine.programs import Script, Sleep
from support.simulation.money import (
    come_back,
    expect,
    invoice,
    lab_cluster,
    leave,
    limit_lab,
    run_only_on,
    task_list,
)
from support.simulation.steps import await_holder, retire
from support.simulation.world import J, World, attempted

pytestmark = pytest.mark.slow

MOMENTS = ("at once", "around a crash", "around a late restart")


async def spend_on_both_sides(world, limit, moment):
    calls, width = 21, 7
    a, b = await lab_cluster(world, "ab")
    token = await limited_token(a, limit, calls)
    key = Key(a, token)
    key.send(CALL)
    await asyncio.sleep(2)
    await leave(a, "partition")
    if moment == "around a late restart":
        await await_holder(b)
        key.send(CALL)
        await asyncio.sleep(1)
    else:
        await key.spend(CALL, width, 0.01 if moment == "around a crash" else 1.5)
        await asyncio.sleep(0.5)
    if moment in ("around a crash", "around a late restart"):
        a.crash()
        await a.start()
        key = Key(a, token)
    await key.spend(CALL, width, 2)
    await await_holder(b)
    await key.spend(CALL, width, 0.2)
    at_home = invoiced_calls(world) - 1
    await Key(b, token).spend(CALL, width, 10)
    assert invoiced_calls(world) <= calls, f"{invoiced_calls(world)} calls, but {calls} fit"
    expect(at_home, (calls - 1) // (10 if limit == "daily" else 2))
    await world.until(lambda: not key.unanswered, timeout_s=11)
    assert key.refusals, "their clients must be able to try another node"
    for _ in range(width):
        key.send(CALL)
    await asyncio.sleep(0.5)
    expect(key.unanswered, width)
    await come_back(a)
    await asyncio.sleep(2)
    expect(key.unanswered, 0)
    assert invoiced_calls(world) <= calls, "the calls that waited have exceeded the limit"


@pytest.mark.parametrize(
    ("limit", "moment"),
    [(limit, MOMENTS[0]) for limit in LIMITS] + [("grant", moment) for moment in MOMENTS[1:]],
)
def test_cut_off_home_spends_exactly_its_share(limit, moment):
    World().run(lambda world: spend_on_both_sides(world, limit, moment))


def test_slow_replication_only_delays_calls(monkeypatch):
    commit = LedgerStore.commit

    async def commit_slowly(*arguments):
        await asyncio.sleep(STALL_S + 1)
        return await commit(*arguments)

    async def scenario(world):
        a, _ = await lab_cluster(world, "ab")
        key = Key(a, await limited_token(a, "grant", 20))
        monkeypatch.setattr(LedgerStore, "commit", commit_slowly)
        await key.spend(CALL, 10, STALL_S)
        assert invoiced_calls(world) == 0, "the replica gives an unused grant no share"
        await key.spend(CALL, 10, 30)
        assert invoiced_calls(world) == 20

    World().run(scenario)


def test_cut_off_adopter_has_no_share():
    async def scenario(world):
        a, b = await lab_cluster(world, "ab")
        key = Key(b, await limited_token(a, "grant", 20))
        await leave(a, "crash")
        await await_holder(b)
        key.send(CALL)
        await asyncio.sleep(2)
        await leave(b, "partition")
        await key.spend(CALL, 5, 3)
        assert (invoiced_calls(world), key.refusals) == (1, 0)

    World().run(scenario)


async def used_key(home):
    """Returns a key that has made one of its grant's 21 calls."""
    key = Key(home, await limited_token(home, "grant", 21))
    key.send(CALL)
    await asyncio.sleep(2)
    return key


def test_shutdown_gives_up_the_share_of_its_keys():
    async def scenario(world):
        (a,) = await lab_cluster(world, "a")
        key = await used_key(a)
        await a.stop()
        await leave(a, "partition")
        await a.start()
        await key.spend(CALL, 5, 1)
        assert (invoiced_calls(world), key.refusals) == (1, 0)

    World().run(scenario)


def test_wait_for_the_cluster_is_not_blamed_on_a_limit():
    async def scenario(world):
        (a,) = await lab_cluster(world, "a")
        key = Key(a, await limited_token(a, "grant", 20))
        await leave(a, "partition")
        await asyncio.sleep(23)
        key.send(CALL)
        await asyncio.sleep(2)
        causes, send = [], a.gateway.send

        def note_cause(number, message):
            causes.append(message.clearance.delayed_by)
            send(number, message)

        a.gateway.send = note_cause
        world.nats.heal("a")
        await world.until(lambda: invoiced_calls(world))
        a.gateway.send = send
        assert causes == ["account"]

    World().run(scenario)


def test_refund_of_a_grant_does_not_add_to_the_share():
    async def scenario(world):
        (a,) = await lab_cluster(world, "a")
        grant = await world.make_grant(a, "990 J", account="lab")
        script = Script((Sleep(3), *(CALL,) * 20))
        job = await world.submit(a, "job", script, kind="command", account="lab", funds="0.1 J")
        await asyncio.sleep(1)
        await leave(a, "partition")
        await attempted(world.revoke(a, grant))
        assert len(job.attempts[0].calls) == 4, "half of the other 9.9 J"

    World().run(scenario)


def test_energy_that_a_cut_off_home_adds_to_a_grant_does_not_add_to_the_share():
    async def scenario(world):
        (a,) = await lab_cluster(world, "a")
        token = await limited_token(a, "grant energy", 9)
        key = Key(a, token)
        key.send(CALL)
        await asyncio.sleep(2)
        await leave(a, "partition")
        await attempted(a.client.ask(requests.limit_grant(GrantLimit(grant=token, energy="30 J"))))
        await key.spend(CALL, 1, 3)
        assert invoiced_calls(world) == 1 + 4

    World().run(scenario)


def test_energy_that_a_cut_off_home_adds_to_an_account_does_not_add_to_the_share():
    async def scenario(world):
        (a,) = await lab_cluster(world, "a")
        await world.make_grant(a, "990 J", account="lab")
        script = Script((Sleep(3), *(CALL,) * 20))
        job = await world.submit(a, "job", script, kind="command", account="lab", funds="0.1 J")
        await asyncio.sleep(1)
        await leave(a, "partition")
        await attempted(a.client.ask(requests.fund_account("lab", "10 J")))
        assert len(job.attempts[0].calls) == 4, "half of the other 9.9 J"

    World().run(scenario)


def test_adopter_reports_the_energy_of_calls_in_flight():
    async def scenario(world):
        a, b = await lab_cluster(world, "ab")
        Key(a, await limited_token(a, "grant", 20)).send(CALL._replace(duration_s=5))
        await asyncio.sleep(1)
        await leave(a, "crash")
        await await_holder(b)
        assert sum(row.paid_credits for row in await b.client.usage()) == J

    World().run(scenario)


def test_export_is_not_lost_if_the_disk_fills_before_its_reply(monkeypatch):
    on_export = FloorTracker.on_export

    async def scenario(world):
        def fail_next_commit(tracker, rows, *, is_snapshot):
            on_export(tracker, rows, is_snapshot=is_snapshot)
            if "daily/lab" in rows:
                monkeypatch.setattr(FloorTracker, "on_export", on_export)
                monkeypatch.setattr(Store, "commit", fail_once)

        def fail_once(_store):
            monkeypatch.undo()
            raise NodeError("the disk is full", code="MX2007")

        a, b = await lab_cluster(world, "ab")
        await limit_lab(a, 1_000_000)
        await used_key(a)
        monkeypatch.setattr(FloorTracker, "on_export", fail_next_commit)
        await attempted(a.client.ask(requests.limit_account("lab", "2 USD/day")))
        await asyncio.sleep(3)
        await retire(a, b)
        await await_holder(b)
        assert b.ledger.daily_limits.limit_microusd("lab@a") == 2_000_000

    World().run(scenario)


@pytest.mark.parametrize("runner", ["a", "b"])
@pytest.mark.parametrize("limit", ["total", "daily"])
def test_tasks_keep_a_limit_while_their_home_is_cut_off(limit, runner):
    async def scenario(world):
        a, b = await lab_cluster(world, "ab")
        await run_only_on(world.nodes[runner])
        if limit == "daily":
            await limit_lab(a, 400_000)
        terms = {"total_spend_max": "0.4 USD"} if limit == "total" else {}
        script = Script((CALL, Sleep(2), *(CALL,) * 40))
        await world.send(task_list(a, [script] * 4, parallel=2, restart="never", **terms))
        await world.until(lambda: invoice(world))
        await b.client.drain(on=False)
        await asyncio.sleep(1.5)
        await leave(a, "partition")
        await await_holder(b)
        await asyncio.sleep(20)
        assert 200_000 < invoice(world) <= 400_000

    World().run(scenario)
