"""The fault controls, contexts and determinism of the simulated NATS."""

import asyncio
import contextvars
from contextlib import suppress

import pytest
from nats import errors
from nats.js.errors import NotFoundError

from maxwell.cluster.core.actions import Enqueue, WriteJob
from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.transport.jetstream import STREAM, SUBJECTS, ClusterStore
from maxwell.cluster.transport.work_queue import WorkQueue
from maxwell.errors import NodeError
from support.simulation.nats.backends import Simulated, settle, until
from support.simulation.virtual_loop import DeadlockError, VirtualLoop

OWNER = contextvars.ContextVar("owner", default=None)
SEEDS = range(20)


def simulate(scenario, seed=0, **options):
    nats = Simulated(seed, **options)
    return nats.run(scenario(nats, nats.server))


def simulated(scenario):
    """Turns a scenario into a test."""
    return lambda: simulate(scenario)


def now():
    return asyncio.get_running_loop().time()


def ignore(*_):
    pass


async def open_stream(nats, name="a", **options):
    client = await nats.connect(name, **options)
    await ClusterStore(client, ignore, ignore).open()
    return client, client.jetstream(timeout=5)


def keys(server):
    return "".join(subject.removeprefix(SUBJECTS) for subject in server.last(STREAM))


@simulated
async def test_short_partition_only_delays(nats, server):
    client, js = await open_stream(nats)
    server.partition("a")
    write = asyncio.create_task(js.publish(SUBJECTS + "k"))
    await asyncio.sleep(3.9)
    assert (client.is_connected, keys(server)) == (True, "")
    server.heal("a")
    assert (await write).seq == 1
    await asyncio.sleep(10)
    assert client.is_connected


@simulated
async def test_long_partition_disconnects_and_restores_subscriptions(nats, server):
    logged = []
    client, _ = await open_stream(nats, log=logged.append)
    peer, subscription = await nats.connect("b"), await client.subscribe("x")
    await settle(client)
    server.partition("a")
    start_s = now()
    await until(lambda: not client.is_connected)
    assert 4 <= now() - start_s <= 6.01
    with pytest.raises(errors.TimeoutError):  # The server still has the subscription.
        await peer.request("x", b"lost")
    with pytest.raises(NodeError, match="failed to connect"):
        await nats.connect("a")
    await client.publish(SUBJECTS + "k")
    server.heal("a")
    await until(lambda: keys(server) == "k")
    await peer.publish("x", b"new")
    assert (await subscription.next_msg()).data == b"new"
    assert [line.split()[0] for line in logged] == ["failed", "reconnected"]


@pytest.mark.parametrize("fault", ["partition", "drop", "stall"])
def test_any_prefix_of_unconfirmed_writes_may_be_applied(fault):
    async def scenario(nats, server):
        client, _ = await open_stream(nats)
        if fault == "partition":
            server.partition("a")
        server.stall_jetstream(fault == "stall")
        for key in "12":
            await client.publish(SUBJECTS + key)
        if fault == "drop":
            server.drop("a")
        await asyncio.sleep(10)
        server.clear_faults()
        await asyncio.sleep(10)
        return keys(server)

    assert {simulate(scenario, seed) for seed in SEEDS} == {"", "1", "12"}


@simulated
async def test_dropped_client_stops_responding_and_its_name_can_return(nats, server):
    client, peer = await nats.connect("a"), await nats.connect("b")
    await client.subscribe("x")
    await settle(client)
    server.drop("a")
    assert not client.is_connected
    await asyncio.sleep(0.01)
    with pytest.raises(errors.NoRespondersError):
        await peer.request("x")
    assert (await nats.connect("a")).is_connected


@simulated
async def test_requests_take_effect_when_replies_are_lost(nats, server):
    client, js = await open_stream(nats)
    queue, counts = WorkQueue(client), []

    async def take(_, count):
        counts.append(count)
        return True

    await queue.open()
    await queue.publish(Enqueue("j", 1))
    server.lose_replies("a", 1)
    for call in (js.publish(SUBJECTS + "k"), queue.pull(take, waits=False)):
        with pytest.raises(errors.TimeoutError):
            await call
    server.clear_faults()
    await queue.pull(take, waits=True)
    assert (keys(server), counts) == ("k", [2])


@pytest.mark.parametrize(("direction", "at_timeout"), [("outbound_s", ""), ("inbound_s", "1")])
def test_delays_outlast_timeouts_and_keep_the_order(direction, at_timeout):
    async def scenario(nats, server):
        _, js = await open_stream(nats)
        server.delay("a", **{direction: 8})
        with pytest.raises(errors.TimeoutError):
            await js.publish(SUBJECTS + "1")
        assert keys(server) == at_timeout
        server.delay("a")
        assert (await js.publish(SUBJECTS + "2")).seq == 2
        assert now() > 8

    simulate(scenario)


