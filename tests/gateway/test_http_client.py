"""The gateway's HTTP client, against scripted servers and proxies on loopback."""

from __future__ import annotations

import asyncio
import gzip
import os
import random
import socket
import ssl
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from unittest.mock import patch

import pytest
from multidict import CIMultiDict
from yarl import URL

from maxwell._native import EventTemplate, SocketReader, TextRelay
from maxwell.gateway.shared.environment import variables
from maxwell.gateway.worker.http_client import connection
from maxwell.gateway.worker.http_client.dial import Dialer
from maxwell.gateway.worker.http_client.errors import MalformedHead, NotSent, ProviderError
from maxwell.gateway.worker.http_client.pool import IdleLimits, UpstreamPool
from maxwell.gateway.worker.http_client.tls import TlsSession
from maxwell.gateway.worker.serving import server
from maxwell.gateway.worker.serving.connections import DescriptorPool
from maxwell.util.fdio import wait_readable
from maxwell.util.proxy_variables import find_proxy
from maxwell.util.tls_context import provider_context
from support.certificates import server_tls_context
from support.program import HANG_S

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
ZIPPED = gzip.compress(b"ok", mtime=0)


async def copy(reader, writer):
    while data := await reader.read(65_536):
        writer.write(data)


class Rig:
    def __init__(self, stack, server_tls, authority, poller):
        self.stack, self.requests, self.writers = stack, [], []
        self.server_tls, self.authority = server_tls, authority
        self.trusted = ssl.create_default_context(cafile=authority)
        self.descriptors = DescriptorPool()
        pool = UpstreamPool(lambda: self.trusted, self.descriptors, poller, IdleLimits())
        self.pool = stack.enter_context(closing(pool))

    async def listen(self, handle, scheme="http"):
        async def serve(reader, writer):
            self.writers.append(writer)
            with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
                await handle(reader, writer)
            writer.transport.abort()

        tls = self.server_tls if scheme == "https" else None
        server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls)
        self.stack.callback(server.close)
        return URL(f"{scheme}://localhost:{server.sockets[0].getsockname()[1]}/v1?a=b c")

    async def provider(self, *replies, scheme="http"):
        """Sends each reply's pieces in turn. None closes the connection."""
        script = iter(replies)

        async def handle(reader, writer):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                size = head.partition(b"Content-Length: ")[2].partition(b"\r")[0]
                self.requests.append((head, await reader.readexactly(int(size or 0))))
                for piece in next(script):
                    if piece is None:
                        writer.close()
                        await writer.wait_closed()
                        return
                    writer.write(piece)
                    await writer.drain()
                    await asyncio.sleep(0)

        return await self.listen(handle, scheme)

    async def send(
        self, url, body=b"{}", *, method="POST", proxy=None, timeout_s=HANG_S, **headers
    ):
        options = {"proxy": proxy, "timeout_s": timeout_s}
        return await self.pool.send(method, url, CIMultiDict(headers), body, **options)

    async def fetch(self, *arguments, **options):
        with closing(await self.send(*arguments, **options)) as response:
            return b"".join([chunk async for chunk in response.chunks()])


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    directory = tmp_path_factory.mktemp("tls")
    server_tls = server_tls_context(directory, "localhost")

    @asynccontextmanager
    async def opened(poller):
        async with AsyncExitStack() as stack:
            yield Rig(stack, server_tls, directory / "own.pem", poller)

    def run(scenario):
        meter = server.LoadMeter()

        async def main():
            async with opened(meter.streams) as one, asyncio.timeout(HANG_S):
                await scenario(one)

        with (
            patch.object(server, "_POLL_INTERVAL_S", 0),  # Reads then follow the script.
            asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(meter)) as runner,
        ):
            runner.run(main())

    return run


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_large_bodies_pass_both_ways_on_one_connection(rig, scheme):
    body = random.Random(0).randbytes(3_000_000)
    reply = [b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body), body]

    @rig
    async def _(r):
        url = await r.provider(reply, [OK], scheme=scheme)
        assert (await r.fetch(url, body), await r.fetch(url)) == (body, b"ok")
        assert [sent for _, sent in r.requests] == [body, b"{}"]
        assert r.requests[0][0].startswith(b"POST /v1?a=b+c HTTP/1.1\r\nHost: localhost:")
        assert len(r.writers) == 1


