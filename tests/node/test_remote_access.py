"""Tests remote access: TLS, certificates, tokens and their error messages.

Both Python clients and browser-like requests connect to the real API process on loopback.
"""

from __future__ import annotations

import asyncio
import http.client
import os
import random
import socket
import ssl
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import aiohttp
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

import maxwell
from maxwell.client import transport_aio, transport_sync
from maxwell.errors import MaxwellError
from maxwell.node.http.auth import TokenAuthMiddleware
from maxwell.node.http.bind_address import BindAddress, listen
from maxwell.node.http.certificate import (
    ReloadingTlsContext,
    load_certificate,
    self_signed_certificate,
)
from maxwell.node.http.listeners import Listeners
from maxwell.records.api.auth_token import ReloadingToken, load_or_create_token
from maxwell.records.api.node_address import Address, find_node
from support.node.fake_engine import TOKEN, ApiFixture, Client, serving

pytestmark = [pytest.mark.slow, pytest.mark.tier("ci")]

HERE = BindAddress("127.0.0.1", 0)


@pytest.fixture(scope="module")
def outside(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ApiFixture, Address]]:
    listeners = Listeners(None, HERE)
    with serving(tmp_path_factory.mktemp("node"), listeners) as served:
        address = listeners.address(TOKEN)
        assert address is not None
        yield served, address._replace(port=served.port)


def connection_error(address: str) -> MaxwellError | None:
    """Connects with both clients, checks that they agree, and returns the error, if any."""

    async def ask() -> None:
        async with maxwell.connect(address, token="") as node:
            await node.info()

    def ask_sync() -> None:
        with maxwell.connect_sync(address, token="") as node:
            node.info()

    errors: list[MaxwellError | None] = []
    for attempt in (ask_sync, lambda: asyncio.run(ask())):
        try:
            attempt()
            errors.append(None)
        except MaxwellError as error:
            errors.append(error)
    one, other = errors
    assert type(one) is type(other)
    if one is not None and other is not None:
        assert (one.code, one.hint) == (other.code, other.hint)
        assert "Traceback" not in one.message
    return one


@pytest.mark.tier("test")
def test_full_url_is_sufficient_to_connect(outside: tuple[ApiFixture, Address]) -> None:
    served, address = outside
    assert connection_error(address.full_url) is None
    served.engine.add("a")
    served.engine.write("a", b"one\ntwo\n")
    served.engine.end("a")
    with maxwell.connect_sync(address.full_url) as node:
        process = node.process("a")
        assert list(process.logs()) == ["one", "two"]
        assert process.wait().outcome == "finished"
        connections = list(node._transport._idle)
        assert [p.name for p in node.processes(ended=True)] == ["a"]
        assert node._transport._idle == connections  # The TLS connection is reused.

    async def read() -> list[str]:
        async with maxwell.connect(address.full_url) as node:
            return [line async for line in node.process("a").logs()]

    assert asyncio.run(read()) == ["one", "two"]


def test_connection_errors_name_their_cause(
    outside: tuple[ApiFixture, Address], tmp_path: Path
) -> None:
    _, address = outside
    free = socket.socket()
    free.bind(("127.0.0.1", 0))
    nowhere = free.getsockname()[1]
    with serving(tmp_path) as plain:
        wrong: dict[str, tuple[str, str]] = {
            address._replace(token="x").full_url: ("MX2004", "missing or invalid API token"),
            address._replace(token="").full_url: ("MX2004", "missing or invalid API token"),
            address._replace(fingerprint="0" * 64).full_url: (
                "MX2021",
                "does not match the pinned fingerprint",
            ),
            address._replace(fingerprint="").full_url: (
                "MX2021",
                "not signed by a trusted authority",
            ),
            address._replace(port=nowhere).full_url: ("MX2001", "no node is running at"),
            address._replace(port=plain.port).full_url: ("MX2021", "does not support HTTPS"),
            address._replace(is_remote=False, fingerprint="").full_url: (
                "MX2021",
                "sent to an HTTPS port",
            ),
        }
        for text, (code, words) in wrong.items():
            error = connection_error(text)
            assert error is not None, words
            assert (error.code, words in error.message) == (code, True), error.message
            assert error.hint
            assert TOKEN not in error.message
    free.close()


