"""A shutdown waits for a reply while its client reads, or while the gateway has yet to send it."""

import socket
from contextlib import suppress
from itertools import count

import pytest

from maxwell.node.http.reply_deliveries import STALL_TIMEOUT_S, Delivery
from support.program import HANG_S, await_true


@pytest.fixture
def ends():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), HANG_S) as client,
        listener.accept()[0] as server,
    ):
        server.setblocking(False)
        yield server, client


def fill(server):
    sent_bytes = 0
    with suppress(BlockingIOError):
        while True:
            sent_bytes += server.send(bytes(1 << 16))
    return sent_bytes


def test_a_slow_provider_is_awaited_until_the_client_goes(ends):
    delivery = Delivery(ends[0])
    assert all(delivery.poll(n * STALL_TIMEOUT_S) for n in range(3))
    ends[0].close()
    assert not delivery.poll(3 * STALL_TIMEOUT_S)


def test_a_written_reply_is_awaited_until_it_has_arrived(ends):
    server, client = ends
    delivery, unread_bytes = Delivery(server), fill(server)
    delivery.is_written = True
    assert all(delivery.poll(0) for _ in range(3))
    while unread_bytes:
        unread_bytes -= len(client.recv(1 << 20))
    await_true("it has arrived", lambda: not delivery.poll(0))


def test_a_stalled_client_is_awaited_only_if_it_reads_again(ends):
    server, client = ends
    delivery, unread_bytes = Delivery(server), fill(server)
    delivery.is_written = True
    times_s = count(0, STALL_TIMEOUT_S)
    await_true("it has stalled", lambda: not delivery.poll(next(times_s)))
    while unread_bytes:
        unread_bytes -= len(client.recv(1 << 20))
    await_true("it has progressed", lambda: delivery.poll(next(times_s)))