@pytest.mark.parametrize(
    "reply",
    [
        b"HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\n" + OK,
        b"HTTP/1.0 200 OK\r\n\r\nok",
        b"HTTP/1.1 200 OK\nContent-Length: 2\n\nok",
        CHUNKED + b"1;x=y\r\no\r\n1\r\nk\r\n0\r\nTrailer: t\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\n" + ZIPPED,
        OK + OK,
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nContent-Encoding: none\r\n\r\nok",
        b"HTTP/1.1 200 OK\r\nContent-Encoding: UTF-8\r\n\r\nok",
    ],
)
def test_every_framing_gives_the_body_however_it_is_split(rig, reply):
    @rig
    async def _(r):
        for size in (1, 7, len(reply)):
            pieces = [reply[start : start + size] for start in range(0, len(reply), size)]
            assert await r.fetch(await r.provider([*pieces, None])) == b"ok"


@pytest.mark.parametrize(
    ("reply", "kind"),
    [
        (b"", ProviderError),
        (OK[:-1], ProviderError),
        (CHUNKED + b"2\r\nok\r\n", ProviderError),
        (CHUNKED + b"zz\r\n", ProviderError),
        (b"SSH-2.0\r\n", MalformedHead),
        (b"HTTP/1.1 200 OK\r\nX: " + b"x" * 300_000, MalformedHead),
        (b"HTTP/1.1 200 OK\r\nContent-Encoding: br\r\n\r\nok", MalformedHead),
        (b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\n" + ZIPPED[:-1], ProviderError),
    ],
    ids=range(8),
)
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_broken_response_is_an_error_and_is_not_requested_again(rig, reply, kind, scheme):
    @rig
    async def _(r):
        url = await r.provider([OK], [reply, None], [OK], scheme=scheme)
        await r.fetch(url)
        with pytest.raises(ProviderError) as caught:
            await r.fetch(url)
        assert (type(caught.value), len(r.requests)) == (kind, 2)


def test_damaged_responses_raise_only_provider_errors(rig):
    rng, whole = random.Random(1), CHUNKED + b"2\r\nok\r\n0\r\n\r\n"

    @rig
    async def _(r):
        outcomes = set()
        for _ in range(150):
            at = rng.randrange(len(whole))
            reply = whole[:at] + rng.randbytes(rng.randrange(3)) + whole[at + rng.randrange(3) :]
            try:
                outcomes.add(type(await r.fetch(await r.provider([reply, None]))))
            except ProviderError as error:
                outcomes.add(type(error))
        assert outcomes == {bytes, ProviderError, MalformedHead}


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_request_that_crosses_the_providers_close_is_sent_on_a_new_connection(rig, scheme):
    @rig
    async def _(r):
        url = await r.provider([OK], [OK], scheme=scheme)
        await r.fetch(url)
        # The event loop gets no chance to notice the close before the next request.
        r.writers[0].get_extra_info("socket").shutdown(socket.SHUT_RDWR)
        assert await r.fetch(url, b"second") == b"ok"
        assert len(r.writers) == 2


def test_connections_are_dropped_before_the_server_would_close_them():
    limits, origin = IdleLimits(), ("https", "a", 443, None)
    assert [limits.limit_s(origin, header) for header in ("", "timeout=15, max=9")] == [55, 14]
    assert limits.limit_s(("https", "a", 443, URL("http://proxy")), "") == 4
    limits.on_closed(origin, 10)
    assert (limits.limit_s(origin, ""), limits.limit_s(("https", "b", 443, None), "")) == (9, 55)
    limits.on_closed(origin, 0.5)
    assert limits.limit_s(origin, "") == 0.25


def test_request_that_a_closing_tls_server_has_not_read_is_sent_again(rig, monkeypatch):
    monkeypatch.setattr(connection, "_RESET_DELAY_S", 1)

    def serve(listener, context):
        for is_closing in (True, False):
            with context.wrap_socket(listener.accept()[0], server_side=True) as client:
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                client.recv(65_536)
                client.sendall(OK)
                if is_closing:
                    wait_readable(client, timeout_s=HANG_S)
                    client.settimeout(0)
                    with suppress(OSError):  # It sends its alert, and stops at the first record.
                        client.unwrap()

    @rig
    async def _(r):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            url = URL(f"https://localhost:{listener.getsockname()[1]}")
            serving = asyncio.create_task(asyncio.to_thread(serve, listener, r.server_tls))
            assert (await r.fetch(url), await r.fetch(url, bytes(20_000))) == (b"ok", b"ok")
            await serving


def test_response_before_a_corrupt_record_is_kept(rig):
    async def corrupt(reader, writer):
        await reader.readuntil(b"{}")
        writer.write(OK)
        os.write(writer.get_extra_info("socket").fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))
        await reader.read()

    @rig
    async def _(r):
        assert await r.fetch(await r.listen(corrupt, "https")) == b"ok"


