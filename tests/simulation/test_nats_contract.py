"""The NATS contract. Each scenario runs on the simulated and on a real server."""

import asyncio
import functools
import random
from contextlib import aclosing, asynccontextmanager

import msgspec
import pytest
from nats import errors
from nats.js import errors as js_errors
from nats.js.api import ConsumerConfig, DeliverPolicy

from maxwell.cluster.core.actions import Announce, Enqueue, WriteJob, WriteNode
from maxwell.cluster.core.state_schema import ROW_BYTES_MAX, SCHEMA_VERSION, JobRow, NodeRow
from maxwell.cluster.ledger.store import Head, LedgerStore
from maxwell.cluster.transport import jetstream, relay, work_queue
from maxwell.cluster.transport.jetstream import STREAM, SUBJECTS, ClusterStore
from maxwell.cluster.transport.relay import Relay
from maxwell.cluster.transport.work_queue import WorkQueue
from maxwell.errors import MaxwellError, NodeError
from support.program import HANG_S
from support.simulation.nats.backends import Real, Simulated, settle, until

EXPECTED = "Nats-Expected-Last-Subject-Sequence"
PAYLOAD_BYTES_MAX = 1 << 20
NODE = NodeRow(name="a", id="1", epoch=1)


@pytest.fixture(scope="module")
def real(tmp_path_factory):
    backend = Real(tmp_path_factory.mktemp("nats"))
    yield backend
    backend.server.close()


@pytest.fixture(params=["simulated", "replicated", "real"])
def nats(request, monkeypatch):
    monkeypatch.setattr(jetstream, "REQUEST_TIMEOUT_S", HANG_S)
    monkeypatch.setattr(work_queue, "WAIT_S", HANG_S)
    monkeypatch.setattr(work_queue, "ACK_WAIT_S", HANG_S)
    if request.param == "real":
        return request.getfixturevalue("real")
    return Simulated(is_replicated=request.param == "replicated")


def scenario(test):
    """Runs an asynchronous test on the loop of its `nats` argument."""

    @functools.wraps(test)
    def run(nats, **arguments):
        nats.run(test(nats, **arguments))

    return run


def job(name, work=""):
    return JobRow(name=name, id="1", home="a", work=work, schema=SCHEMA_VERSION)


class Observed(ClusterStore):
    """A store that records the calls of its callbacks."""

    def __init__(self, client, **options):
        self.rows, self.events = [], []
        super().__init__(
            client,
            lambda row, revision: self.rows.append((row.name, row, revision)),
            lambda *update: self.rows.append(update),
            lambda: self.events.append("rollback"),
            on_expired=lambda *key: self.events.append(key),
            **options,
        )

    @asynccontextmanager
    async def listening(self):
        task = asyncio.create_task(self.listen())
        try:
            yield
        finally:
            self.close()
            self._restart_watch.set()
            await task


async def open_store(nats, name="a", **options):
    store = Observed(await nats.connect(name), **options)
    await store.open()
    assert await store.upgrade_stream() == []
    return store


async def open_stream(nats):
    """Returns a client and its JetStream context, with production's stream."""
    client = await nats.connect()
    await Observed(client).open()
    return client, client.jetstream(timeout=HANG_S)


async def put(js, key, data=b"", headers=None):
    return (await js.publish(SUBJECTS + key, data, headers=headers)).seq


async def failure(call):
    """Returns the type, code and description of a call's JetStream error."""
    with pytest.raises(js_errors.APIError) as caught:
        await call
    return caught.type, caught.value.err_code, caught.value.description


async def watch(js, pattern, **options):
    return await js.subscribe(SUBJECTS + pattern, stream=STREAM, ordered_consumer=True, **options)


async def next_update(subscription):
    """Returns the key, the stream and consumer sequence numbers, and the pending count."""
    message = await subscription.next_msg(None)
    key, metadata = message.subject.removeprefix(SUBJECTS), message.metadata
    return key, metadata.sequence.stream, metadata.sequence.consumer, metadata.num_pending


async def echo(message):
    await message.respond(message.data)


# Core NATS.


@scenario
async def test_messages_reach_matching_subscriptions_in_order(nats):
    sender, receiver = await nats.connect("a"), await nats.connect("b")
    one_token, any_tokens = await receiver.subscribe("x.*"), await receiver.subscribe("x.>")
    await settle(receiver)
    subjects = ["x.1", "x", "x.1.2", "y.1", *(f"x.{number}" for number in range(2, 30))]
    for subject in subjects:
        await sender.publish(subject)
    for subscription, expected in (
        (one_token, ["x.1", *subjects[4:]]),
        (any_tokens, ["x.1", "x.1.2", *subjects[4:]]),
    ):
        assert [(await subscription.next_msg(None)).subject for _ in expected] == expected


