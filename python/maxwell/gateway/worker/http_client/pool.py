"""Sends requests to providers, and keeps the connections open between agents' steps."""

from __future__ import annotations

import re
import time
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.gateway.worker.http_client.connection import ProviderConnection
from maxwell.gateway.worker.http_client.dial import Dialer, basic_credentials, check_url, is_socks
from maxwell.gateway.worker.http_client.errors import NotSent, ProviderError
from maxwell.gateway.worker.http_client.response import Response

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from multidict import CIMultiDict
    from yarl import URL

    from maxwell.gateway.worker.http_client.pacing import StreamPoller
    from maxwell.gateway.worker.serving.connections import DescriptorPool

_KEEPALIVE_S: Final = 55.0
"""Idle timeout. Many load balancers drop a connection after 60 s, some without notice."""
_SAFE_KEEPALIVE_S: Final = 4.0
"""Few servers close sooner. A proxy gets this, because it hides whether a request has arrived."""
_MARGIN_S: Final = 1.0
_REMEMBERED_LIMITS: Final = 30
_ORIGINS_MAX: Final = 1_000
_TARGETS_MAX: Final = 128
_STATED_TIMEOUT: Final = re.compile(r"timeout=(\d{1,6})")
_IDEMPOTENT: Final = frozenset({"GET", "HEAD", "DELETE"})

type _Origin = tuple[str, str | None, int | None, URL | None]
"""A provider's scheme, host and port, and the proxy."""


class IdleLimits:
    """How long each server keeps an idle connection. A request that meets its close can fail."""

    def __init__(self) -> None:
        self._observed: dict[_Origin, tuple[float, float]] = {}  # A limit, and when to forget it.

    def limit_s(self, origin: _Origin, keep_alive: str) -> float:
        """Returns how long to keep a connection, given its response's `Keep-Alive` header."""
        limit_s = _KEEPALIVE_S if origin[-1] is None else _SAFE_KEEPALIVE_S
        if (observed := self._observed.get(origin)) and time.monotonic() < observed[1]:
            limit_s = min(limit_s, observed[0])
        stated = keep_alive and _STATED_TIMEOUT.search(keep_alive)
        return min(limit_s, _before(int(stated[1]))) if stated else limit_s

    def on_closed(self, origin: _Origin, idle_s: float) -> None:
        if len(self._observed) >= _ORIGINS_MAX:
            self._observed.clear()
        # A close soon after a response may be an accident, so it is soon forgotten.
        remembered_s = _REMEMBERED_LIMITS * max(idle_s, _MARGIN_S)
        self._observed[origin] = _before(idle_s), time.monotonic() + remembered_s


class UpstreamPool:
    """The connections to providers of one job, or of jobs that may trust each other."""

    def __init__(
        self,
        tls: Callable[[], ssl.SSLContext],
        descriptors: DescriptorPool,
        poller: StreamPoller,
        limits: IdleLimits,
    ) -> None:
        self._dialer = Dialer(tls)
        self._poller = poller
        self.descriptors: Final = descriptors
        self.limits: Final = limits
        self.idle: Final[dict[_Origin, dict[_Idle, None]]] = {}

    async def send(
        self,
        method: str,
        url: URL,
        headers: CIMultiDict[str],
        body: bytes,
        *,
        proxy: URL | None,
        timeout_s: float,
    ) -> Response:
        """Sends a request, and waits for the headers of its response.

        If an idle connection turns out to have been closed, the request is sent on a new one,
        provided that the provider cannot have acted on it.

        Raises:
            ProviderError: the connection fails.
            TimeoutError: the provider is silent for `timeout_s`.
        """
        target = _target_of(method, url, proxy)
        head, origin = _request_head(target, headers, len(body)), target.origin
        idle = self.idle.get(origin)
        connection = next(reversed(idle)).take() if idle else None
        while True:
            response = Response(
                is_head=method == "HEAD",
                timeout_s=timeout_s,
                poller=self._poller,
                release=partial(_Idle, self, origin),
            )
            is_reused = connection is not None
            if connection is None:
                connection = ProviderConnection(*await self._dialer.dial(url.origin(), proxy))
            try:
                response.request(connection, head, body)
                await response.read_head()
            except BaseException as error:
                response.close()
                repeatable = ProviderError if method in _IDEMPOTENT else NotSent
                if not (is_reused and isinstance(error, repeatable)):
                    raise
                connection = None
            else:
                return response

    def close(self) -> None:
        for connection in [one for idle in self.idle.values() for one in idle]:
            connection.abort()


