"""Withholds a reply that may yet be replaced, and keeps its client from timing out meanwhile."""

from __future__ import annotations

import asyncio
import math
from functools import cached_property
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.providers import ANTHROPIC, BEDROCK, OLLAMA, OPENAI
from maxwell.gateway.worker.serving.client_response import ClientResponse
from maxwell.gateway.worker.serving.client_stream import ClientStream
from maxwell.gateway.worker.serving.client_timeouts import header_timeout_s, skips_interim_responses
from maxwell.gateway.worker.serving.connections import connection_of
from maxwell.gateway.worker.serving.job_limits import hold_bytes, is_disconnected, release_bytes
from maxwell.gateway.worker.serving.request_parser import HTTP_1_1, Request

if TYPE_CHECKING:
    from collections.abc import Mapping

_INTERIM_RESPONSE: Final = b"HTTP/1.1 102 Processing\r\n\r\n"
_COMMENT: Final = b": keep-alive\n\n"
_SILENCE_S: Final = 1.0
"""How long a client may hear nothing of data that has arrived for it."""
_SIGNS_PER_TIMEOUT: Final = 4


class WaitingClient:
    """The client of one call, until it gets the reply of the call's last attempt.

    An interim response is the better sign of life, because any status can follow it. Other clients
    get the headers of the stream, and then comments if their protocol has any.
    """

    def __init__(self, request: Request, protocol: str) -> None:
        self._request, self._protocol = request, protocol
        self._has_comments = protocol in {OPENAI, ANTHROPIC}
        self._stream: ClientStream | None = None
        self._opening: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._withheld = bytearray()
        self._is_trial = False

    @cached_property
    def timeout_s(self) -> float:
        return header_timeout_s(self._request.headers)

    @cached_property
    def _takes_interim(self) -> bool:
        request = self._request
        return request.version == HTTP_1_1 and skips_interim_responses(request.headers)

    @property
    def is_open(self) -> bool:
        """Whether the client already has the headers of a stream whose events are withheld."""
        return self._opening is not None

    @property
    def is_patient(self) -> bool:
        """Whether `keep_alive` restarts the client's timeout."""
        return self._has_comments if self.is_open else self._takes_interim

    @property
    def can_wait_for_trial(self) -> bool:
        """Whether withholding a whole stream would not make the client time out."""
        if self._has_comments or self._takes_interim:
            return True
        is_stream = self._protocol == OLLAMA or "stream" in self._request.path.lower()
        return not is_stream or math.isinf(self.timeout_s)

    def keep_alive(self) -> None:
        """Sends a sign of life, if the client `is_patient`."""
        request = self._request
        if not self.is_patient or is_disconnected(request) or request.transport is None:
            return
        if not connection_of(request).is_writable:
            return
        if self._opening is None:
            request.transport.write(_INTERIM_RESPONSE)
        elif self._stream is not None and self._opening.done():
            self._stream.send(_COMMENT)

    def begin(self, headers: Mapping[str, str], *, is_trial: bool) -> ClientStream:
        """Starts to withhold a stream, and returns the stream to write to after `release`."""
        if self._stream is None or not self.is_open:
            self._stream = ClientStream(self._request, ClientResponse(headers=headers))
        self._is_trial = is_trial
        self.withhold(b"")
        return self._stream

    def withhold(self, data: bytes) -> bool:
        """Keeps data back, and returns whether the job has memory for more.

        Signs of life follow the provider's data, so the client still notices if that stops.
        """
        self._withheld += data
        if self._timer is None:
            delay_s = min(_SILENCE_S, self.timeout_s / _SIGNS_PER_TIMEOUT)
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._break_silence)
        return hold_bytes(len(data))

    def discard(self) -> None:
        """Drops what has been withheld."""
        if self._stream is None:
            return
        if self._timer is not None:
            self._timer.cancel()
        release_bytes(len(self._withheld))
        self._timer, self._withheld = None, bytearray()

    async def release(self) -> bytes:
        """Opens the client's stream, and returns what has been withheld."""
        assert self._stream is not None
        data, opening, self._opening = bytes(self._withheld), self._opening, None
        self.discard()
        await (opening or self._stream.open())
        return data

    async def fail(self, error: bytes) -> ClientResponse:
        """Ends a stream that `is_open` with an error, which can no longer have its own status."""
        assert self._stream is not None
        await self.release()
        line = b" ".join(error.splitlines())
        events = {
            BEDROCK: b"",
            OLLAMA: line + b"\n",
            ANTHROPIC: b"event: error\ndata: %b\n\n" % line,
        }
        return await self._stream.fail(events.get(self._protocol, b"data: %b\n\n" % line))

    def _break_silence(self) -> None:
        self._timer = None
        if self.is_open or (self._is_trial and self._takes_interim):
            self.keep_alive()
        elif self._stream is not None:
            self._opening = asyncio.create_task(self._open(self._stream))

    async def _open(self, stream: ClientStream) -> None:
        await stream.open()
        await stream.write(_COMMENT if self._has_comments else b"")