def test_stalled_clients_do_not_block_others(outside: tuple[ApiFixture, Address]) -> None:
    """Clients that send nothing or stall during the handshake do not block others."""
    served, address = outside
    silent = [socket.create_connection(("127.0.0.1", served.port), 60) for _ in range(50)]
    rng = random.Random(15)
    for connection in silent[::2]:
        start = rng.choice([b"\x16\x03\x01", b"\x16", b"", b"GET ", b"\x80"])
        connection.sendall(start + rng.randbytes(rng.randrange(200)))
    assert connection_error(address.full_url) is None
    for connection in silent:
        connection.close()
    assert connection_error(address.full_url) is None


def test_ipv6_connection(tmp_path: Path) -> None:
    try:
        listeners = Listeners(None, BindAddress("::1", 0))
        listeners.open(tmp_path)
    except MaxwellError:
        pytest.skip("this machine has no IPv6")
    listeners.close()
    with serving(tmp_path, Listeners(None, BindAddress("::1", 0))) as served:
        fingerprint = self_signed_certificate(tmp_path, []).fingerprint
        there = f"https://[::1]:{served.port}/?token={TOKEN}#sha256={fingerprint}"
        assert connection_error(there) is None


def test_port_in_use_is_reported() -> None:
    with listen(HERE) as taken:
        with pytest.raises(MaxwellError, match="failed to listen on") as refused:
            listen(HERE._replace(port=taken.getsockname()[1]))
        assert "choose another port" in str(refused.value.hint)


def test_connect_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """Connecting times out because the listener never accepts and its backlog is full."""
    monkeypatch.setattr(transport_sync, "CONNECT_S", 0.2)
    monkeypatch.setattr(transport_aio, "ANSWER", aiohttp.ClientTimeout(sock_connect=0.2))
    with ExitStack() as stack:
        full = stack.enter_context(socket.socket())
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        for _ in range(3):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(full.getsockname())
        error = connection_error(f"https://127.0.0.1:{full.getsockname()[1]}#sha256={'0' * 64}")
        assert error is not None
        assert (error.code, "timed out" in error.message) == ("MX2001", True), error.message


