"""Sends one job's requests, and keeps its connections open between an agent's steps."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from maxwell.gateway.http_client.connection import ProviderConnection
from maxwell.gateway.http_client.dial import Dialer, basic_credentials
from maxwell.gateway.http_client.errors import NotSent, ProviderError
from maxwell.gateway.http_client.response import Response

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from multidict import CIMultiDict
    from yarl import URL

    from maxwell.gateway.connections import DescriptorPool
    from maxwell.gateway.http_client.pacing import StreamPoller

_KEEPALIVE_S: Final = 55.0
"""Idle timeout. Many load balancers drop a connection after 60 s, some without notice."""
_IDEMPOTENT: Final = frozenset({"GET", "HEAD", "DELETE"})


class UpstreamPool:
    """A job's connections to its providers.

    Args:
        tls: returns the context that verifies providers' certificates.
    """

    def __init__(
        self, tls: Callable[[], ssl.SSLContext], descriptors: DescriptorPool, poller: StreamPoller
    ) -> None:
        self._dialer = Dialer(tls)
        self._descriptors = descriptors
        self._poller = poller
        self._idle: dict[tuple[object, ...], dict[_Idle, None]] = {}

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
        head = _request_head(method, url, headers, len(body), proxy)
        idle = self._idle.setdefault((url.scheme, url.raw_host, url.port, proxy), {})
        connection = next(reversed(idle)).take() if idle else None
        while True:
            response = Response(
                is_head=method == "HEAD",
                timeout_s=timeout_s,
                poller=self._poller,
                release=partial(_Idle.keep, idle, self._descriptors),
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
        """Closes the idle connections."""
        for idle in self._idle.values():
            for connection in list(idle):
                connection.abort()


class _Idle:
    """A connection between requests. It ends on a timeout, or if its descriptor is needed."""

    def __init__(
        self, idle: dict[_Idle, None], descriptors: DescriptorPool, connection: ProviderConnection
    ) -> None:
        self._idle, self._descriptors, self._connection = idle, descriptors, connection
        self._timer = asyncio.get_running_loop().call_later(_KEEPALIVE_S, self.abort)

    @classmethod
    def keep(
        cls, idle: dict[_Idle, None], descriptors: DescriptorPool, connection: ProviderConnection
    ) -> None:
        connection.receiver = kept = cls(idle, descriptors, connection)
        idle[kept] = descriptors.spare[kept] = None
        descriptors.free -= 1
        if descriptors.free < 0:
            kept.abort()

    def take(self) -> ProviderConnection:
        del self._idle[self], self._descriptors.spare[self]
        self._descriptors.free += 1
        self._timer.cancel()
        return self._connection

    def abort(self) -> None:
        self.take().close()

    def on_data(self, data: bytes, /) -> None:
        self.abort()

    def on_end(self, error: OSError | None, *, is_delivered: bool) -> None:
        self.abort()


def _request_head(
    method: str, url: URL, headers: CIMultiDict[str], size_bytes: int, proxy: URL | None
) -> bytes:
    if url.scheme not in ("http", "https") or not url.raw_host:
        raise NotSent("the address is not an http:// or https:// URL")
    target = url.raw_path_qs
    headers.setdefault("Accept", "*/*")
    headers.setdefault("User-Agent", "maxwell")
    if credentials := basic_credentials(url):
        headers.setdefault("Authorization", credentials)
    if proxy is not None and url.scheme == "http":
        target = f"http://{url.host_port_subcomponent}{target}"
        if credentials := basic_credentials(proxy):
            headers["Proxy-Authorization"] = credentials
    if size_bytes or method not in _IDEMPOTENT:
        headers["Content-Length"] = str(size_bytes)
        headers.setdefault("Content-Type", "application/octet-stream")
    lines = [f"{method} {target} HTTP/1.1", f"Host: {url.host_port_subcomponent}"]
    lines += map(": ".join, headers.items())
    head = ("\r\n".join(lines) + "\r\n\r\n").encode(errors="surrogateescape")
    if not head.count(b"\n") == head.count(b"\r") == len(lines) + 1:
        raise NotSent("a header, such as the API key, contains a line break")
    return head
