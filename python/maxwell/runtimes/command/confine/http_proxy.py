"""An HTTP and CONNECT proxy that connects a sandbox to its allowed hosts.

The HTTP proxy runs as threads in `network_services`. That process is outside the sandbox,
but is billed, paused and killed with the command. It has no site-packages, so this module may use
only the standard library. The listening sockets belong to the sandbox's network namespace, so other
users cannot reach them.
"""

from __future__ import annotations

import json
import re
import select
import socket
import threading
import time
from contextlib import ExitStack, suppress
from itertools import chain, zip_longest
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.confine.engine_link import EngineLink
from maxwell.runtimes.command.confine.host_filter import ClosedByClientError, HostFilter
from maxwell.runtimes.command.confine.own_names import connect_inside, own_addresses
from maxwell.runtimes.command.confine.relay import Flow, wait_for_events
from maxwell.runtimes.command.confine.upstream_proxy import (
    UpstreamError,
    UpstreamProxy,
    UpstreamSettings,
)
from maxwell.runtimes.command.confine.upstream_request import UpstreamRequest
from maxwell.runtimes.outbound.address_filter import is_local, is_same_host
from maxwell.runtimes.outbound.errors import EACCES, ECONNREFUSED, EINVAL, OutboundError
from maxwell.util.host_port import SANDBOX_LOOPBACK, Endpoint, parse_endpoint

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

CONNECTIONS_MAX: Final = 256
"""Each connection uses a thread and two descriptors. Further ones wait in the listen backlog."""
HEAD_BYTES_MAX: Final = 64 << 10
_CONNECT_TIMEOUT_S: Final = 30
_FALLBACK_TIMEOUT_S: Final = 3
"""The connection timeout while there is another address or a proxy to try."""
_ACCEPT_RETRY_S: Final = 0.1
_STACK_BYTES: Final = 1 << 20
"""Thread stacks count towards the command's `RLIMIT_DATA`."""
_CONNECT: Final = re.compile(rb"CONNECT ([!-~]+) HTTP/1\.[01]")
_REQUEST: Final = re.compile(rb"([A-Z]+) http://([\w.:\[\]-]+)([/?][!-~]*)? (HTTP/1\.[01])")
_HEADER: Final = re.compile(rb"([\w!#$%&'*+.^`|~-]+):[^\0\r\n]*")
_DROPPED_HEADERS: Final = frozenset(
    {b"host", b"connection", b"keep-alive", b"proxy-connection", b"proxy-authorization"}
)
_STATUS: Final = {EINVAL: 400, EACCES: 403}