@scenario
async def test_request_is_answered_refused_or_times_out(nats):
    client, peer = await nats.connect("a"), await nats.connect("b")
    service = await peer.subscribe("echo", cb=echo)
    await peer.subscribe("silent")
    await settle(peer)
    assert (await client.request("echo", b"x", timeout=HANG_S)).data == b"x"
    with pytest.raises(errors.TimeoutError):
        await client.request("silent", timeout=0.01)
    await service.unsubscribe()
    await settle(peer)
    with pytest.raises(errors.NoRespondersError):
        await client.request("echo", timeout=HANG_S)
    with pytest.raises(errors.BadSubjectError):
        await client.request("two words")


@scenario
async def test_inboxes_are_unique_and_start_with_the_name(nats):
    clients = [await nats.connect("a"), await nats.connect("a")]
    inboxes = {client.new_inbox() for client in clients * 2}
    assert [inbox.split(".")[:-1] for inbox in inboxes] == [["_INBOX", "a"]] * 4


@scenario
async def test_payload_limit(nats):
    logged = []
    client = await nats.connect(log=logged.append)
    await client.subscribe("echo", cb=echo)
    data = bytes(PAYLOAD_BYTES_MAX)
    assert (await client.request("echo", data, timeout=HANG_S)).data == data
    with pytest.raises(errors.MaxPayloadError):
        await client.publish("echo", data + b"x")
    stats = client.stats
    assert stats["reconnects"] == 0
    await client.publish("echo", data, headers={"a": "b"})  # Only the server counts the headers.
    await until(lambda: any(line.startswith("reconnected to NATS") for line in logged))
    assert stats["reconnects"] == 1


@scenario
async def test_closed_client_fails_its_calls(nats):
    client = await nats.connect()
    subscription = await client.subscribe("x")
    waiting = asyncio.create_task(subscription.next_msg(None))
    await settle(client)
    await client.close()
    assert not client.is_connected
    for call in (waiting, client.publish("x"), client.subscribe("x"), subscription.unsubscribe()):
        with pytest.raises(errors.ConnectionClosedError):
            await call


@scenario
async def test_client_buffers_while_the_server_is_down(nats):
    client = await nats.connect()
    subscription = await client.subscribe("x")
    await nats.stop()
    with pytest.raises(errors.TimeoutError):
        await client.request("x", b"late", timeout=0.01)
    for _ in range(2):
        await client.publish("y", bytes(1_000_000))
    with pytest.raises(errors.OutboundBufferLimitError):
        await client.publish("y", bytes(1_000_000))
    with pytest.raises(NodeError) as caught:
        await nats.connect("b")
    assert caught.value.code == "MX2030"
    await nats.start()
    assert (await subscription.next_msg(None)).data == b"late"


# Streams.


@scenario
async def test_missing_streams_and_consumers(nats):
    js = (await nats.connect()).jetstream(timeout=HANG_S)
    no_stream = js_errors.NotFoundError, 10059, "stream not found"
    assert await failure(js.stream_info(STREAM)) == no_stream
    assert await failure(js.get_last_msg(STREAM, SUBJECTS + "k")) == no_stream
    assert await failure(watch(js, "*")) == no_stream
    with pytest.raises(errors.NoRespondersError):
        await js.get_last_msg(STREAM, SUBJECTS + "k", direct=True)
    with pytest.raises(js_errors.NoStreamResponseError):
        await put(js, "k")
    await open_store(nats)
    assert (await failure(js.consumer_info(STREAM, "x")))[:2] == (js_errors.NotFoundError, 10014)


@pytest.mark.parametrize("nats", ["simulated", "real"], indirect=True)
@scenario
async def test_stream_creation_and_update(nats):
    js = (await nats.connect()).jetstream(timeout=HANG_S)
    create = functools.partial(js.add_stream, name="s", subjects=["s"])
    assert (await failure(create(num_replicas=3)))[:2] == (js_errors.ServerError, 10074)
    config = (await create()).config
    assert (config.num_replicas, config.allow_msg_ttl, config.allow_direct) == (1, False, False)
    assert (await create()).config == config
    assert (await failure(create(max_msg_size=9)))[:2] == (js_errors.BadRequestError, 10058)
    assert (await failure(js.publish("s", msg_ttl=1)))[:2] == (js_errors.BadRequestError, 10166)
    assert (await failure(js.update_stream(config, num_replicas=3)))[1] == 10074
    assert (await js.update_stream(config, allow_msg_ttl=True)).config.allow_msg_ttl
    assert (await failure(js.update_stream(config)))[1] == 10052
    assert not (await js.stream_info("s")).cluster.name


