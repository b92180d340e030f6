"""A batch without `--parallel` starts jobs as the call scheduler allows."""

import asyncio
from collections import Counter

import pytest

from maxwell.cluster.http.batches.window import PACED_ROWS_PER_NODE
from maxwell.node.services.batches.active_batch import HELD_NOTICE_S
from maxwell.records.batch_holds import HOLD_REASONS
from support.simulation.machine.programs import Script, Sleep
from support.simulation.nats.broker import Broker
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, funded_cluster, running, stored_rows
from support.simulation.world import J

pytestmark = pytest.mark.slow

AGENT = Script((Sleep(90),))
TERMS = {"count": 12, "parallel": 12, "has_default_parallel": True, "funds": "10 J"}
CARRIED = {**TERMS, "kind": "carried", "spend_max": "1 USD"}


def allow(node, window, *, has_called=False):
    """Replaces a node's policy with a fixed window."""

    def starts(_, active, *, expects_calls):
        return max(0, window - active) if expects_calls or has_called else None

    node.daemon.engine.model_calls.paced_starts = starts


def per_node(world):
    return Counter(running(world).values())


@pytest.mark.parametrize("limit", ["job", "grant", "daily"])
@simulated
async def test_batch_follows_the_window_and_says_so(world, limit):
    (a,) = await funded_cluster(world, "a", is_member=False)
    terms = {"spend_max": "1 USD"}
    if limit == "grant":
        terms = {"grant": await world.make_grant(a, "1 kJ", spend_max="1 USD")}
    elif limit == "daily":
        await world.open_account(a, "lab", 1_000 * J, spend_max="1 USD/day")
        terms = {"account": "lab"}
    allow(a, 3)
    batch = await world.submit(a, "j", AGENT, kind="command", **TERMS, **terms)
    await asyncio.sleep(3)
    status = await world.status(batch)
    assert (status.batch.active, status.reason) == (3, None)
    await asyncio.sleep(HELD_NOTICE_S["provider"])
    allow(a, 5)
    await asyncio.sleep(1)
    status = await world.status(batch)
    assert (status.batch.active, status.reason) == (5, HOLD_REASONS["provider"])
    allow(a, 12)
    await asyncio.sleep(1)
    status = await world.status(batch)
    assert (status.batch.active, status.reason) == (12, None)
    await world.kill(batch)


@pytest.mark.parametrize(
    "terms",
    [
        {"kind": "command"},
        {"kind": "carried"},
        {"kind": "command", "spend_max": "1 USD", "has_default_parallel": False},
        {"kind": "carried", "spend_max": "1 USD", "has_default_parallel": False},
        {"kind": "module", "account": "lab"},
    ],
    ids=str,
)
@simulated
async def test_other_batches_start_at_once(world, terms):
    (a,) = await funded_cluster(world, "a", is_member=terms["kind"] == "carried")
    await world.open_account(a, "lab", 1_000 * J, spend_max="1 USD/day")
    allow(a, 1)
    batch = await world.submit(a, "j", AGENT, **TERMS | terms)
    await asyncio.sleep(10)
    assert len(running(world)) == 12
    await world.kill(batch)


@pytest.mark.parametrize("kind", ["command", "carried"])
@simulated
async def test_batch_without_a_dollar_limit_follows_the_window_once_it_calls(world, kind):
    (a,) = await funded_cluster(world, "a", is_member=kind == "carried")
    allow(a, 20, has_called=True)
    terms = TERMS | {"kind": kind, "count": 60, "parallel": 60}
    batch = await world.submit(a, "j", AGENT, **terms)
    await asyncio.sleep(30)
    assert len(running(world)) == 20
    await world.kill(batch)


@pytest.mark.parametrize("is_forwarded", [False, True])
@simulated
async def test_each_node_claims_what_it_has_room_for(world, is_forwarded):
    a, b = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 10_000 * J)
    allow(a, 1)
    allow(b, 4)
    via = b if is_forwarded else a
    batch = await world.submit(a, "j", AGENT, via=via, account="lab", **CARRIED)
    await asyncio.sleep(HELD_NOTICE_S["provider"] + 5)
    assert per_node(world) == {"a": 1, "b": 4}
    assert (await world.status(batch)).reason == HOLD_REASONS["provider"]
    assert {entry.config.batch_name for entry in b.daemon.engine.processes} == {"j"}
    rows = [row for row in stored_rows(world).values() if row.batch]
    assert sum(row.state == "waiting" for row in rows) <= 2 * PACED_ROWS_PER_NODE
    assert not any("has_default_parallel" in row.work for row in rows)
    other = await world.submit(a, "other", SHORT, funds="1 J")
    assert (await asyncio.wait_for(world.wait(other), 5)).outcome == "finished"
    allow(a, 3)
    await asyncio.sleep(12)
    assert per_node(world) == {"a": 3, "b": 4}
    await world.kill(batch)


@pytest.mark.parametrize("kind", ["command", "carried"])
@simulated
async def test_batch_starts_no_job_while_its_credit_is_in_doubt(world, kind):
    (a,) = await funded_cluster(world, "a", is_member=kind == "carried")
    refused = []
    a.daemon.engine.model_calls.refused_batches = refused.copy
    terms = {"kind": kind, "count": 4, "parallel": 2, "funds": "10 J"}
    batch = await world.submit(a, "j", Script((Sleep(10),)), **terms)
    await asyncio.sleep(5)
    refused.append("j")
    await asyncio.sleep(60)
    assert ((await world.status(batch)).batch.succeeded, running(world)) == (2, {})
    refused.clear()
    assert (await asyncio.wait_for(world.wait(batch), 30)).batch.succeeded == 4


@simulated
async def test_closed_window_runs_one_job_per_node_to_the_end(world):
    a, b = await funded_cluster(world, "ab")
    allow(a, 1)
    allow(b, 1)
    batch = await world.submit(a, "j", Script((Sleep(1),)), **CARRIED)
    assert (await asyncio.wait_for(world.wait(batch), 30)).batch.succeeded == 12


@pytest.mark.parametrize("names", ["a", "abc"])
@simulated
async def test_held_batch_sends_no_more_than_one_with_parallel(world, names, monkeypatch):
    nodes = await funded_cluster(world, names)
    sent, publish = Counter(), Broker.publish
    for node in nodes:
        allow(node, 2)

    def counted(broker, connection, message):
        sent[phase] += 1
        publish(broker, connection, message)

    phase = ""
    monkeypatch.setattr(Broker, "publish", counted)
    fixed = {"has_default_parallel": False, "parallel": 2 * len(nodes)}
    for name, terms in (("held", {}), ("fixed", fixed)):
        batch = await world.submit(nodes[0], name, AGENT, **CARRIED | {"count": 99} | terms)
        await asyncio.sleep(10)
        phase = name
        await asyncio.sleep(30)
        phase = ""
        assert len(running(world)) == 2 * len(nodes)
        await world.kill(batch)
        await world.wait(batch)
    assert 0 < sent["held"] <= sent["fixed"]
