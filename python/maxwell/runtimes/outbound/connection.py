"""HTTP connections to pre-validated addresses, with Happy Eyeballs and 1xx handling.

This works around two `urllib3` limitations: it connects to a single address, and it treats any 1xx
status other than 100 as final. Importing this module loads `urllib3` and `asyncio`.
"""

from __future__ import annotations

import asyncio
import socket
from http import HTTPStatus
from http.client import BadStatusLine, HTTPResponse
from typing import TYPE_CHECKING, Any, Final, cast

import aiohappyeyeballs
import urllib3.connection
from urllib3.exceptions import ConnectTimeoutError, NewConnectionError

from maxwell.util.tls_context import verifying_context

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.util.url_parser import Target

ATTEMPT_DELAY_S: Final = 0.25
"""Delay between the starts of consecutive connection attempts (RFC 8305 §5)."""


def connect_any(addresses: Sequence[str], port: int, timeout_s: float) -> socket.socket:
    """Connects to the first address that accepts, using Happy Eyeballs (RFC 8305).

    Addresses are tried in order, alternating IPv6 and IPv4. The next attempt starts when the
    previous one fails or after `ATTEMPT_DELAY_S`. The first connection wins and the others are
    closed.

    Raises:
        OSError: All attempts failed.
        TimeoutError: No attempt succeeded within the timeout.
    """
    addr_infos = [
        (_family(address), socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (address, port))
        for address in addresses
    ]

    async def connect() -> socket.socket:
        async with asyncio.timeout(timeout_s):
            connected: socket.socket = await cast("Any", aiohappyeyeballs).start_connection(
                addr_infos, happy_eyeballs_delay=ATTEMPT_DELAY_S, interleave=1
            )
            return connected

    connected = asyncio.run(connect())
    connected.settimeout(timeout_s)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connected


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


class _Response(HTTPResponse):
    """An HTTP response that skips informational (1xx) responses (RFC 9110 §15.2)."""

    def _read_status(self) -> tuple[str, int, str]:
        version, status, reason = cast("Any", super())._read_status()
        if status == HTTPStatus.SWITCHING_PROTOCOLS:
            raise BadStatusLine("101, and nothing asked for another protocol")
        # Report every 1xx as 100, the only informational status that http.client skips.
        return version, HTTPStatus.CONTINUE if 100 <= status < 200 else status, reason


class _PinnedHTTPConnection(urllib3.connection.HTTPConnection):
    response_class = _Response
    addresses: Sequence[str] = ()

    def _new_conn(self) -> socket.socket:
        return _connect(self, self.addresses)


class _PinnedHTTPSConnection(urllib3.connection.HTTPSConnection):
    response_class = _Response
    addresses: Sequence[str] = ()

    def _new_conn(self) -> socket.socket:
        return _connect(self, self.addresses)


def _connect(
    connection: urllib3.connection.HTTPConnection, addresses: Sequence[str]
) -> socket.socket:
    try:
        return connect_any(addresses, connection.port, cast("float", connection.timeout))
    except TimeoutError as error:
        raise ConnectTimeoutError(connection, "no connection in time") from error
    except OSError as error:
        raise NewConnectionError(connection, str(error)) from error


def connection_to(
    target: Target, addresses: Sequence[str], timeout_s: float
) -> urllib3.connection.HTTPConnection:
    """Returns an unopened HTTP connection restricted to the validated addresses."""
    if target.scheme == "http":
        connection = _PinnedHTTPConnection(target.host, target.port, timeout=timeout_s)
    else:
        connection = _PinnedHTTPSConnection(
            target.host, target.port, timeout=timeout_s, cert_reqs="CERT_REQUIRED",
            server_hostname=target.host, assert_hostname=target.host,
            ssl_context=verifying_context(),
        )  # fmt: skip
    connection.addresses = addresses
    return connection
