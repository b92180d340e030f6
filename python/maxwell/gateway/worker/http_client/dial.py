"""Opens a connection to a provider, directly or through an HTTP, HTTPS or SOCKS proxy."""

from __future__ import annotations

import asyncio
import socket
from base64 import b64encode
from typing import TYPE_CHECKING, Any, Final

import aiohappyeyeballs

from maxwell.gateway.worker.http_client.errors import NotSent
from maxwell.gateway.worker.http_client.tls import TlsSession
from maxwell.util.shared_tasks import result_of
from maxwell.util.tls_context import describe_connection_error

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from yarl import URL

_CONNECT_TIMEOUT_S: Final = 30.0
_NEXT_ADDRESS_S: Final = 0.25
"""The delay before another address is tried as well (RFC 8305)."""
_READ_BYTES: Final = 1 << 14
_PROXY_REPLY_BYTES_MAX: Final = 1 << 16
_SOCKS_SCHEMES: Final = ("socks4", "socks4a", "socks5", "socks5h")
_SOCKS_PORT: Final = 1_080
_PROBE_S: Final = 60
"""The interval of TCP keep-alive probes. NAT gateways forget a flow after a few silent minutes."""
type _Lookup = asyncio.Future[list[Any]]


def check_url(url: URL, what: str) -> None:
    """Raises `NotSent` unless the client can connect to a URL. `what` names it in the message."""
    if url.scheme not in ("http", "https") or not url.raw_host:
        raise NotSent(f"the {what} is not an http:// or https:// URL")


def is_socks(proxy: URL) -> bool:
    """Returns whether a proxy relays connections without speaking HTTP."""
    return proxy.scheme in _SOCKS_SCHEMES and bool(proxy.raw_host)


def basic_credentials(url: URL) -> str:
    """Returns the `Authorization` value for the user in a URL; empty if it names none."""
    if url.raw_user is None and url.raw_password is None:
        return ""
    return "Basic " + b64encode(f"{url.user or ''}:{url.password or ''}".encode()).decode()


class Dialer:
    """Opens one pool's connections. `tls` returns the context that verifies certificates."""

    def __init__(self, tls: Callable[[], ssl.SSLContext]) -> None:
        self._tls = tls
        self._lookups: dict[URL, _Lookup] = {}

    async def dial(self, origin: URL, proxy: URL | None) -> tuple[socket.socket, list[TlsSession]]:
        """Returns a connected socket and its TLS sessions, the proxy's first.

        Raises:
            NotSent: the provider or the proxy cannot be reached, or is not trusted.
        """
        socks = None
        if proxy is not None and is_socks(proxy):
            socks, proxy = proxy.with_port(proxy.port or _SOCKS_PORT), None
        if proxy is not None:
            check_url(proxy, "proxy")
        peer = origin if proxy is None else proxy
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                link = _Link(await (_connect_socks(socks, peer) if socks else self._connect(peer)))
                try:
                    _set_options(link.socket)
                    if peer.scheme == "https":
                        await link.start_tls(self._tls(), peer)
                    if proxy is not None and origin.scheme == "https":
                        await link.open_tunnel(origin, basic_credentials(proxy))
                        await link.start_tls(self._tls(), origin)
                except BaseException:
                    link.socket.close()
                    raise
        except (OSError, UnicodeError) as error:
            reason = describe_connection_error(error) or "timed out"
            proxy = proxy or socks
            through = "" if proxy is None else f" through the proxy {proxy.host}:{proxy.port}"
            raise NotSent(f"cannot connect{through}: {reason}") from error
        return link.socket, link.sessions

    async def _connect(self, peer: URL) -> socket.socket:
        kind = socket.SOCK_STREAM
        try:
            found = socket.getaddrinfo(peer.raw_host, peer.port, 0, kind, 0, socket.AI_NUMERICHOST)
        except socket.gaierror:
            found = await result_of(self._lookups.get(peer) or self._look_up(peer))
        return await aiohappyeyeballs.start_connection(  # pyright: ignore[reportUnknownMemberType]
            found, happy_eyeballs_delay=_NEXT_ADDRESS_S
        )

    def _look_up(self, peer: URL) -> _Lookup:
        """Starts a look-up that the pool's calls share, because it occupies a thread."""

        def forget(lookup: _Lookup) -> None:
            del self._lookups[peer]
            _ = lookup.cancelled() or lookup.exception()  # Every call may have stopped waiting.

        arguments = peer.raw_host, peer.port, 0, socket.SOCK_STREAM
        lookup = asyncio.get_running_loop().run_in_executor(None, socket.getaddrinfo, *arguments)
        self._lookups[peer] = lookup
        lookup.add_done_callback(forget)
        return lookup


async def _connect_socks(proxy: URL, origin: URL) -> socket.socket:
    from python_socks import ProxyError, ProxyType
    from python_socks.async_.asyncio import Proxy

    kind = ProxyType.SOCKS5 if proxy.scheme.startswith("socks5") else ProxyType.SOCKS4
    # As in the providers' SDKs, the proxy resolves names if its protocol allows that.
    address, resolves = (proxy.raw_host or "", proxy.port or 0), proxy.scheme != "socks4"
    client = Proxy(kind, *address, proxy.user, proxy.password, rdns=resolves)
    try:
        return await client.connect(origin.raw_host or "", origin.port or 0)
    except (ProxyError, ValueError) as error:
        raise ConnectionRefusedError(str(error)) from error


def _set_options(connected: socket.socket) -> None:
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _PROBE_S)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_S)


class _Link:
    """A connection that is being set up."""

    def __init__(self, connected: socket.socket) -> None:
        self.socket = connected
        self.sessions: list[TlsSession] = []

    async def start_tls(self, context: ssl.SSLContext, peer: URL) -> None:
        session, received = TlsSession(context, (peer.raw_host or "").rstrip(".")), b""
        while True:
            reply, is_complete = session.handshake(received)
            await self._send(reply)
            if is_complete:
                break
            received = await self._receive()
        self.sessions.append(session)

    async def open_tunnel(self, origin: URL, credentials: str) -> None:
        target = f"{origin.host_subcomponent}:{origin.port}"
        header = credentials and f"Proxy-Authorization: {credentials}\r\n"
        await self._send(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{header}\r\n".encode())
        reply = b""
        while b"\n\n" not in reply.replace(b"\r", b"") and len(reply) < _PROXY_REPLY_BYTES_MAX:
            reply += await self._receive()
        status = reply.splitlines()[0].partition(b" ")[2]
        if not status.startswith(b"2"):
            raise ConnectionRefusedError(f"it answered {status[:80].decode(errors='replace')!r}")

    async def _send(self, data: bytes) -> None:
        for session in reversed(self.sessions):
            data = b"".join(session.encrypt([data]))
        await asyncio.get_running_loop().sock_sendall(self.socket, data)

    async def _receive(self) -> bytes:
        data = await asyncio.get_running_loop().sock_recv(self.socket, _READ_BYTES)
        if not data:
            raise ConnectionResetError("the server closed the connection")
        for session in self.sessions:
            data = session.reader.decrypt(data)
            if session.reader.error is not None:
                raise session.reader.error
        return data