class Authority:
    """A private certificate authority."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "an authority")])
        self.file = folder / "authority.pem"
        made = self._made(self.name, self.key, days=9, is_authority=True)
        self.file.write_bytes(made.public_bytes(serialization.Encoding.PEM))

    def sign(self, host: str, *, days: int = 9) -> tuple[Path, Path]:
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "node")])
        made = self._made(subject, key, days=days, host=host)
        files = self.folder / "node.pem", self.folder / "node.key"
        files[0].write_bytes(made.public_bytes(serialization.Encoding.PEM))
        files[1].write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )
        return files

    def _made(
        self,
        subject: x509.Name,
        key: ec.EllipticCurvePrivateKey,
        *,
        days: int,
        host: str = "",
        is_authority: bool = False,
    ) -> x509.Certificate:
        end = datetime.now(UTC) + timedelta(days=days)
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self.name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(end - timedelta(days=99))
            .not_valid_after(end)
            .add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
        )
        if host:
            names = x509.SubjectAlternativeName([x509.DNSName(host)])
            builder = builder.add_extension(names, critical=False)
        return builder.sign(self.key, hashes.SHA256())


@pytest.mark.parametrize(
    ("host", "days", "words"),
    [
        ("localhost", 9, ""),
        ("localhost", -1, "has expired"),
        ("other.example", 9, "not valid for localhost"),
    ],
)
def test_ca_signed_certificate_is_verified(
    host: str, days: int, words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    with serving(tmp_path, Listeners(None, HERE, authority.sign(host, days=days))) as served:
        error = connection_error(f"https://localhost:{served.port}/?token={TOKEN}")
        assert (error is None) == (not words)
        if error is not None:
            assert (error.code, words in error.message) == ("MX2021", True), error.message


def test_renewed_certificate_is_reloaded(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    files = authority.sign("localhost")
    tls = ReloadingTlsContext(load_certificate(*files))
    first = served_certificate(tls)
    assert tls.reload() is None
    assert served_certificate(tls) == first
    files[0].write_text("half")
    assert "failed to reload" in str(tls.reload())
    assert served_certificate(tls) == first
    authority.sign("localhost")
    assert tls.reload() is None
    assert served_certificate(tls) != first


def served_certificate(tls: ReloadingTlsContext) -> bytes:
    """Returns the server's certificate from an in-memory TLS handshake."""
    theirs, ours = ssl.MemoryBIO(), ssl.MemoryBIO()
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname = False
    trusting.verify_mode = ssl.CERT_NONE
    client = trusting.wrap_bio(theirs, ours)
    server = tls.context.wrap_bio(ours, theirs, server_side=True)
    for side in (client, server, client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    certificate = client.getpeercert(binary_form=True)
    assert certificate
    return certificate


def test_self_signed_certificate_is_reused_and_key_is_private(tmp_path: Path) -> None:
    made = self_signed_certificate(tmp_path, ["localhost", "127.0.0.1"])
    assert len(made.fingerprint) == 64
    assert self_signed_certificate(tmp_path, ["another"]) == made
    assert stat.S_IMODE(Path(made.key).stat().st_mode) == 0o600
    # Clients can also load the certificate as a CA file.
    context = ssl.create_default_context(cafile=made.path)
    assert context.get_ca_certs() is not None
    Path(made.path).write_text("-----BEGIN CERTIFICATE-----\nx")
    with pytest.raises(MaxwellError, match="failed to load the TLS certificate") as damaged:
        self_signed_certificate(tmp_path, [])
    assert "delete" in str(damaged.value.hint)


def test_unusable_certificate_is_rejected(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    certificate, key = authority.sign("localhost")
    locked = tmp_path / "locked.key"
    secret = serialization.load_pem_private_key(key.read_bytes(), None)
    locked.write_bytes(
        secret.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"password"),
        )
    )
    other = self_signed_certificate(tmp_path, ["localhost"])
    for files, words in (
        ((tmp_path / "none", key), "No such file"),
        ((certificate, Path(other.key)), "does not match the certificate"),
        ((key, key), "not a PEM certificate"),
        ((certificate, locked), "password-protected"),
    ):
        with pytest.raises(MaxwellError) as refused:
            load_certificate(*files)
        assert words in refused.value.message, refused.value.message


def test_web_ui_works_over_tls(outside: tuple[ApiFixture, Address]) -> None:
    served, _ = outside
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    browser = http.client.HTTPSConnection("127.0.0.1", served.port, context=context, timeout=60)

    def ask(method: str, path: str, **headers: str) -> http.client.HTTPResponse:
        browser.request(method, path, headers=headers)
        answer = browser.getresponse()
        answer.read()
        return answer

    # Any host name is accepted over TLS, since a machine can have several.
    assert ask("GET", f"/?token={TOKEN}", Host="box.example:7654").status == 200
    assert ask("GET", "/?token=wrong", Host="box.example:7654").status == 401
    browser.close()


def test_plain_http_redirects_to_https(outside: tuple[ApiFixture, Address]) -> None:
    served, _ = outside
    web = Client(port=served.port)
    web.request("GET", f"/?token={TOKEN}")
    answer = web.getresponse()
    answer.read()
    assert answer.status == 307
    assert answer.headers["location"] == f"https://localhost:{served.port}/"
    status, body = web.ask("GET", "/v1/node", Authorization=f"Bearer {TOKEN}")
    assert (status, b"HTTPS" in body) == (400, True)
    web.close()


def response_status(guard: TokenAuthMiddleware, client: str, **scope: object) -> int:
    """Returns the middleware's HTTP status for a request; 200 if it is allowed."""
    request = {
        "type": "http",
        "method": "GET",
        "path": "/v1/node",
        "query_string": b"",
        "scheme": "http",
        "client": (client, 1),
        "headers": [(b"host", b"localhost"), (b"authorization", f"Bearer {TOKEN}".encode())],
    }
    sent: list[dict[str, object]] = []

    async def send(message: dict[str, object]) -> None:
        sent.append(message)

    async def receive() -> dict[str, object]:
        return {"type": "http.disconnect"}

    asyncio.run(guard(request | scope, receive, send))
    return int(str(sent[0]["status"]))


