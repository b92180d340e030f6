"""A paid call waits for a commit, which it shares with other calls, and needs no second one."""

import asyncio
from contextlib import closing

import pytest

from maxwell.client import requests
from maxwell.node import startup
from maxwell.node.storage import redo_log
from maxwell.node.storage.backups import back_up, restore
from maxwell.node.storage.database import Store
from maxwell.records.api.call_log import CallLogDecoder
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import total
from support.simulation.machine.disk import Crash
from support.simulation.machine.gateway import ScriptedGateway
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.shared_limits import batch_of, granted, payer, stated
from support.simulation.steps import funded_cluster
from support.simulation.world import World

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]

CALL = Call(duration_s=0.01)
LIMITED = {"kind": "command", "funds": "1 J", "spend_max": "100 USD"}


def commits(node):
    return node.daemon._stores.persistent.store.stats.commits


def crash_once(monkeypatch, node, owner, name):
    original = getattr(owner, name)

    def crash(*_):
        monkeypatch.setattr(owner, name, original)
        raise Crash(node.crash_engine)

    monkeypatch.setattr(owner, name, crash)


async def billed_after_crash(world, node, job):
    node.crash()
    await node.start()
    return total((await world.status(job)).models).cost_microusd


@pytest.mark.parametrize("limit", ["grant", "daily"])
@simulated
async def test_settlements_share_a_commit(world, limit):
    node, options = await payer(world, limit, 100)
    batch = world.define(node, "j", Script(), count=20, parallel=20, **options)
    for index in range(1, 21):
        call = CALL._replace(duration_s=5 + index / 200)
        batch.member(index).script = Script((Sleep(1), call, Sleep(100)))
    await world.send(batch)
    await world.until(lambda: len(granted(batch)) == 20)
    await asyncio.sleep(4.5)
    before = commits(node)
    await asyncio.sleep(1)
    assert commits(node) - before < 10


@simulated
async def test_call_that_waits_for_funds_starts_when_another_is_settled(world):
    node, options = await payer(world, "daily", 1)
    call = stated(900_000, duration_s=1.03)
    batch = await batch_of(world, node, 5, call, **options)
    await world.until(lambda: granted(batch), interval_s=0.001)
    for count in range(2, 6):  # At different points of the epoch.
        await asyncio.sleep(call.duration_s + 0.015)
        assert len(granted(batch)) == count


@simulated
async def test_call_can_use_what_another_job_has_just_released(world, monkeypatch):
    node, options = await payer(world, "daily", 1)
    second = Call(Amount(0, 500), Amount(0, 400_000), share=Amount(0, 20_000))
    batch = world.define(node, "j", Script(), count=2, parallel=2, **options)
    batch.member(1).script = Script((Sleep(1), stated(1_000, 5.01), Sleep(100)))
    batch.member(2).script = Script((Sleep(1), stated(800_000, 5.02), Sleep(100)))
    callers, settle = [], ScriptedGateway._settle

    def settle_and_call_again(gateway, id_):  # A script's next step would wake the engine.
        callers.append(gateway._sent[id_][:2])
        settle(gateway, id_)
        if len(callers) == 2:
            gateway._reserve(*callers[0], second)

    monkeypatch.setattr(ScriptedGateway, "_settle", settle_and_call_again)
    await world.send(batch)
    await world.until(lambda: len(granted(batch)) == 3)
    assert second.bound in granted(batch)


@simulated
async def test_calls_that_can_start_together_share_a_commit(world):
    node, options = await payer(world, "daily", 1)
    await world.submit(node, "large", Script((stated(1_000_000),)), **options)
    batch = await batch_of(world, node, 20, stated(1_000), **options)
    await asyncio.sleep(4)
    assert not granted(batch)
    before = commits(node)
    await world.until(lambda: len(granted(batch)) == 20)
    assert commits(node) - before < 10


@pytest.mark.parametrize("then", ["crash", "status", "epoch"])
@pytest.mark.parametrize("cluster", [funded_cluster, World.cluster])
@simulated
async def test_crash_never_forgets_a_call(world, cluster, then):
    (node,) = await cluster(world, "a", is_member=False)
    job = await world.submit(node, "j", Script((Sleep(1), CALL, Sleep(100))), **LIMITED)
    await world.until(lambda: granted(job), interval_s=0.001)
    expected = CALL.bound
    if then != "crash":
        await asyncio.sleep(CALL.duration_s + (0.005 if then == "status" else 0.11))
        expected = CALL.price
    if then == "status":
        await node.client.ask(requests.process(job.name))
    assert await billed_after_crash(world, node, job) == expected.cost_microusd


@simulated
async def test_cost_beyond_the_reservation_is_committed_at_once(world):
    (node,) = await funded_cluster(world, "a", is_member=False)
    call = CALL._replace(bound=Amount(CALL.bound.energy_uj, 1))
    job = await world.submit(node, "j", Script((Sleep(1), call, Sleep(100))), **LIMITED)
    await world.until(lambda: granted(job), interval_s=0.001)
    await asyncio.sleep(CALL.duration_s + 0.005)
    assert await billed_after_crash(world, node, job) == CALL.price.cost_microusd