@scenario
async def test_compare_and_set(nats):
    _, js = await open_stream(nats)
    assert await put(js, "k", b"1", {EXPECTED: "0"}) == 1
    assert await put(js, "other") == 2
    for key, expected, actual in (("k", 0, 1), ("k", 2, 1), ("missing", 1, 0)):
        assert await failure(put(js, key, b"x", {EXPECTED: str(expected)})) == (
            js_errors.BadRequestError,
            10071,
            f"wrong last sequence: {actual}",
        )
    assert await put(js, "k", b"2", {EXPECTED: "1"}) == 3
    state = (await js.stream_info(STREAM)).state
    assert (state.messages, state.first_seq, state.last_seq) == (2, 2, 3)


@scenario
async def test_size_limit_counts_headers_and_precedes_the_comparison(nats):
    _, js = await open_stream(nats)
    assert await put(js, "k", bytes(ROW_BYTES_MAX)) == 1
    error = await failure(put(js, "k", bytes(ROW_BYTES_MAX), {EXPECTED: "7"}))
    assert error[:2] == (js_errors.BadRequestError, 10054)


@pytest.mark.parametrize("direct", [True, False])
@scenario
async def test_reads_of_values_and_delete_markers(nats, direct):
    _, js = await open_stream(nats)
    read = functools.partial(js.get_last_msg, STREAM, SUBJECTS + "k", direct=direct)
    with pytest.raises(js_errors.NotFoundError):
        await read()
    await put(js, "k", b"\xff")
    stored = await read()
    assert (stored.subject, stored.seq, stored.data) == (SUBJECTS + "k", 1, b"\xff")
    await put(js, "k", b"", {"KV-Operation": "DEL"})
    marker = await read()
    assert (marker.seq, marker.data, marker.headers["KV-Operation"]) == (2, None, "DEL")
    with pytest.raises(js_errors.KeyNotFoundError):
        await (await js.key_value(jetstream.BUCKET)).get("k")


@scenario
async def test_full_server_rejects_writes_and_serves_reads(nats):
    store = await open_store(nats)
    revision = await store.write(WriteJob(job("j"), 0))
    await nats.fill()
    with pytest.raises(NodeError, match="out of storage") as caught:
        await store.write(WriteJob(job("j"), revision))
    assert (caught.value.code, caught.value.__cause__.err_code) == ("MX2034", 10023)
    assert await store.delete_job("j", revision) is None
    assert await store.read_job("j") == (job("j"), revision)
    await store.scan("job")
    assert store.rows == [("j", job("j"), revision)]


# Watches.


@scenario
async def test_watch_delivers_current_values_and_then_changes(nats):
    _, js = await open_stream(nats)
    for key in ("job.1", "job.2", "node.1", "job.1", "job.3.x", "job.3"):
        await put(js, key)
    subscription = await watch(js, "job.*")
    assert [await next_update(subscription) for _ in range(3)] == [
        ("job.2", 2, 1, 2),
        ("job.1", 4, 2, 1),
        ("job.3", 6, 3, 0),
    ]
    await put(js, "node.1")
    await put(js, "job.2")
    assert await next_update(subscription) == ("job.2", 8, 4, 0)
    info = await subscription.consumer_info()
    assert (info.num_pending, info.delivered.consumer_seq) == (0, 4)


@scenario
async def test_watch_of_several_patterns_keeps_the_stream_order(nats):
    _, js = await open_stream(nats)
    config = ConsumerConfig(filter_subjects=[SUBJECTS + "a.*", SUBJECTS + "b.1"])
    for key in ("b.1", "b.2", "a.1"):
        await put(js, key)
    subscription = await watch(js, "a.*", config=config)
    assert [(await next_update(subscription))[:2] for _ in range(2)] == [("b.1", 1), ("a.1", 3)]
    await asyncio.gather(*(put(js, "a.1") for _ in range(20)))
    revisions = [3]
    while revisions[-1] < 23:  # The server may skip replaced values.
        revisions.append((await next_update(subscription))[1])
    assert revisions == sorted(set(revisions))


