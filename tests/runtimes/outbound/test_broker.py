"""Tests the broker's address fallback, TLS verification and HTTP response handling.

The broker connects to scripted loopback servers. DNS is mocked to return only loopback addresses.
"""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from maxwell.config import RequestConfig
from maxwell.runtimes.outbound.errors import ECONNREFUSED, EPROTO, ETIMEDOUT
from maxwell.runtimes.outbound.request_executor import Broker, RequestResult
from maxwell.util.fdio import wait_readable
from support.certificates import server_tls_context

OK = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi"


class ScriptedServer:
    """A server that replies to every request with fixed bytes and closes the connection."""

    def __init__(
        self,
        response: bytes,
        host: str = "127.0.0.1",
        port: int = 0,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self.answer = response
        self.tls = tls
        self.seen: list[bytes] = []
        self.listener = socket.create_server((host, port))
        self.port: int = self.listener.getsockname()[1]
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self.listener.accept()
            except OSError:  # The listener was closed.
                return
            with connection, suppress(OSError):
                self._answer(connection)

    def _answer(self, connection: socket.socket) -> None:
        if self.tls is not None:
            connection = self.tls.wrap_socket(connection, server_side=True)
        with connection:
            request = b""
            while b"\r\n\r\n" not in request and (part := connection.recv(65_536)):
                request += part
            # A client that rejects the certificate disconnects without sending a request.
            if request:
                self.seen.append(request)
                connection.sendall(self.answer)

    def close(self) -> None:
        # `close` alone does not interrupt a blocked `accept`.
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()


Serve = Callable[..., ScriptedServer]


@pytest.fixture
def serve() -> Iterator[Serve]:
    with ExitStack() as open_servers:

        def start(answer: bytes = OK, **where: object) -> ScriptedServer:
            server = ScriptedServer(answer, **where)  # pyright: ignore[reportArgumentType]
            open_servers.callback(server.close)
            return server

        yield start


def send_request(
    url: str, *headers: str, method: str = "GET", timeout_s: float = 60
) -> RequestResult:
    rule = RequestConfig(
        name="api", url=url, local=True, timeout_ns=int(timeout_s * 1e9), methods=(method,)
    )
    broker = Broker({})
    broker.submit(1, 1, [rule], "\n".join((f"{method} {url}", *headers)).encode())
    wait_readable(broker, timeout_s=120)
    (response,) = broker.take_results()
    return response


@pytest.fixture
def fake_dns(monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """Returns a function that makes a test hostname resolve to given loopback addresses."""

    def answer_with(port: int, *addresses: str, scheme: str = "http") -> str:
        def answers(*_: object, **__: object) -> list[tuple[object, ...]]:
            return [(0, 1, 6, "", (address, port)) for address in addresses]

        monkeypatch.setattr("socket.getaddrinfo", answers)
        return f"{scheme}://several.example:{port}/"

    return answer_with


def test_refused_connection_falls_back_to_next_address(
    serve: Serve, fake_dns: Callable[..., str]
) -> None:
    server = serve(host="127.0.0.3")
    response = send_request(fake_dns(server.port, "127.0.0.1", "::1", "127.0.0.2", "127.0.0.3"))
    assert (response.errno, response.data) == (0, b"200 OK\ncontent-length: 2\n\nhi")
    assert b"host: several.example" in server.seen[0].lower()


def test_unresponsive_address_falls_back_to_next_address(
    serve: Serve, fake_dns: Callable[..., str]
) -> None:
    """One listener's backlog is full, so connecting to it hangs past the request timeout."""
    server = serve()
    with socket.socket() as silent, ExitStack() as waiting:
        silent.bind(("127.0.0.2", server.port))
        silent.listen(0)
        for _ in range(4):
            one = waiting.enter_context(socket.socket())
            one.setblocking(False)
            one.connect_ex(("127.0.0.2", server.port))
        url = fake_dns(server.port, "127.0.0.2", "127.0.0.1")
        assert send_request(url).data.endswith(b"hi")
        assert len(server.seen) == 1
        url = fake_dns(server.port, "127.0.0.2")
        assert send_request(url, timeout_s=0.5).errno == ETIMEDOUT


@pytest.mark.parametrize(("name", "errno"), [("several.example", 0), ("other.example", EPROTO)])
def test_certificate_is_verified_against_hostname(
    serve: Serve,
    fake_dns: Callable[..., str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    errno: int,
) -> None:
    server = serve(host="127.0.0.2", tls=server_tls_context(tmp_path, name))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "own.pem"))
    response = send_request(fake_dns(server.port, "127.0.0.1", "127.0.0.2", scheme="https"))
    assert response.errno == errno
    assert len(server.seen) == (errno == 0)


def test_all_addresses_refusing_returns_econnrefused(
    serve: Serve, fake_dns: Callable[..., str]
) -> None:
    server = serve()
    response = send_request(fake_dns(server.port, "127.0.0.2", "127.0.0.3"))
    assert (response.errno, response.credits) == (ECONNREFUSED, 0)
    assert not server.seen


@pytest.mark.parametrize("status", ["100 Continue", "102 Processing", "103 Early Hints"])
def test_informational_responses_are_skipped(serve: Serve, status: str) -> None:
    early = f"HTTP/1.1 {status}\r\nlink: </a.css>\r\n\r\n".encode()
    server = serve(early * 3 + OK)
    response = send_request(f"http://127.0.0.1:{server.port}/")
    assert (response.status, response.data) == (200, b"200 OK\ncontent-length: 2\n\nhi")


def test_unsolicited_upgrade_is_protocol_error(serve: Serve) -> None:
    server = serve(b"HTTP/1.1 101 Switching Protocols\r\nupgrade: x\r\n\r\n")
    assert send_request(f"http://127.0.0.1:{server.port}/").errno == EPROTO


def test_repeated_headers_all_arrive(serve: Serve) -> None:
    server = serve(OK.replace(b"\r\n\r\n", b"\r\nset-cookie: a=1\r\nset-cookie: b=2\r\n\r\n"))
    response = send_request(
        f"http://127.0.0.1:{server.port}/", "x-part: 1", "accept: a/b", "X-Part: 2"
    )
    lines = server.seen[0].lower().split(b"\r\n")
    assert [line for line in lines if line.startswith(b"x-part")] == [b"x-part: 1", b"x-part: 2"]
    assert lines.count(b"accept: a/b") == 1
    assert response.data.startswith(
        b"200 OK\ncontent-length: 2\nset-cookie: a=1\nset-cookie: b=2\n"
    )


CHUNKED = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n"


def test_chunked_response_headers_are_rewritten(serve: Serve) -> None:
    server = serve(
        CHUNKED + b"connection: close, X-Hop\r\nx-hop: 1\r\nkeep-alive: timeout=5\r\n"
        b"trailer: x-sum\r\nx-kept: 1\r\n\r\n3\r\nabc\r\n2;note=1\r\nde\r\n0\r\nx-sum: 1\r\n\r\n"
    )
    response = send_request(f"http://127.0.0.1:{server.port}/")
    assert response.data == b"200 OK\ncontent-length: 5\nx-kept: 1\n\nabcde"


@pytest.mark.parametrize(
    "answer",
    [
        CHUNKED + b"\r\n3\r\nabc\r\n",
        CHUNKED + b"\r\n3\r\na",
        b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nabc",
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: gzip, chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    ],
)
def test_truncated_response_is_protocol_error(serve: Serve, answer: bytes) -> None:
    server = serve(answer)
    assert send_request(f"http://127.0.0.1:{server.port}/").errno == EPROTO


def test_response_without_length_is_read_until_close(serve: Serve) -> None:
    server = serve(b"HTTP/1.0 200 OK\r\n\r\nabc")
    assert send_request(f"http://127.0.0.1:{server.port}/").data == b"200 OK\n\nabc"


def test_head_response_has_no_body(serve: Serve) -> None:
    server = serve(CHUNKED + b"x-a: 1\r\n\r\n")
    assert (
        send_request(f"http://127.0.0.1:{server.port}/", method="HEAD").data
        == b"200 OK\nx-a: 1\n\n"
    )