class _Idle:
    """A connection between requests, which adds itself to its pool when a response releases it.

    It ends on a timeout, or if its file descriptor is needed, for which it is listed as `spare`.
    """

    def __init__(
        self, pool: UpstreamPool, origin: _Origin, connection: ProviderConnection, keep_alive: str
    ) -> None:
        self._pool, self._origin, self._connection = pool, origin, connection
        self._since = time.monotonic()
        self._ends_at = self._since + pool.limits.limit_s(origin, keep_alive)
        connection.set_alarm(self._ends_at)
        connection.receiver = self
        pool.idle.setdefault(origin, {})[self] = pool.descriptors.spare[self] = None
        pool.descriptors.free -= 1
        if pool.descriptors.free < 0:
            self.abort()

    def take(self) -> ProviderConnection:
        self._remove()
        self._connection.reuse(has_paused=time.monotonic() - self._since > _SAFE_KEEPALIVE_S)
        return self._connection

    def abort(self) -> None:
        self._remove()
        self._connection.close()

    def on_data(self, data: bytes, /) -> None:
        self.on_end(None, is_delivered=True)  # Some servers send a 408 before they close.

    def on_alarm(self) -> None:
        if time.monotonic() < self._ends_at:
            self._connection.set_alarm(self._ends_at)
        else:
            self.abort()

    def on_end(self, error: OSError | None, *, is_delivered: bool) -> None:
        self._pool.limits.on_closed(self._origin, time.monotonic() - self._since)
        self.abort()

    def _remove(self) -> None:
        pool = self._pool
        del pool.idle[self._origin][self], pool.descriptors.spare[self]
        if not pool.idle[self._origin]:
            del pool.idle[self._origin]
        pool.descriptors.free += 1


def _before(close_s: float) -> float:
    """Returns when to drop a connection that its server would close at `close_s`."""
    return max(close_s - _MARGIN_S, close_s / 2)


class _Target(NamedTuple):
    """The parts of a request that follow from its method, URL and proxy."""

    origin: _Origin
    first_lines: tuple[str, str]
    credentials: str
    proxy_credentials: str
    has_body: bool


@lru_cache(_TARGETS_MAX)
def _target_of(method: str, url: URL, proxy: URL | None) -> _Target:
    check_url(url, "address")
    host, path, proxy_credentials = url.host_port_subcomponent, url.raw_path_qs, ""
    if proxy is not None and url.scheme == "http" and not is_socks(proxy):
        path, proxy_credentials = f"http://{host}{path}", basic_credentials(proxy)
    return _Target(
        (url.scheme, url.raw_host, url.port, proxy),
        (f"{method} {path} HTTP/1.1", f"Host: {host}"),
        basic_credentials(url),
        proxy_credentials,
        has_body=method not in _IDEMPOTENT,
    )


def _request_head(target: _Target, headers: CIMultiDict[str], size_bytes: int) -> bytes:
    headers.setdefault("Accept", "*/*")
    headers.setdefault("User-Agent", "maxwell")
    if target.credentials:
        headers.setdefault("Authorization", target.credentials)
    if target.proxy_credentials:
        headers["Proxy-Authorization"] = target.proxy_credentials
    if size_bytes or target.has_body:
        headers["Content-Length"] = str(size_bytes)
        headers.setdefault("Content-Type", "application/octet-stream")
    lines = [*target.first_lines, *map(": ".join, headers.items()), "\r\n"]
    head = "\r\n".join(lines).encode(errors="surrogateescape")
    if not head.count(b"\n") == head.count(b"\r") == len(lines):
        raise NotSent("a header, such as the API key, contains a line break")
    return head