@simulated
async def test_job_that_ends_during_a_call_does_not_wait_for_the_epoch(world):
    (node,) = await funded_cluster(world, "a", is_member=False)
    script = Script((CALL._replace(duration_s=60),))
    for number in range(5):  # At different points of the epoch.
        job = await world.submit(node, f"j{number}", script, **LIMITED)
        await world.until(lambda job=job: granted(job))
        await asyncio.sleep(number / 50)
        engine = node.daemon.engine
        (entry,) = (one for one in engine.processes if one.name == job.name)
        gateway = entry.calls.gateway
        await world.kill(job)
        await asyncio.sleep(59)  # Polling every millisecond of the call would be slow.
        assert gateway.in_flight
        await world.until(lambda gateway=gateway: not gateway.in_flight, interval_s=0.001)
        await asyncio.sleep(0.02)
        assert entry.exit_status is not None


@simulated
async def test_bill_and_daily_spending_agree_after_a_crash_without_a_limit(world):
    (node,) = await world.cluster("a", is_member=False)
    job = await world.submit(node, "j", Script((CALL._replace(duration_s=60),)), kind="command")
    await asyncio.sleep(5)
    billed = await billed_after_crash(world, node, job)
    assert billed == node.ledger.daily_limits.spent_microusd("default") == CALL.bound.cost_microusd


@pytest.mark.parametrize(
    ("fault", "wait_s", "file_bytes"),
    [
        ("crash", 0, 1 << 20),
        ("lose_power", 0.11, 1 << 20),
        ("crash", 0, 16 << 10),
    ],
)
@simulated
async def test_calls_between_commits_are_recovered_once(
    world, monkeypatch, fault, wait_s, file_bytes
):
    monkeypatch.setattr(redo_log, "FILE_BYTES", file_bytes)
    (node,) = await world.cluster("a", is_member=False)
    script = Script((Sleep(1.2), *[CALL] * 25, CALL._replace(duration_s=60)))
    job = await world.submit(node, "j", script, **LIMITED)
    await world.until(lambda: granted(job), interval_s=0.001)
    before, (entry,) = commits(node), node.daemon.engine.processes
    await world.until(lambda: total(entry.bill.worst_case).calls == 26, interval_s=0.001)
    await asyncio.sleep(wait_s)
    assert commits(node) - before < 10
    persistent = node.daemon._stores.persistent
    assert persistent.redo.read()
    getattr(node, fault)()
    crash_once(monkeypatch, node, redo_log.RedoLog, "restart")  # Before the replay is committed.
    crash_once(monkeypatch, node, startup, "recover")  # After that.
    await node.start()
    expected = 25 * CALL.price.cost_microusd + CALL.bound.cost_microusd
    assert await billed_after_crash(world, node, job) == expected
    assert node.ledger.daily_limits.spent_microusd("default") == expected
    decoder, log = CallLogDecoder(), node.daemon.engine.journal.calls.read(entry.number)
    assert (len(list(decoder.feed(b"".join(log)))), len(decoder.finish())) == (25, 1)
    await node.stop()
    segments = persistent.store.path.parent.glob("records/*/events*")
    assert sum(path.read_text().count('"model_call"') for path in segments) == 51
    await node.start()


@pytest.mark.parametrize("source", ["running", "crashed", "replaced"])
@simulated
async def test_backup_has_exactly_the_calls_that_preceded_it(world, source):
    (node,) = await world.cluster("a", is_member=False)
    script = Script((Sleep(1.2), *[CALL] * 5, CALL._replace(duration_s=60)))
    job = await world.submit(node, "j", script, **LIMITED)
    await asyncio.sleep(1.1)
    back_up(node.state, world.root / "earlier")
    (entry,) = node.daemon.engine.processes
    await world.until(lambda: total(entry.bill.worst_case).calls == 6, interval_s=0.001)
    assert node.daemon._stores.persistent.redo.read()
    back_up(node.state, world.root / "running")
    node.lose_power()  # Like a restore, this discards the meters of CPU time.
    back_up(node.state, world.root / "crashed")
    restore(node.state, world.root / "earlier")
    with closing(Store(node.state / "node.db")) as store:
        assert not redo_log.RedoLog(store).read()
    (node.state / "node.db.replaced").rename(world.root / "replaced")
    (node.state / "node.redo").unlink()
    restore(node.state, world.root / source)
    expected = 5 * CALL.price.cost_microusd + CALL.bound.cost_microusd
    await node.start()
    assert not node.daemon._stores.persistent.redo.read()
    assert await billed_after_crash(world, node, job) == expected
    assert node.ledger.daily_limits.spent_microusd("default") == expected
