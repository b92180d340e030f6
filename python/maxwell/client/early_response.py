"""Stops an upload once the node has answered. `http.client` would first send the whole body."""

from __future__ import annotations

import select
from contextlib import suppress
from http.client import HTTPResponse
from itertools import takewhile
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable
    from http.client import HTTPConnection


def put(
    connection: HTTPConnection, path: str, body: Iterable[bytes], headers: dict[str, str]
) -> HTTPResponse:
    """Sends a PUT request on an open connection that has no timeout and will not be reused."""
    sock, poll = connection.sock, select.poll()
    assert sock is not None
    poll.register(sock, select.POLLIN)
    response = HTTPResponse(sock, method="PUT")

    def is_unanswered(_block: bytes) -> bool:
        start = b""
        if poll.poll(0):
            sock.setblocking(False)
            with suppress(OSError):  # A TLS session ticket also makes the socket readable.
                start = response.fp.peek(1)
            sock.setblocking(True)
        return not start

    try:
        connection.request("PUT", path, takewhile(is_unanswered, body), headers)
        response.begin()
    except BaseException:
        response.close()
        raise
    return response