@scenario
async def test_consumer_sends_heartbeats_and_expires_without_a_subscriber(nats):
    client, js = await open_stream(nats)
    await put(js, "k")
    inbox = await client.subscribe(client.new_inbox())
    options = {"ack_policy": "none", "idle_heartbeat": 0.1, "inactive_threshold": 0.1}
    await js.add_consumer(STREAM, deliver_subject=inbox.subject, **options)
    while not (await inbox.next_msg(None)).reply:
        pass
    headers = (await inbox.next_msg(None)).headers
    assert (headers["Status"], headers["Description"]) == ("100", "Idle Heartbeat")
    assert headers["Nats-Last-Consumer"] == "1"
    await inbox.unsubscribe()
    while (await js.stream_info(STREAM)).state.consumer_count:  # noqa: ASYNC110
        await asyncio.sleep(0.05)


@scenario
async def test_watch_resumes_after_its_consumer_disappears(nats):
    _, js = await open_stream(nats)
    await put(js, "1")
    subscription = await watch(js, "*", idle_heartbeat=0.1)
    assert (await next_update(subscription))[:2] == ("1", 1)
    await js.delete_consumer(STREAM, subscription._consumer)
    await put(js, "2")
    assert await next_update(subscription) == ("2", 2, 1, 0)


@scenario
async def test_watch_from_a_future_revision_skips_earlier_writes(nats):
    """This is the state of a watch that resumes after a rollback."""
    _, js = await open_stream(nats)
    config = ConsumerConfig(deliver_policy=DeliverPolicy.BY_START_SEQUENCE, opt_start_seq=3)
    subscription = await watch(js, "*", config=config)
    for key in "123":
        await put(js, key)
    # The real server's pending count includes the skipped writes.
    assert (await next_update(subscription))[:3] == ("3", 3, 1)


# ClusterStore and LedgerStore.


@scenario
async def test_store_has_one_winner_for_each_revision(nats):
    stores = [await open_store(nats, name) for name in "abc"]
    rows = [job("j.1", work) for work in "abc"]
    revisions = await asyncio.gather(
        *(store.write(WriteJob(row, 0)) for store, row in zip(stores, rows, strict=True))
    )
    assert sorted(revisions, key=bool) == [None, None, 1]
    assert await stores[0].read_job("j.1") == (rows[revisions.index(1)], 1)
    assert await stores[0].read_job("missing") == (None, 0)
    assert await stores[0].get_or_create("reward.x", b"a") == b"a"
    assert await stores[1].get_or_create("reward.x", b"b") == b"a"
    with pytest.raises(NodeError, match="size limit"):
        await stores[0].write(WriteJob(job("large", "x" * ROW_BYTES_MAX), 0))


@scenario
async def test_store_loads_and_watches_the_selected_keys(nats):
    keys = ["member.*", "job.1"]
    writer, reader = await open_store(nats), await open_store(nats, "b", watched_keys=lambda: keys)
    await reader.scan("job")  # Ends although there is no row.
    await writer.write(WriteJob(job("0"), 0))
    await writer.write(WriteNode(NODE, 0))
    async with reader.listening():
        await until(lambda: reader.is_synced)
        assert reader.rows == [("a", NODE, 2), ("0", job("0"), 1)]
        await writer.write(WriteJob(job("2"), 0))
        await writer.announce(Announce(NODE, 2))
        await writer.delete_job("1", 0)
        await until(lambda: reader.last_revision == 5)
        assert reader.rows[2:] == [("a", NODE, 2), ("1", None, 5)]
        keys = ["job.2"]
        reader.update_watch()
        await until(lambda: reader.rows[4:] == [("2", job("2"), 3)])


@scenario
async def test_only_an_unreplaced_delete_marker_expires(nats, monkeypatch):
    monkeypatch.setattr(jetstream, "DELETE_MARKER_TTL_S", 1)
    store = await open_store(nats)
    assert await store.write(WriteJob(job("reused"), 0)) == 1
    assert await store.delete_job("reused", 7) is None
    assert await store.delete_job("reused", 1) == 2
    await put(store._js, "job.reused", b"")
    assert await store.delete_job("gone", 0) == 4
    while await store.read_job("gone") != (None, 0):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    assert await store.read_job("reused") == (None, 3)
    assert await store.write(WriteJob(job("gone"), 4)) is None
    assert store.events == [("gone", 4)]
    assert await store.write(WriteJob(job("gone"), 0)) == 5