def test_tls_content_is_returned_as_soon_as_its_record_is_whole(rig):
    rng, incoming, outgoing = random.Random(0), ssl.MemoryBIO(), ssl.MemoryBIO()

    @rig
    async def _(r):
        server = r.server_tls.wrap_bio(incoming, outgoing, server_side=True)
        session, is_complete = TlsSession(r.trusted, "localhost"), False
        while not is_complete:
            reply, is_complete = session.handshake(outgoing.read())
            incoming.write(reply)
            with suppress(ssl.SSLWantReadError):
                server.do_handshake()
        for _ in range(500):
            sizes = rng.choices([1, 2, 30, 16_383, 16_384, 16_385], k=rng.randrange(1, 4))
            pieces = [rng.randbytes(size) for size in sizes]
            for piece in pieces:
                server.write(piece)
            data = outgoing.read()
            cut = rng.choice([0, -1, -sizes[-1], rng.randrange(len(data))])
            content = session.reader.decrypt(data[:cut]) + session.reader.decrypt(data[cut:])
            assert content == b"".join(pieces)
        assert not session.reader.is_closed


def test_each_request_on_a_connection_has_its_own_timeout(rig):
    @rig
    async def _(r):
        url = await r.provider([OK], [OK[:-1]], [])
        await r.fetch(url)
        (idle,) = r.descriptors.spare
        idle.on_alarm()  # An earlier request's alarm may ring at any time.
        with closing(await r.send(url)) as response:
            chunks = response.chunks()
            assert await anext(chunks) == b"o"
            response.on_alarm()
            r.writers[0].write(b"k")
            assert [chunk async for chunk in chunks] == [b"k"]
        with pytest.raises(TimeoutError):
            await r.fetch(url, timeout_s=0.01)
        assert len(r.writers) == 1


