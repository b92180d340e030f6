"""Allowed hosts are reached through the machine's proxy, which each test plays on loopback."""

import os
import socket
import ssl
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from maxwell.runtimes.command.confine.engine_link import EngineLink
from maxwell.runtimes.command.confine.http_proxy import HttpProxy
from maxwell.runtimes.command.confine.network import NetworkPolicy
from maxwell.runtimes.command.supervisor_protocol import NETWORK_VARIABLE
from maxwell.runtimes.outbound import address_filter
from maxwell.runtimes.outbound.egress_rules import EgressRules
from support.certificates import server_tls_context
from support.package_index import package_index
from support.program import HANG_S

pytestmark = pytest.mark.tier("test")

AUTHORIZATION = b"Proxy-Authorization: Basic " + b64encode(b"me:s@cret") + b"\r\n"
TUNNEL = b"CONNECT a.test:443 HTTP/1.1\r\n\r\n"
GET = b"GET http://a.test/ HTTP/1.1\r\n\r\n"


class Machine:
    def __init__(self, stack):
        self.stack, self.names = stack, {}
        self.listener = self.keep(socket.create_server(("127.0.0.1", 0)))
        self.authority = f"me:s%40cret@127.0.0.1:{self.listener.getsockname()[1]}"

    def keep(self, connection):
        connection.settimeout(HANG_S)
        return self.stack.enter_context(connection)

    def resolve(self, host, port, *_, **__):
        address = host if host.startswith("127.") else self.names.get(host)
        if address is None:
            raise socket.gaierror("unknown name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port))]

    def send(self, request, allowed="a.test"):
        variables = NetworkPolicy([allowed], {}).proxy_settings(0)[1]
        client = self.keep(HttpProxy.from_json(variables.pop(NETWORK_VARIABLE)).open_connection(0))
        assert "cret" not in str(variables)
        client.sendall(request)
        return client

    def accept(self):
        return self.keep(self.listener.accept()[0])


def read_all(connection):
    return b"".join(iter(lambda: connection.recv(4_096), b""))


@pytest.fixture
def machine(monkeypatch):
    with ExitStack() as stack:
        machine = Machine(stack)
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("ALL_PROXY", machine.authority)
        monkeypatch.setattr(socket, "getaddrinfo", machine.resolve)
        yield machine


@pytest.mark.parametrize("allowed", ["a.test", "*.test"])
def test_tunnel_reaches_a_name_that_only_the_proxy_resolves(machine, allowed):
    client, proxy = machine.send(TUNNEL, allowed), machine.accept()
    assert proxy.recv(999) == TUNNEL[:-2] + b"Host: a.test:443\r\n" + AUTHORIZATION + b"\r\n"
    proxy.sendall(b"HTTP/1.0 200 OK\r\n\r\ngreeting")
    proxy.close()
    assert read_all(client) == b"HTTP/1.1 200 Connection established\r\n\r\ngreeting"


def test_socks_proxy(machine, monkeypatch):
    monkeypatch.setenv("https_proxy", f"socks5://{machine.authority}")
    client, proxy = machine.send(TUNNEL), machine.accept()
    for expected, reply in (
        (b"\5\2\0\2", b"\5\2"),
        (b"\1\2me\6s@cret", b"\1\0"),
        (b"\5\1\0\3\6a.test\1\xbb", b"\5\0\0\1" + bytes(6) + b"greeting"),
    ):
        assert proxy.recv(999) == expected
        proxy.sendall(reply)
    proxy.close()
    assert read_all(client).endswith(b"established\r\n\r\ngreeting")


@pytest.mark.parametrize(
    ("field", "body"),
    [
        (b"Accept: */*\r\n", b""),
        (b"Content-Length: 2\r\n", b"hi"),
        (b"Transfer-Encoding: chunked\r\n", b"2\r\nhi\r\n0\r\n\r\n"),
    ],
)
def test_only_the_checked_request_is_forwarded(machine, field, body):
    head = b"POST http://a.test/x HTTP/1.1\r\nHost: a.test\r\n"
    client, proxy = machine.send(head + field + b"\r\n" + body + GET), machine.accept()
    client.shutdown(socket.SHUT_WR)
    assert read_all(proxy) == head + AUTHORIZATION + field + b"Connection: close\r\n\r\n" + body
    proxy.sendall(response := b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 404 No\r\n\r\npage")
    proxy.close()
    assert read_all(client) == response


def test_unsafe_requests_are_rejected(machine):
    for request in (
        GET.replace(b"GET", b"TRACE"),
        GET[:-2] + b"Content-Length: -1\r\n\r\n",
        GET[:-2] + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
    ):
        assert read_all(machine.send(request)).startswith(b"HTTP/1.1 400")


@pytest.mark.parametrize("message", [TUNNEL, GET])
@pytest.mark.parametrize("status", [b"407 No", b"503 No\r\nX-Squid-Error: ERR_DNS_FAIL", b"?"])
def test_refusal_does_not_quote_the_proxy(machine, message, status):
    client = machine.send(message)
    machine.accept().sendall(b"HTTP/1.1 " + status + b"\r\n\r\n" + AUTHORIZATION)
    answer = read_all(client)
    assert answer.startswith(b"HTTP/1.1 502 maxwell: the machine's upstream proxy")
    assert AUTHORIZATION not in answer


@pytest.mark.parametrize("url", ["http://me:secret@", "me:secret", "me:secret@p.test"])
def test_unusable_proxy_is_reported_without_its_url(machine, monkeypatch, url):
    monkeypatch.setenv("http_proxy", url)
    answer = read_all(machine.send(GET))
    assert b"upstream proxy" in answer
    assert b"secret" not in answer


def test_address_filter_still_applies(machine, monkeypatch):
    assert b"blocked by the sandbox" in read_all(machine.send(TUNNEL, "b.test"))
    assert b"check that it is public" in read_all(machine.send(TUNNEL, "*"))
    monkeypatch.setattr(EngineLink, "rules", lambda _: EgressRules([], ["11.0.0.0/8"]))
    assert b"deny_out" in read_all(machine.send(TUNNEL))
    machine.names["a.test"] = "127.0.0.2"
    assert b"private address" in read_all(machine.send(TUNNEL))


def test_exempt_hosts_and_this_machine_skip_the_proxy(machine, monkeypatch):
    with package_index() as host:
        assert b"greeting" in read_all(machine.send(GET.replace(b"a.test", host.encode()), host))
    monkeypatch.setenv("NO_PROXY", "other, .test")
    assert b"no address for a.test" in read_all(machine.send(GET))


def test_unsupported_kind_of_proxy_is_ignored(machine, monkeypatch):
    monkeypatch.setenv("ALL_PROXY", f"socks4://{machine.authority}")
    assert b"no address for a.test" in read_all(machine.send(GET))


def test_private_host_gets_the_proxy_only_if_it_is_unreachable(machine, monkeypatch):
    monkeypatch.setattr(address_filter, "_is_host_address", lambda _: False)  # As on a LAN.
    with package_index() as host:
        request = GET.replace(b"a.test", host.encode())
        assert b"greeting" in read_all(machine.send(request, host))
    machine.send(request, host)
    assert machine.accept().recv(999).startswith(request[:-2])


@pytest.fixture
def tls(machine, monkeypatch, tmp_path):
    machine.names["p.test"] = "127.0.0.1"
    monkeypatch.setenv("ALL_PROXY", f"https://{machine.authority.replace('127.0.0.1', 'p.test')}")
    return server_tls_context(tmp_path, "p.test")


@pytest.mark.parametrize("is_tunnel", [False, True])
def test_https_proxy_carries_large_bodies(machine, tls, monkeypatch, tmp_path, is_tunnel):
    monkeypatch.setenv("CURL_CA_BUNDLE", str(tmp_path / "own.pem"))
    body, accepted = b"x" + os.urandom(4 << 20), b"HTTP/1.1 200 OK\r\n\r\n"
    post = b"POST http://a.test/ HTTP/1.1\r\nContent-Length: %d\r\n\r\n" % len(body)
    client = machine.send(TUNNEL if is_tunnel else post)
    with ThreadPoolExecutor() as pool:
        with tls.wrap_socket(machine.accept(), server_side=True) as proxy:
            assert AUTHORIZATION in proxy.recv(999)
            proxy.sendall(accepted)
            pool.submit(client.sendall, body)
            answer = pool.submit(read_all, client)
            with proxy.makefile("rb") as received:
                proxy.sendall(received.read(len(body)))
        assert answer.result().endswith(b"\r\n\r\n" + body)


def test_https_proxy_must_have_a_trusted_certificate(machine, tls):
    client = machine.send(TUNNEL)
    with pytest.raises((ssl.SSLError, ConnectionError)):
        tls.wrap_socket(machine.accept(), server_side=True)
    assert b"CERTIFICATE_VERIFY_FAILED" in read_all(client)