@scenario
async def test_restart_keeps_rows_and_the_queue_but_no_watch(nats):
    store, queue = await open_store(nats), await open_queue(nats)
    await store.write(WriteJob(job("j"), 0))
    await queue.publish(Enqueue("j", 1))
    subscription = await watch(store._js, "job.*", idle_heartbeat=HANG_S)
    await nats.stop()
    assert await store.write(WriteJob(job("j"), 1)) is None
    assert await store.read_job("j") is None
    await nats.start()
    with pytest.raises(js_errors.NotFoundError):
        await subscription.consumer_info()
    assert await store.write(WriteJob(job("j"), 1)) == 2
    assert await pull(queue) == ("j", 1, 1)


@scenario
async def test_store_detects_a_rollback_and_reloads(nats):
    store = await open_store(nats)
    await store.write(WriteNode(NODE, 0))
    snapshot = nats.snapshot()
    await store.get_or_create("reward.x", b"kept")
    assert await store.write(WriteNode(NODE, 1)) == 3
    async with store.listening():
        await until(lambda: store.last_revision == 3)
        await nats.stop()
        store.rows.clear()
        await nats.start(snapshot)
        assert await store.write(WriteNode(NODE, 3)) is None
        await until(lambda: store.rows)
    assert (store.events[0], store.rows[0]) == ("rollback", ("a", NODE, 1))
    stored = await store._js.get_last_msg(STREAM, SUBJECTS + "reward.x")
    assert (stored.seq, stored.data) == (2, b"kept")


@scenario
async def test_ledger_commit_fences_the_previous_holder(nats):
    client, _ = await open_stream(nats)
    first, second = LedgerStore(client), LedgerStore(await nats.connect("b"))
    rows = {"key": random.Random(0).randbytes(300_000)}
    assert await first.head("a") == Head()
    version = await first.snapshot("a", rows)
    head = await first.commit("a", Head(), Head(holder="a", version=version))
    assert (await second.head("a"), version.count) == (head, 2)
    assert await second.read("a", version) == rows
    await second.commit("a", head, Head(holder="b"))
    assert (await failure(first.commit("a", head, head)))[1] == 10071
    await second.sweep(10)
    with pytest.raises(js_errors.NotFoundError):
        await first.read("a", version)


# WorkQueue.


async def open_queue(nats, name="a"):
    client = await nats.connect(name)
    await Observed(client).open()
    queue = WorkQueue(client)
    assert await queue.open()
    return queue


async def pull(queue, *, accepts=True, waits=True):
    """Returns the next job's name, revision and delivery count, or None.

    A pull that does not wait can miss a message whose write the server has just acknowledged.
    """
    taken = []

    async def take(entry, count):
        taken.append((*entry, count))
        return accepts

    return taken[0] if await queue.pull(take, waits=waits) else None


async def pull_message(client):
    subject = f"$JS.API.CONSUMER.MSG.NEXT.{work_queue.STREAM}.{work_queue.CONSUMER}"
    inbox = await client.subscribe(client.new_inbox())
    await client.publish(subject, msgspec.json.encode({"batch": 1}), inbox.subject)
    return inbox


async def until_consumer(queue, **expected):
    while True:
        info = await queue._js.consumer_info(work_queue.STREAM, work_queue.CONSUMER)
        if all(getattr(info, name) == value for name, value in expected.items()):
            return
        await asyncio.sleep(0.01)


@scenario
async def test_queue_holds_a_revision_once_until_it_is_acknowledged(nats):
    queue = await open_queue(nats)
    for entry in (("j", 7), ("j", 7), ("k", 3)):
        await queue.publish(Enqueue(*entry))
    assert await pull(queue) == ("j", 7, 1)
    await until_consumer(queue, num_pending=1)
    assert [await pull(queue, waits=False) for _ in range(2)] == [("k", 3, 1), None]
    while (await queue._js.stream_info(work_queue.STREAM)).state.messages:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await queue.publish(Enqueue("j", 7))
    assert await pull(queue) == ("j", 7, 1)


@scenario
async def test_refused_job_is_redelivered_before_newer_ones(nats):
    queue = await open_queue(nats)
    for entry in (("j", 1), ("k", 2)):
        await queue.publish(Enqueue(*entry))
    message = await (await pull_message(queue._client)).next_msg(None)
    await queue._client.request(message.reply, b"-NAK", timeout=HANG_S)  # `nak` is asynchronous.
    assert await pull(queue) == ("j", 1, 2)
    assert await pull(queue, accepts=False) == ("k", 2, 1)
    assert await pull(queue) == ("k", 2, 2)


