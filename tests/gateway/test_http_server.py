"""The framing of requests and responses on a client's connection."""

import asyncio
import random
import socket
import sys
from contextlib import asynccontextmanager, closing

import pytest

from maxwell.gateway.worker.serving.client_connection import READ_BYTES
from maxwell.gateway.worker.serving.client_response import ClientResponse
from maxwell.gateway.worker.serving.connections import ConnectionGroup, DescriptorPool
from maxwell.gateway.worker.serving.request_parser import RequestParser
from support.program import HANG_S

POST = b"POST /a%3Ab?k=v+w HTTP/1.1\r\n"
SIZED = b"Content-Length: 3\r\n\r\nabc"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n2;x=y\r\nbc\r\n0\r\nTrailing: 1\r\n\r\n"
UPGRADE = b"Connection: Upgrade\r\nUpgrade: h2c\r\n"
VALID = [POST + offer + body for offer in (b"", UPGRADE) for body in (SIZED, CHUNKED)]
LAST = b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n"
LARGE = b"Content-Length: 3000000\r\n\r\n" + bytes(3_000_000)


async def echo(request):
    if request.path == "/refused":
        return ClientResponse(401)
    body = b""
    while piece := await request.writer.read(request):
        body += piece
    return ClientResponse(200, body)


@asynccontextmanager
async def connected(handler):
    ours, theirs = socket.socketpair()
    with closing(ConnectionGroup(DescriptorPool())) as group:
        group.take(theirs, b"", handler)
        reader, writer = await asyncio.open_connection(sock=ours)
        async with asyncio.timeout(HANG_S):
            with closing(writer):
                yield reader, writer


def exchange(data, handler=echo):
    """Returns the status and the body of each response, until the server closes."""

    async def main():
        async with connected(handler) as (reader, writer):
            writer.write(data)
            await writer.drain()
            return await reader.read()

    responses = asyncio.run(main()).split(b"HTTP/1.")[1:]
    return [(int(one[2:5]), one.partition(b"\r\n\r\n")[2]) for one in responses]


def test_pipelined_requests_are_answered_in_order():
    data = b"".join(VALID) + b"POST /refused HTTP/1.1\r\n" + SIZED + b"HEAD / HTTP/1.1\r\n" + SIZED
    assert exchange(data + LAST) == [(200, b"abc")] * 4 + [(401, b""), (200, b""), (200, b"")]


def test_pipeline_is_bounded():
    assert exchange(VALID[0] * 99) == [(200, b"abc")] * 33 + [(400, b"")]


def test_large_bodies_pass_in_both_directions():
    assert exchange(POST + LARGE + LAST) == [(200, bytes(3_000_000)), (200, b"")]


@pytest.mark.parametrize("offer", [b"", UPGRADE])
def test_client_that_waits_for_permission_is_asked_for_its_body(offer):
    async def main():
        async with connected(echo) as (reader, writer):
            writer.write(POST + offer + b"Expect: 100-Continue\r\n" + SIZED.removesuffix(b"abc"))
            assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
            writer.write(b"abc")
            assert (await reader.readuntil(b"abc")).startswith(b"HTTP/1.1 200")

    asyncio.run(main())


def test_refused_request_is_not_asked_for_its_body():
    head = b"POST /refused HTTP/1.1\r\nExpect: 100-continue\r\n"
    assert exchange(head + LARGE) == [(401, b"")]


def test_client_can_finish_sending_a_refused_body():
    assert exchange(b"POST /refused HTTP/1.1\r\n" + LARGE) == [(401, b"")]


@pytest.mark.parametrize("kind", [KeyError, TimeoutError, BrokenPipeError])
def test_failing_handler_gives_a_server_error_and_is_logged_at_once(kind, caplog):
    tasks = []  # An exception's frames can keep its task until the next full collection.

    async def fail(request):
        tasks.append(asyncio.current_task())
        raise kind

    assert exchange(LAST, fail) == [(500, b"")]
    assert kind.__name__ in caplog.text


@pytest.mark.parametrize(
    "data",
    [
        b"\x16\x03\x01",
        POST + b"Content-Length: 3\r\n" + CHUNKED,
        POST + b"Content-Length: 4\r\n" + SIZED,
        POST + b"Content-Type: a\r\nContent-Type: b\r\n" + SIZED,
        POST + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n",
        POST + b"A: b\nc\r\n" + SIZED,
        POST + b"A: b\r\n" * 200 + SIZED,
        POST + b"A: %b\r\n" % (b"b" * 9_000) + SIZED,
        (POST + b"A: ").ljust((1 << 17) + 1, b"b"),
        b"GET /%b HTTP/1.1\r\n\r\n" % (b"a" * 9_000),
    ],
    ids=len,
)
def test_invalid_request_is_refused(data):
    assert exchange(data) == [(400, b"")]


def test_any_split_gives_the_same_requests_and_damage_raises_nothing():
    rng = random.Random(0)

    def parse(data):
        with closing(RequestParser(None)) as parser:
            while data:
                size = rng.randrange(1, 80)
                parser.feed(data[:size])
                data = data[size:]
        return [
            (one.path, one.query, b"".join(one.unread), one.is_complete, "Trailing" in one.headers)
            for one in parser.requests
        ]

    for _ in range(300):
        data = bytearray().join(rng.choices(VALID, k=3))
        assert parse(bytes(data)) == [("/a:b", [("k", "v w")], b"abc", True, False)] * 3
        data[rng.randrange(len(data))] = rng.randrange(256)
        parse(bytes(data))


def test_tiny_chunks_take_about_the_memory_that_is_counted():
    with closing(RequestParser(None)) as parser:
        parser.feed(POST + b"Transfer-Encoding: chunked\r\n\r\n" + b"2\r\nab\r\n" * 5_000)
    pieces = parser.requests[0].unread
    assert b"".join(pieces) == b"ab" * 5_000
    assert sum(map(sys.getsizeof, [pieces, *pieces])) < 2 * parser.unread_bytes


def test_body_that_waits_for_its_handler_is_bounded():
    async def measure(request):
        while request.transport.is_reading():  # noqa: ASYNC110 - a pause has no event
            await asyncio.sleep(0)
        return ClientResponse(200, b"%d" % sum(map(len, request.unread)))

    [(_, size)] = exchange(POST + LARGE, measure)
    assert int(size) <= READ_BYTES