def test_response_that_comes_before_the_whole_request_is_read(rig):
    async def refuse(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")
        await asyncio.Event().wait()

    @rig
    async def _(r):
        url = await r.listen(refuse)
        for _ in range(2):
            with closing(await r.send(url, bytes(30_000_000))) as response:
                assert response.status == 413
        assert len(r.writers) == 2


def test_head_response_has_no_body_and_silence_times_out(rig):
    @rig
    async def _(r):
        assert await r.fetch(await r.provider([OK[:-2]]), b"", method="HEAD") == b""
        with pytest.raises(TimeoutError):
            await r.fetch(await r.provider([CHUNKED]), timeout_s=0.01)


def test_nothing_is_sent_to_an_unverified_server_or_with_a_broken_header(rig):
    @rig
    async def _(r):
        url = await r.provider([OK], scheme="https")
        with pytest.raises(NotSent, match="line break"):
            await r.fetch(url, Authorization="key\r\nX: y")
        with pytest.raises(NotSent, match="mismatch"):
            await r.fetch(url.with_host("127.0.0.1"))
        r.trusted = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        with pytest.raises(NotSent, match="certificate verify failed"):
            await r.fetch(url)
        assert r.requests == []


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_https_is_tunnelled_through_a_proxy(rig, scheme):
    async def tunnel(reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        if b"Proxy-Authorization: Basic dTpwQHNz\r\n" not in head:
            writer.write(b"HTTP/1.1 407 Denied\r\n\r\n")
            await reader.read()
            return
        port = int(head.split()[1].partition(b":")[2])
        from_provider, to_provider = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"HTTP/1.1 200 Connected\r\n\r\n")
        with closing(to_provider):
            await asyncio.gather(copy(reader, to_provider), copy(from_provider, writer))

    @rig
    async def _(r):
        url, proxy = await r.provider([OK], scheme="https"), await r.listen(tunnel, scheme)
        with pytest.raises(NotSent, match="407 Denied"):
            await r.fetch(url, proxy=proxy)
        body = bytes(100_000)
        assert await r.fetch(url, body, proxy=proxy.with_user("u").with_password("p@ss")) == b"ok"
        ((head, sent),) = r.requests
        assert (b"Proxy" in head, sent) == (False, body)


def test_unread_stream_is_not_buffered_without_limit(rig):
    @rig
    async def _(r):
        piece = b"10000\r\n%b\r\n" % bytes(0x10000)
        url = await r.provider([CHUNKED, *[piece] * 400, b"0\r\n\r\n"])
        with closing(await r.send(url)) as response:
            while not r.writers[0].transport.get_write_buffer_size():  # noqa: ASYNC110
                await asyncio.sleep(0)
            assert response.received_bytes < 300_000
            assert sum([len(chunk) async for chunk in response.chunks()]) == 400 * 0x10000


class FlakyClient:
    """A shortcut to a client whose socket is often full."""

    def __init__(self, rng):
        self.rng, self.written, self.digested, self.text_bytes = rng, b"", [], 0
        self.is_between_events = True
        self.stalls = 0

    def open(self, *, is_chunked):
        if not self.is_between_events:
            return None
        self.near, self.far = socket.socketpair()
        self.near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
        with suppress(BlockingIOError):
            for _ in range(self.rng.choice([0, 0, 5, 100])):
                self.near.send(b"\0", socket.MSG_DONTWAIT)
        template = EventTemplate([b'"', b'"\n\n'], [b'"', b'"\n\n'], "t")
        return TextRelay(template, self.near.fileno(), self.digested.append, is_chunked)

    def close(self, relay):
        relay.flush()
        self.near.close()
        with self.far, self.far.makefile("rb") as sent:
            self.written += sent.read().lstrip(b"\0") + (relay.unsent or b"")
        self.stalls += bool(relay.unsent)
        self.text_bytes += relay.text_bytes


def framed(data, form=b"%x\r\n%b\r\n"):
    return form % (len(data), data)


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("is_chunked", [True, False])
def test_relay_keeps_a_stream_whole_wherever_it_is_cut(rig, scheme, is_chunked):
    rng, forms = random.Random(0), [b"%x\r\n%b\r\n", b"0%X\r\n%b\r\n", b"%x;a\r\n%b\r\n"]
    events = [b'"%09d"\n\n' % n if n % 7 else framed(b'""\n\n') + b"\n\n" for n in range(600)]
    client = FlakyClient(rng)

    async def handle(reader, writer):
        await reader.readuntil(b"{}")
        writer.write(CHUNKED if is_chunked else b"HTTP/1.1 200 OK\r\n\r\n")
        rest = b""
        for event in events:
            data = rest + (framed(event, rng.choice(forms)) if is_chunked else event)
            cut = rng.randrange(3 * len(data))
            writer.write(data[:cut])
            rest = data[cut:]
            for _ in range(rng.randrange(6)):
                await asyncio.sleep(0)
        writer.write(rest + b"0\r\n\r\n" * is_chunked)
        writer.close()
        await writer.wait_closed()

    @rig
    async def _(r):
        yielded = b""
        with closing(await r.send(await r.listen(handle, scheme))) as response:
            response.pace()
            async for chunk in response.chunks(client):
                yielded += chunk
                client.written += framed(chunk)
                client.digested.append(chunk)
                client.is_between_events = chunk.endswith(b"\n\n")
        received = await r.fetch(await r.provider([CHUNKED, client.written, framed(b"")]))
        assert received == b"".join(events)
        digested = b"".join(client.digested)
        assert digested.translate(None, b'"\n') == received.translate(None, b'"\n')
        assert client.text_bytes == sum(9 for event in events if event not in yielded) > 0
        assert client.stalls


def test_many_paced_streams_keep_their_order(rig):
    pieces = [b"2\r\n%02d\r\n" % number for number in range(100)]

    async def read(r, url):
        with closing(await r.send(url)) as response:
            response.pace()
            return b"".join([chunk async for chunk in response.chunks()])

    @rig
    async def _(r):
        free = r.descriptors.free
        url = await r.provider(*[[CHUNKED, *pieces, b"0\r\n\r\n"]] * 20)
        bodies = await asyncio.gather(*(read(r, url) for _ in range(20)))
        assert set(bodies) == {b"".join(piece[3:5] for piece in pieces)}
        assert r.descriptors.free == free - 20
        r.pool.close()
        assert r.descriptors.free == free


def test_load_is_reported_while_only_streams_are_read(monkeypatch):
    monkeypatch.setattr(server, "WINDOW_S", 0.01)
    near, far = socket.socketpair()
    with near, far, server.LoadMeter() as meter:
        meter.on_window = (reports := []).append
        meter.streams.add(near.fileno(), SocketReader(near.fileno(), []), print)
        while not reports:
            assert meter.select() == []


@pytest.mark.parametrize("size_bytes", [10, 100_000])
def test_paced_stream_is_read_to_its_end_after_its_last_data_has_arrived(rig, size_bytes):
    @rig
    async def _(r):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.setblocking(False)
            url = URL(f"http://127.0.0.1:{listener.getsockname()[1]}")
            sending = asyncio.create_task(r.send(url))
            provider, _ = await (loop := asyncio.get_running_loop()).sock_accept(listener)
        with provider:
            await loop.sock_recv(provider, 4_096)
            length = b"Content-Length: %d\r\n" % size_bytes * (size_bytes > 10)
            provider.send(b"HTTP/1.1 200 OK\r\n%b\r\n" % length)
            with closing(await sending) as response:
                response.pace()
                await loop.sock_sendall(provider, bytes(size_bytes))
                if not length:
                    provider.shutdown(socket.SHUT_WR)
                assert sum([len(chunk) async for chunk in response.chunks()]) == size_bytes


@pytest.mark.parametrize("value", [b"a\r\n b", b"a\r\n\tb", b"a\x01b", b"a\x7fb"])
def test_irregular_header_is_repaired(rig, value):
    @rig
    async def _(r):
        url = await r.provider([OK.replace(b"OK\r\n", b"OK\r\nX: %b\r\n" % value)])
        with closing(await r.send(url)) as response:
            assert dict(response.headers) == {"X": "a b", "Content-Length": "2"}


def test_silent_connection_is_probed(rig):
    @rig
    async def _(r):
        connected, _ = await Dialer(lambda: r.trusted).dial(await r.provider(), None)
        with connected:
            assert connected.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 60
        await r.fetch(await r.provider([OK]))  # Lets the first server finish accepting.


@pytest.mark.parametrize(("scheme", "kind"), [("http", "socks5"), ("https", "socks5h")])
def test_socks_proxy_relays_and_its_password_stays_private(rig, scheme, kind):
    async def relay(reader, writer):  # RFC 1928 and RFC 1929
        await reader.readexactly((await reader.readexactly(2))[1])
        writer.write(b"\5\2")
        writer.write(b"\1\0" if await reader.readexactly(8) == b"\1\1u\4p@ss" else b"\1\1")
        await reader.readuntil(b"\5\1\0\3\x09localhost")
        port = int.from_bytes(await reader.readexactly(2))
        from_provider, to_provider = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"\5\0\0\1" + bytes(6))
        with closing(to_provider):
            await asyncio.gather(copy(reader, to_provider), copy(from_provider, writer))

    @rig
    async def _(r):
        url = await r.provider([OK], scheme=scheme)
        proxy = URL(f"{kind}://u@127.0.0.1:{(await r.listen(relay)).port}")
        with pytest.raises(NotSent, match=r"through the proxy .* authentication"):
            await r.fetch(url, proxy=proxy.with_password("none"))
        assert await r.fetch(url, proxy=proxy.with_password("p@ss")) == b"ok"
        ((head, _),) = r.requests
        assert (head[:8], b"Proxy" in head) == (b"POST /v1", False)


