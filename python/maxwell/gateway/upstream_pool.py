"""Holds one job's connections to its providers, and frees them while the job is idle."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import aiohttp

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from maxwell.gateway.billing_ipc import Setup

_CONNECT_TIMEOUT_S: Final = 30.0
_KEEPALIVE_S: Final = 4.0
"""Idle timeout for upstream connections. Many servers close them after 5 s, and a call that races
with the close has unknown usage.
"""
_WAITING_FACTOR: Final = 6
"""While its client waits, a paid call's provider may be silent for this many read timeouts."""


class UpstreamPool:
    """A job's HTTP client session, which exists only while it can have connections.

    Args:
        tls: returns the context that verifies providers' certificates.
    """

    def __init__(self, setup: Setup, tls: Callable[[], ssl.SSLContext]) -> None:
        self._setup = setup
        self.read_timeout_s = setup.read_timeout_s
        self._tls = tls
        self._session: aiohttp.ClientSession | None = None
        self._expiry: asyncio.TimerHandle | None = None
        self._closing: asyncio.Task[None] | None = None

    def timeout(self, *, is_paid: bool) -> aiohttp.ClientTimeout:
        """Returns the timeouts of one request."""
        read_s = self.read_timeout_s * (_WAITING_FACTOR if is_paid else 1)
        return aiohttp.ClientTimeout(total=None, sock_connect=_CONNECT_TIMEOUT_S, sock_read=read_s)

    def session(self) -> aiohttp.ClientSession:
        """Returns the session, which stays open until after `on_idle`."""
        if self._session is None:
            # Loading the system's certificates is slow, and local model servers need none.
            addresses = (one.address.lower() for one in self._setup.providers.values())
            tls = self._tls() if any(url.startswith("https:") for url in addresses) else True
            connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=_KEEPALIVE_S, ssl=tls)
            self._session = aiohttp.ClientSession(
                connector=connector, cookie_jar=aiohttp.DummyCookieJar()
            )
        return self._session

    def on_busy(self) -> None:
        """Keeps the session open."""
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None

    def on_idle(self) -> None:
        """Closes the session when its connections expire, unless `on_busy` is called first."""
        self._expiry = asyncio.get_running_loop().call_later(_KEEPALIVE_S, self._expire)

    async def close(self) -> None:
        """Closes the session."""
        self._expire()
        if self._closing is not None:
            await self._closing

    def _expire(self) -> None:
        self.on_busy()
        if self._session is not None:
            self._closing = asyncio.create_task(self._session.close())
            self._closing.add_done_callback(self._forget)
            self._session = None

    def _forget(self, task: asyncio.Task[None]) -> None:
        if self._closing is task:
            self._closing = None