@simulated
async def test_stall_spares_core_nats(nats, server):
    client, js = await open_stream(nats)
    subscription = await client.subscribe("x")
    server.stall_jetstream(True)
    for call in (js.stream_info(STREAM), js.publish(SUBJECTS + "k")):
        with pytest.raises(errors.TimeoutError):
            await call
    await client.publish("x")
    await subscription.next_msg()
    assert keys(server) == ""


@pytest.mark.parametrize(("is_replicated", "expected"), [(True, {0, 1, 2}), (False, {2})])
def test_only_replicas_give_stale_reads(is_replicated, expected):
    async def scenario(nats, server):
        _, js = await open_stream(nats)
        server.stale_reads(1)
        for _ in range(2):
            await js.publish(SUBJECTS + "k", b"x")
            await asyncio.sleep(0.6)
        assert (await js.get_last_msg(STREAM, SUBJECTS + "k")).seq == 2
        info = await js.stream_info(STREAM)
        assert info.state.last_seq == 2 or not info.cluster.leader
        with suppress(NotFoundError):
            return (await js.get_last_msg(STREAM, SUBJECTS + "k", direct=True)).seq
        return 0

    assert {simulate(scenario, seed, is_replicated=is_replicated) for seed in SEEDS} == expected


@simulated
async def test_snapshot_can_be_restored_twice(nats, server):
    _, js = await open_stream(nats)
    await js.publish(SUBJECTS + "1")
    snapshot = server.snapshot()
    for _ in range(2):
        assert (await js.publish(SUBJECTS + "2")).seq == 2
        server.rollback(snapshot)
        assert keys(server) == "1"
        await asyncio.sleep(1)


def test_work_runs_in_the_context_of_its_owner():
    seen = []

    async def scenario(nats, server):
        async def connect():
            OWNER.set("a")
            return await open_stream(nats, log=lambda _: seen.append(("log", OWNER.get())))

        async def receive(_):
            seen.append(("callback", OWNER.get()))

        client, js = await asyncio.create_task(connect())
        OWNER.set("test")
        await client.subscribe(SUBJECTS + "k", cb=receive)
        server.stop()
        server.start()
        await asyncio.sleep(1)
        await js.publish(SUBJECTS + "k", b"x", headers={"h": "v"})
        await asyncio.sleep(1)

    simulate(scenario, on_store=lambda *stored: seen.append((stored, OWNER.get())))
    stored = STREAM, SUBJECTS + "k", 1, b"x", {"h": "v"}, "a"
    assert seen == [("log", "a"), (stored, None), ("callback", "a")]


@simulated
async def test_failures_of_callbacks_are_recorded(nats, server):
    async def fail(_):
        raise KeyError

    client = await nats.connect()
    await client.subscribe("x", cb=fail)
    await client.publish("x")
    await until(lambda: server.callback_errors)
    name, error = server.callback_errors.pop()
    assert (name, type(error)) == ("a", KeyError)


def test_idle_and_partitioned_clients_set_no_timers():
    async def scenario(nats):
        await open_stream(nats, "a")
        await open_stream(nats, "b")
        nats.server.partition("b")
        await asyncio.Event().wait()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner, pytest.raises(DeadlockError):
        runner.run(scenario(Simulated()))


async def churn(nats, server):
    """Lets three stores write under random faults, and returns what each of them saw."""
    rng, trace, latest = server._network.rng, [], {name: {} for name in "abc"}

    async def node(name):
        def on_job(key, _, revision):
            trace.append((now(), name, key, revision))
            latest[name][key] = revision

        store = ClusterStore(await nats.connect(name), ignore, on_job)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(store.listen())
            while now() < 100:
                await asyncio.sleep(rng.random())
                row = JobRow(name=rng.choice("xyz"), id="1", home=name, work="")
                if found := await store.read_job(row.name):
                    with suppress(NodeError):
                        await store.write(WriteJob(row, found[1]))
            await asyncio.sleep(130 - now())
            store.close()

    faults = [
        server.partition,
        lambda name: server.lose_replies(name, 0.5),
        lambda name: server.delay(name, outbound_s=rng.uniform(0, 8), inbound_s=rng.uniform(0, 8)),
        lambda _: server.stall_jetstream(True),
        lambda _: server.stale_reads(0.5),
        lambda _: server.stop(),
        lambda _: setattr(server, "is_full", True),
        *[lambda _: server.clear_faults()] * 3,
    ]
    nodes = asyncio.gather(*map(node, "abc"))
    while now() < 70:
        await asyncio.sleep(rng.uniform(1, 8))
        rng.choice(faults)(rng.choice("abc"))
    server.clear_faults()
    await nodes
    assert latest["a"] == latest["b"] == latest["c"] != {}
    return trace


def test_stores_converge_after_faults_and_a_seed_repeats():
    traces = [simulate(churn, seed) for seed in (1, 1, 2)]
    assert traces[0] == traces[1] != traces[2]