class HttpProxy:
    """Relays a sandbox's connections to `hosts`, up to `connections_max` at once."""

    def __init__(
        self,
        hosts: HostFilter,
        link: EngineLink,
        upstream: UpstreamSettings,
        connections_max: int | None,
    ) -> None:
        self._hosts, self._link, self._upstream = hosts, link, upstream
        # An allowed port of the host's loopback is forwarded as it is, without HTTP.
        self._forwarded = {e.port: e for e in hosts.allowed if e.host in SANDBOX_LOOPBACK}
        self._slots = threading.Semaphore(connections_max or CONNECTIONS_MAX)
        self._ask_init: Callable[[bytes, int], None] | None = None

    @classmethod
    def from_json(cls, text: str, connections_max: int | None = None) -> HttpProxy:
        """Creates a proxy from the settings that `NetworkPolicy` encodes."""
        *lists, advice, link, upstream = json.loads(text)
        allowed, providers, reserved = ([*map(Endpoint._make, one)] for one in lists)
        hosts = HostFilter(allowed, providers, reserved, advice)
        return cls(hosts, EngineLink(*link), UpstreamSettings(*upstream), connections_max)

    def start(self, descriptors: Sequence[int], ask_init: Callable[[bytes, int], None]) -> None:
        """Serves a confined command's listening sockets in the background until this process exits.

        `ask_init` sends a request and a descriptor to the sandbox's init process.
        """
        self._ask_init = ask_init
        threading.stack_size(_STACK_BYTES)
        for descriptor in descriptors:
            listener = socket.socket(fileno=descriptor)
            threading.Thread(target=self._accept, args=(listener,), daemon=True).start()

    def open_connection(self, port: int) -> socket.socket:
        """Returns a connection to one of the loopback ports, for a VM.

        Raises:
            OSError: too many connections or descriptors are open.
            RuntimeError: no thread could be started.
        """
        if not self._slots.acquire(blocking=False):
            raise ConnectionRefusedError
        threading.stack_size(_STACK_BYTES)
        with ExitStack() as on_error:
            on_error.callback(self._slots.release)
            near, far = map(on_error.enter_context, socket.socketpair())
            arguments = (far, self._forwarded.get(port))
            threading.Thread(target=self._serve, args=arguments, daemon=True).start()
            on_error.pop_all()
        return near

    def _accept(self, listener: socket.socket) -> None:
        forwarded = self._forwarded.get(listener.getsockname()[1])
        while self._slots.acquire():
            try:
                threading.Thread(
                    target=self._serve, args=(listener.accept()[0], forwarded), daemon=True
                ).start()
            except OSError, RuntimeError:  # Out of descriptors or threads.
                self._slots.release()
                time.sleep(_ACCEPT_RETRY_S)

    def _serve(self, client: socket.socket, forwarded: Endpoint | None) -> None:
        try:
            with client, suppress(OSError):
                try:
                    self._handle(client, forwarded)
                except OutboundError as error:
                    _send_error(client, error)
        finally:
            self._slots.release()

    def _handle(self, client: socket.socket, target: Endpoint | None) -> None:
        head = body = reply = b""
        if target is None:
            head, body = _read_head(client)
            target, head = parse_request(head)
            reply = b"" if head else b"HTTP/1.1 200 Connection established\r\n\r\n"
            if self._ask_init and (own := own_addresses(target.host, self._hosts.allowed)):
                with connect_inside(client, own, target.port, self._ask_init) as server:
                    client.sendall(reply)
                    server.sendall(head + body)
                    _relay(client, server)
                return
        self._handle_outbound(client, target, head, body, reply)

    def _handle_outbound(
        self, client: socket.socket, target: Endpoint, head: bytes, body: bytes, reply: bytes
    ) -> None:
        """Relays a plain request (`head`), a tunnel (with our `reply`), or a forwarded port."""
        server = None
        try:
            route, addresses = self._route(target, "http" if head else "https")
            if isinstance(route, UpstreamProxy) and route.speaks_http and head:
                request = UpstreamRequest(client, head, body)
                proxy = route.connect(None)
                with proxy, self._link.guard((proxy, client), target.host, *addresses):
                    request.forward(proxy, route.authorization)
                return
            server = route.connect(target) if isinstance(route, UpstreamProxy) else route
            with server, self._link.guard((server, client), target.host, *addresses):
                client.sendall(reply)
                if reply:
                    body, name = _read_server_name(client, server, body)
                    if name != target.host:  # It could reach a provider that shares the address.
                        self._hosts.check_name(name)
                server.sendall(head + body)
                _relay(client, server)
        except OutboundError as error:
            if error.errno == EACCES or isinstance(error, UpstreamError):
                self._link.report(f"{target}: {error.reason}")
            # A client that has closed its network expects requests to fail, not to be answered.
            if server is None and (reply or not isinstance(error, ClosedByClientError)):
                raise

    def _route(
        self, target: Endpoint, scheme: str
    ) -> tuple[socket.socket | UpstreamProxy, list[str]]:
        """Returns a direct connection or the proxy to ask, and the addresses that it may reach."""
        url = self._upstream.url_for(target, scheme)
        addresses = self._hosts.addresses(target, self._link.rules(), has_upstream=bool(url))
        # To a proxy elsewhere, a loopback address would mean another machine.
        if not url or any(one and is_same_host(one, "127.0.0.1") for one in addresses):
            server, address = _connect(target, addresses, _CONNECT_TIMEOUT_S)
            return server, [address]
        # Most proxies lead only to the internet, but some are the way into a private network.
        if private := [one for one in addresses if one and is_local(one)]:
            with suppress(OutboundError):
                server, address = _connect(target, private, _FALLBACK_TIMEOUT_S)
                return server, [address]
        return UpstreamProxy(url, self._upstream.authorities), addresses


