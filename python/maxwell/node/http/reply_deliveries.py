"""Follows the replies to keys' calls until their clients have them, so that a shutdown can wait.

A reply outlasts both its bill and its request's handler, in the buffers of TLS, asyncio and the
kernel. Only the client's acknowledgements show that it has arrived.
"""

from __future__ import annotations

import asyncio
import fcntl
import socket
import struct
import termios
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from maxwell.util.clock import Clock

STALL_TIMEOUT_S: Final = 60.0
"""How long a shutdown waits for a client that reads nothing."""
DRAIN_TIMEOUT_S: Final = 3_600.0
"""How long it waits for a reply that never ends."""
_POLL_S: Final = 0.05
_QUEUED_BYTES: Final = struct.Struct("i")
_ACKED_BYTES: Final = struct.Struct("120xQ")
"""The field `tcpi_bytes_acked` of Linux's `struct tcp_info`."""


class Delivery:
    """The reply to one call.

    Attributes:
        is_written: whether the request's handler has returned.
        abort_upload: set while the gateway lacks a part of the request.
    """

    def __init__(self, client: socket.socket | None) -> None:
        self.is_written = False
        self.abort_upload: Callable[[], None] | None = None
        self._client = client
        self._acked_bytes: int | None = None
        self._progressed_s = 0.0

    def poll(self, now_s: float) -> bool:
        """Notes the client's progress, and returns whether to keep waiting for it."""
        if self._client is None or self._client.fileno() < 0:
            return False
        queue = fcntl.ioctl(self._client, termios.TIOCOUTQ, bytes(_QUEUED_BYTES.size))
        info = self._client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _ACKED_BYTES.size)
        (queued_bytes,) = _QUEUED_BYTES.unpack(queue)
        (acked_bytes,) = _ACKED_BYTES.unpack(info)
        # After any progress, asyncio may be about to fill the kernel's queue again.
        has_progressed = acked_bytes != self._acked_bytes
        awaits_gateway = not (queued_bytes or self.is_written)
        if has_progressed or awaits_gateway:
            self._acked_bytes = acked_bytes
            self._progressed_s = now_s
            return True
        return queued_bytes > 0 and now_s - self._progressed_s < STALL_TIMEOUT_S


class ReplyDeliveries:
    """The latest reply on each client's connection."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._latest: WeakKeyDictionary[asyncio.Transport, Delivery] = WeakKeyDictionary()
        self._is_draining = False

    @contextmanager
    def follow(self, transport: asyncio.Transport) -> Generator[Delivery]:
        """Surrounds the handler of a call."""
        delivery = Delivery(transport.get_extra_info("socket"))
        if self._is_draining:  # This call will be refused, and the client has its previous reply.
            self._latest.pop(transport, None)
        else:
            self._latest[transport] = delivery
        try:
            yield delivery
        finally:
            delivery.is_written = True
            delivery.abort_upload = None

    async def drain(self) -> None:
        """Fails unfinished uploads, and waits until each client has its reply or has stalled."""
        self._is_draining = True
        while self._poll():  # noqa: ASYNC110 - the kernel has no event for an acknowledgement
            await asyncio.sleep(_POLL_S)

    def _poll(self) -> bool:
        now_s = self._clock.monotonic_s()
        is_waiting = False
        for delivery in list(self._latest.values()):
            if delivery.abort_upload is not None:
                delivery.abort_upload()
            is_waiting |= delivery.poll(now_s)
        return is_waiting