@pytest.mark.parametrize(
    ("exempt", "host", "is_direct"),
    [
        ("a.test, 127.0.0.0/8", "127.0.0.2:8", True),
        ("::1", "[::1]:8", True),
        ("a.test,*", "b.test", True),
        (".test", "b.test", True),
        ("127.0.0.0/31,::1,/", "127.0.0.2", False),
        ("127.0.0.0/8", "b.test", False),
    ],
)
def test_proxy_settings(monkeypatch, exempt, host, is_direct):
    monkeypatch.setenv("https_proxy", "proxy.test:3128")
    monkeypatch.setenv("no_proxy", exempt)
    assert find_proxy(f"https://{host}/v1") == (None if is_direct else "http://proxy.test:3128")


def test_job_keeps_its_exemption_of_all_hosts():
    found = variables(1, "key", {"HTTPS_PROXY": "http://proxy.test", "NO_PROXY": "*"})
    assert found["NO_PROXY"] == found["no_proxy"] == "*"


def test_authorities_of_model_clients_are_trusted(rig, monkeypatch, tmp_path):
    names = "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "AWS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"

    @rig
    async def _(r):
        for chosen in names:
            for name in names:
                monkeypatch.setenv(name, str(r.authority if name == chosen else tmp_path / "gone"))
            r.trusted = provider_context()
            assert await r.fetch(await r.provider([OK], scheme="https")) == b"ok"