def _read_server_name(
    client: socket.socket, server: socket.socket, data: bytes
) -> tuple[bytes, str]:
    """Returns a tunnel's first bytes, and the host that they name if they start a TLS handshake."""
    import ssl

    # In some protocols, the server speaks first.
    either = dict.fromkeys((client.fileno(), server.fileno()), select.POLLIN)
    if not data and client.fileno() in wait_for_events(either):
        data = client.recv(HEAD_BYTES_MAX)
    names = [""]
    context, incoming = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.MemoryBIO()
    context.sni_callback = lambda _, name, __: names.append(name or "")
    parser, chunk = context.wrap_bio(incoming, ssl.MemoryBIO(), server_side=True), data
    with suppress(ssl.SSLError):  # Without a certificate, the handshake ends after the name.
        while chunk and data.startswith(b"\x16") and len(data) < HEAD_BYTES_MAX:
            incoming.write(chunk)
            with suppress(ssl.SSLWantReadError):
                parser.do_handshake()
            data += (chunk := b"" if names[1:] else client.recv(HEAD_BYTES_MAX))
    return data, re.sub(r"[^\w.-]", "_", names[-1]).lower().rstrip(".")


def parse_request(head: bytes) -> tuple[Endpoint, bytes]:
    """Returns a request's target and the HTTP header block to forward (empty for CONNECT).

    Raises:
        OutboundError: EINVAL if the request is malformed.
    """
    line, *fields = head.split(b"\r\n")
    if tunnel := _CONNECT.fullmatch(line):
        return _parse_target(tunnel[1], 443), b""
    request = _REQUEST.fullmatch(line)
    if request is None:
        raise OutboundError(EINVAL, "expected CONNECT or a request for an absolute http:// URL")
    method, authority, path, version = request.groups(b"")
    lines = [b"%s /%s %s" % (method, path.removeprefix(b"/"), version), b"Host: " + authority]
    for field in fields:
        header = _HEADER.fullmatch(field)
        if header is None:
            raise OutboundError(EINVAL, "invalid request header")
        if header[1].lower() not in _DROPPED_HEADERS:
            lines.append(field)
    # The connection is tied to one server, so the client must not reuse it for another.
    return _parse_target(authority, 80), b"\r\n".join([*lines, b"Connection: close", b"", b""])


def _parse_target(authority: bytes, default_port: int) -> Endpoint:
    try:
        return parse_endpoint(authority.decode(), default_port)
    except ValueError as error:
        raise OutboundError(EINVAL, f"invalid request target: {error}") from error


def _read_head(client: socket.socket) -> tuple[bytes, bytes]:
    """Reads an HTTP header block; returns the block and any bytes received after it."""
    data = b""
    while len(data) < HEAD_BYTES_MAX and (chunk := client.recv(HEAD_BYTES_MAX - len(data))):
        data += chunk
        head, separator, rest = data.partition(b"\r\n\r\n")
        if separator:
            return head, rest
    raise OutboundError(EINVAL, "request headers are incomplete or too large")


def _send_error(client: socket.socket, error: OutboundError) -> None:
    # Clients report only the status line of a failed CONNECT, so it includes the reason.
    reason = b"maxwell: " + error.reason.encode("ascii", "replace")
    client.sendall(
        b"HTTP/1.1 %d %s\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s\n"
        % (_STATUS.get(error.errno, 502), reason, len(reason) + 1, reason)
    )
    # Closing with unread input would reset the connection and discard the response.
    client.shutdown(socket.SHUT_WR)
    client.settimeout(_CONNECT_TIMEOUT_S)
    while client.recv(HEAD_BYTES_MAX):
        pass


def _connect(
    target: Endpoint, addresses: Sequence[str], timeout_s: int
) -> tuple[socket.socket, str]:
    """Connects to the first address that accepts, alternating between IPv4 and IPv6."""
    pairs = zip_longest((a for a in addresses if ":" not in a), (a for a in addresses if ":" in a))
    *others, last = filter(None, chain.from_iterable(pairs))
    for address in others:
        with suppress(OSError):
            return socket.create_connection((address, target.port), _FALLBACK_TIMEOUT_S), address
    try:
        return socket.create_connection((last, target.port), timeout_s), last
    except OSError as error:
        raise OutboundError(ECONNREFUSED, f"failed to connect to {target}: {error}") from error


def _relay(client: socket.socket, server: socket.socket) -> None:
    """Copies data in both directions until both reach EOF."""
    for connection in (client, server):
        connection.setblocking(False)
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    flows = [Flow(client, server), Flow(server, client)]
    while flows := [flow for flow in flows if not flow.at_eof]:
        masks: dict[int, int] = {}
        for endpoint, event in map(Flow.poll_target, flows):
            masks[endpoint.fileno()] = masks.get(endpoint.fileno(), 0) | event
        wait_for_events(masks)
        for flow in flows:
            flow.forward()