async def ok_app(scope: object, receive: object, send: Callable[[object], object]) -> None:
    del scope, receive
    await send({"type": "http.response.start", "status": 200})  # type: ignore[misc]


def test_plain_http_is_loopback_only() -> None:
    shared = TokenAuthMiddleware(ok_app, ReloadingToken(TOKEN), "localhost")
    for peer in ("127.0.0.1", "127.8.8.8", "::1", "::ffff:127.0.0.1"):
        assert response_status(shared, peer) == 200, peer
    for peer in ("192.0.2.1", "2001:db8::1", "::ffff:192.0.2.1", "", "x"):
        assert response_status(shared, peer) == 400, peer
        assert response_status(shared, peer, scheme="https") == 200
    closed = TokenAuthMiddleware(ok_app, ReloadingToken(TOKEN), "localhost", is_plain=False)
    assert response_status(closed, "127.0.0.1") == 400


def test_one_port_serves_http_and_https(tmp_path: Path) -> None:
    """With `--http 7654`, one port serves both HTTPS and the local plain HTTP web UI."""
    free = socket.create_server(("127.0.0.1", 0))
    port = free.getsockname()[1]
    free.close()
    listeners = Listeners(port, BindAddress("127.0.0.1", port))
    with serving(tmp_path, listeners) as served:
        assert served.port == port
        assert connection_error(f"http://127.0.0.1:{port}/?token={TOKEN}") is None
        away = Address(host="127.0.0.1", port=port, token=TOKEN, is_remote=True)
        known = self_signed_certificate(tmp_path, []).fingerprint
        assert connection_error(away._replace(fingerprint=known).full_url) is None


def test_token_is_persisted_and_can_be_rotated(tmp_path: Path) -> None:
    path = tmp_path / "token"
    first = load_or_create_token(path)
    assert load_or_create_token(path) == first
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    now = ReloadingToken(first, path)
    assert str(now) == first
    path.write_text("another-token-of-mine\n")
    path.chmod(0o644)
    assert str(now) == "another-token-of-mine"
    # As after a restart of the API process.
    assert str(ReloadingToken(first, path)) == "another-token-of-mine"
    assert load_or_create_token(path) == "another-token-of-mine"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    for wrong in ("", "short", "with space in the middle", "x" * 300, "ü" * 20):
        path.write_text(wrong)
        with pytest.raises(MaxwellError, match="invalid API token in"):
            load_or_create_token(path)
        assert str(now) == "another-token-of-mine"
    path.unlink()
    assert str(now) == "another-token-of-mine"


@pytest.mark.skipif(os.getuid() != 0, reason="switching users requires root")
def test_unix_socket_rejects_other_users_regardless_of_mode(tmp_path: Path) -> None:
    ask = (
        "import os, socket, sys\n"
        "connection = socket.socket(socket.AF_UNIX)\n"
        "os.chdir(sys.argv[1])\n"
        "os.setuid(65534)\n"
        "connection.connect('node.sock')\n"
        "connection.sendall(b'GET /v1/node HTTP/1.0\\r\\nHost: node\\r\\n\\r\\n')\n"
        "print(connection.makefile().read())\n"
    )
    with serving(tmp_path) as served:
        served.path.chmod(0o666)
        tmp_path.chmod(0o755)
        command = [sys.executable, "-S", "-c", ask, str(tmp_path)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert "403" in done.stdout.splitlines()[0], done.stderr
        assert "only the node's owner" in done.stdout


def test_fingerprint_accepts_openssl_format() -> None:
    digits = "AB" * 32
    for text in (digits, digits.lower(), ":".join(["AB"] * 32)):
        assert find_node(f"https://x#sha256={text}", {}).fingerprint == digits.lower()