@scenario
async def test_undecided_job_goes_to_another_node_and_a_late_ack_counts(nats, monkeypatch):
    monkeypatch.setattr(work_queue, "ACK_WAIT_S", 0.1)
    first, second = await open_queue(nats, "a"), await open_queue(nats, "b")
    await first.publish(Enqueue("j", 1))
    message = await (await pull_message(first._client)).next_msg(None)
    assert await pull(second, accepts=False) == ("j", 1, 2)
    await message.ack()
    await until_consumer(first, num_ack_pending=0)
    assert await pull(second, waits=False) is None


@scenario
async def test_waiting_pulls_are_served_in_order_unless_abandoned(nats):
    queue = await open_queue(nats)
    abandoned, *inboxes = [await pull_message(queue._client) for _ in range(3)]
    await until_consumer(queue, num_waiting=3)
    await abandoned.unsubscribe()
    for revision, inbox in enumerate(inboxes):
        await queue.publish(Enqueue("j", revision))
        message = await inbox.next_msg(None)
        assert (message.subject, message.metadata.num_delivered) == (f"maxwell.queue.{revision}", 1)


@scenario
async def test_pull_expires_or_fails_without_a_consumer(nats, monkeypatch):
    queue = await open_queue(nats)
    monkeypatch.setattr(work_queue, "NS_PER_S", 10**7 // HANG_S)  # The server waits 10 ms.
    assert await pull(queue) is None
    await queue._js.delete_consumer(work_queue.STREAM, work_queue.CONSUMER)
    with pytest.raises(errors.Error) as caught:
        await pull(queue)
    assert caught.type is errors.Error


# Relay.


async def serve(nats, app, **options):
    """Serves an application as node b, and returns the relay of node a."""
    client = await nats.connect("b")
    await Relay(client).serve("b", app, **options)
    await settle(client)
    return Relay(await nats.connect("a"))


async def repeat(scope, receive, send):
    """Responds with the request's body, or with as many bytes as the query says."""
    body = (await receive())["body"] or bytes(int(scope["query_string"]))
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": body})


@scenario
async def test_relay_carries_requests_long_responses_and_notifications(nats):
    notifications = asyncio.Queue()
    peer = await serve(nats, repeat, on_notification=notifications.put_nowait)
    assert (await peer.request("b", "POST", "/", b"body")).body == b"body"
    assert (await peer.request("b", "GET", "/?1500000")).body == bytes(1_500_000)
    await peer.notify("b", b"note")
    assert await notifications.get() == b"note"


@scenario
async def test_relay_reports_an_absent_peer_and_an_oversized_request(nats):
    peer = await serve(nats, repeat)
    for node, body, code, cause in (
        ("c", b"x", "MX2031", errors.NoRespondersError),
        ("b", bytes(PAYLOAD_BYTES_MAX), "MX1006", type(None)),
    ):
        with pytest.raises(MaxwellError) as caught:
            await peer.request(node, "POST", "/", body)
        assert (caught.value.code, type(caught.value.__cause__)) == (code, cause)


@scenario
async def test_relay_ends_a_response_once_its_reader_leaves(nats, monkeypatch):
    monkeypatch.setattr(relay, "STREAM_AFTER_S", 0)
    monkeypatch.setattr(relay, "PING_INTERVAL_S", 0.01)
    monkeypatch.setattr(relay, "ACK_TIMEOUT_S", 86_400)
    ended = asyncio.Event()

    async def endless(scope, receive, send):
        try:
            await send({"type": "http.response.start", "status": 200, "headers": []})
            while True:
                body = bytes(relay.CHUNK_BYTES_MAX)
                await send({"type": "http.response.body", "body": body, "more_body": True})
        finally:
            ended.set()

    _, chunks = await (await serve(nats, endless)).stream("b", "/", may_stall=True)
    async with aclosing(chunks):
        for _ in range(3):
            assert await anext(chunks)
    await ended.wait()


@pytest.mark.parametrize("size_bytes", [10, 3 << 20])
@scenario
async def test_relay_reports_a_response_that_breaks_off(nats, size_bytes):
    async def failing(scope, receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": bytes(size_bytes), "more_body": True})
        raise NodeError("the node is stopping")

    peer = await serve(nats, failing)
    for method in ("GET", "POST"):
        with pytest.raises(NodeError, match="broke off") as caught:
            await peer.request("b", method, "/")
        assert caught.value.code == "MX2031"
