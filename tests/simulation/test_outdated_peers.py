"""Nodes refuse a live peer before 0.6.0, and keep newer options from a peer of 0.6.0."""

import asyncio
import dataclasses
import json
from contextlib import asynccontextmanager

import pytest

from maxwell.client import requests
from maxwell.cluster import node_api_models
from maxwell.cluster.core import leases, membership, row_versions
from maxwell.cluster.core.state_schema import HEARTBEAT_MS
from maxwell.cluster.transport.jetstream import STREAM, SUBJECTS
from maxwell.config.job_options import JOB_OPTIONS
from support.simulation.machine.programs import Compute, Script
from support.simulation.scenario import simulated
from support.simulation.steps import (
    SHORT,
    SPIN,
    await_holder,
    drain,
    funded_cluster,
    join,
    refused,
    running,
    stored_rows,
)

pytestmark = pytest.mark.slow

ADVICE = "before 0.6.0, which runs on b; stop all nodes"


async def store(world, key, value):
    client = await world.nats.connect("nats://simulated", "b")
    await client.jetstream().publish(SUBJECTS + key, json.dumps(value).encode())
    await client.close()


async def store_old_node(world, schema, state="up"):
    row = {"name": "b", "id": "1", "epoch": 1, "cells": 8, "schema_max": schema, "state": state}
    await store(world, "node.b", row)


@asynccontextmanager
async def old_peer(world, schema):
    """Publishes the heartbeats of node b, which crashes at the end."""

    async def beat():
        while True:
            await store_old_node(world, schema)
            await asyncio.sleep(HEARTBEAT_MS / 1_000)

    task = asyncio.create_task(beat())
    try:
        await asyncio.sleep(1)
        yield
    finally:
        task.cancel()


def states(world):
    rows = map(row_versions.decode_node, world.nats.last(STREAM, f"{SUBJECTS}node.*").values())
    return {row.name: row.state for row in rows}


async def membership_of(node):
    return await node.client.ask(node_api_models.membership())


@pytest.mark.parametrize("schema", [3, 8])
@simulated
async def test_node_joins_only_after_the_old_peer_has_crashed(world, schema):
    (a,) = await funded_cluster(world, "a")
    async with old_peer(world, schema):
        await (c := world.add_node("c")).start()
        await asyncio.sleep(40)
        assert ADVICE in (await membership_of(c)).reason
        with refused("MX2030", ADVICE):
            await world.submit(c, "j", SHORT)
        assert states(world) == {"a": "up", "b": "up"}
    await a.stop()
    expected = {"a": "left", "b": "fenced", "c": "up"}
    await world.until(lambda: states(world) == expected, timeout_s=60)


@simulated
async def test_members_refuse_and_work_around_an_old_peer_that_starts_later(world):
    a, c = await funded_cluster(world, "ac")
    async with old_peer(world, 8):
        assert ADVICE in (await membership_of(a)).warnings[-1]
        for request in (
            node_api_models.drain("b", on=True),
            requests.limit_account("default@b", None),
        ):
            with refused("MX2030", ADVICE):
                await a.client.ask(request)
        batch = await world.submit(a, "j", SHORT, count=4, parallel=4)
        assert (await world.wait(batch)).batch.succeeded == 4
        a.crash()
        await await_holder(c)
        assert states(world)["b"] == "up"


@simulated
async def test_job_on_an_old_peer_cannot_be_changed(world):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    await world.running(await world.submit(a, "j", SPIN, kind="carried", spend_max="1 USD"))
    await asyncio.sleep(1)
    b.crash()
    row = json.loads(world.nats.last(STREAM, f"{SUBJECTS}node.b").popitem()[1])
    await store(world, "node.b", row | {"schema_max": 8})
    await asyncio.sleep(1)
    for request in (requests.fund("j", "1 J"), requests.fund("j", None, spend_max="2 USD")):
        with refused("MX2030", ADVICE):
            await a.client.ask(request)


@pytest.mark.parametrize("state", ["left", "fenced"])
@simulated
async def test_old_member_that_is_down_blocks_no_option_queue_or_takeover(world, state):
    (a,) = await funded_cluster(world, "a")
    await store_old_node(world, 5, state)
    (c,) = await funded_cluster(world, "c")
    assert ADVICE not in str(await membership_of(c))
    terms = {"count": 4, "parallel": 4, "total_spend_max": "1 USD", "restart": "lost"}
    batch = await world.submit(a, "j", SPIN, kind="carried", **terms)
    await asyncio.sleep(5)
    assert sorted(running(world).values()) == ["a", "c"]
    a.crash()
    await await_holder(c)
    assert (await world.status(batch, c)).outcome is None


@pytest.mark.parametrize("schema", [1, 5, 8])
@simulated
async def test_running_and_waiting_jobs_continue_from_old_rows(world, schema):
    nodes = a, _ = await funded_cluster(world, "ab")
    script = Script((Compute(20),))
    jobs = [await world.submit(a, name, script, kind="carried", restart="lost") for name in "xyz"]
    for node in nodes:
        node.crash()
    rows = stored_rows(world).values()
    assert sorted(row.state for row in rows) == ["running", "running", "waiting"]
    for row in rows:
        old = json.loads(row_versions.encode_row(row))["row"] | {"schema": schema}
        encoded = old if schema == 1 else {"schema": schema, "row": old}
        await store(world, f"job.{row.name}", encoded)
    await asyncio.gather(*map(join, nodes))
    for job in jobs:
        assert (await world.wait(job)).exit_code == 0


@simulated
async def test_node_gets_no_work_with_a_newer_option(world, monkeypatch):
    """Node a has a later release, in which `deadline` is new."""
    (b,) = await funded_cluster(world, "b")
    later = row_versions.SCHEMA_VERSION + 1
    options = [
        dataclasses.replace(option, schema=later) if option.key == "deadline" else option
        for option in JOB_OPTIONS
    ]
    monkeypatch.setattr(row_versions, "JOB_OPTIONS", options)
    for module in (leases, membership, row_versions):
        monkeypatch.setattr(module, "SCHEMA_VERSION", later)
    (a,) = await funded_cluster(world, "a")
    await drain(a)
    newer = await world.submit(a, "newer", SHORT, deadline="1h")
    plain = await world.submit(a, "plain", SHORT)
    assert (await world.wait(plain)).node == "b"
    await asyncio.sleep(10)
    assert not newer.attempts
    await drain(a, on=False)
    assert (await world.wait(newer)).node == "a"

    terms = {"count": 2, "parallel": 2, "deadline": "1h"}
    with refused("MX1009", "needs every node upgraded"):
        await world.submit(a, "early", SHORT, **terms)
    await b.stop()
    await asyncio.sleep(1)
    batch = await world.submit(a, "late", SHORT, **terms)
    assert (await world.wait(batch)).batch.succeeded == 2
