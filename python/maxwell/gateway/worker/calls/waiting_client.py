"""Withholds a reply that may yet be replaced, and keeps its client from timing out meanwhile."""

from __future__ import annotations

import asyncio
import math
import time
from functools import cached_property
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.providers import OLLAMA
from maxwell.gateway.worker.calls.stream_signs import (
    COMMENT,
    Sign,
    choose_sign,
    chunk_like,
    error_event,
    has_comments,
    without_role,
)
from maxwell.gateway.worker.serving.client_response import ClientResponse
from maxwell.gateway.worker.serving.client_stream import ClientStream
from maxwell.gateway.worker.serving.client_timeouts import (
    has_no_header_timeout,
    header_timeout_s,
    is_codex,
    skips_interim_responses,
    skips_only_continue,
)
from maxwell.gateway.worker.serving.job_limits import hold_bytes, is_disconnected, release_bytes
from maxwell.gateway.worker.serving.request_parser import HTTP_1_1, Request

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.serving.routes import Route

_INTERIM_RESPONSE: Final = b"HTTP/1.1 102 Processing\r\n\r\n"
_CONTINUE_RESPONSE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
_CONTINUES_MAX: Final = 98
"""A client may refuse to skip a hundred."""
_FREQUENT_CONTINUES: Final = 75
_LATE_CONTINUE_INTERVAL_S: Final = 45.0
"""Makes the remaining ones last for a flex tier's longest queue."""
_STREAM_HEADERS: Final = {"Content-Type": "text/event-stream", "Cache-Control": "no-cache"}
_SILENCE_S: Final = 1.0
"""How long a client may hear nothing of data that has arrived for it."""
_SIGNS_PER_TIMEOUT: Final = 4
_INTERIM_INTERVAL_S: Final = 4.0
"""Less than the default timeout of httpx."""
_LANGCHAIN_HOLD_S: Final = 2.0
"""Far less than its default of 120 s, because a request does not show a shorter timeout."""
_UNKNOWN_HOLD_S: Final = 25.0
"""Less than 30 s, a common timeout of HTTP libraries."""


class WaitingClient:
    """The client of one call, until it gets the reply of the call's last attempt.

    An interim response is the better sign of life, because any status can follow it. Other clients
    get the headers of the stream, and then comments or events if their protocol has harmless ones.

    The client has first had no headers, then `is_open`, and finally `is_released`. It may skip the
    second state, which `open_early` or a silence starts. Each attempt's stream goes through `begin`
    and `withhold`, and ends in `discard` if it is replaced, or in `release` if the client gets it.
    """

    def __init__(self, request: Request, route: Route, parsed: ModelRequest) -> None:
        self._request, self._route, self._parsed = request, route, parsed
        self._has_comments = has_comments(route)
        self._stream: ClientStream | None = None
        self._opening: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._withheld = bytearray()
        self._is_trial = False
        self.is_released = False
        """Whether the client gets the events of a stream as they arrive."""
        self.has_announced_role = False
        """Whether a sign has stated the chat's role. `release` then needs the first chunks."""
        self._opened_s = 0.0
        self._continues = 0
        self._continue_due_s = 0.0
        self._signalled_bytes = 0
        """The length of the withheld data that a sign of life has stood for."""

    @cached_property
    def timeout_s(self) -> float:
        return header_timeout_s(self._request.headers)

    @cached_property
    def _takes_interim(self) -> bool:
        request = self._request
        if self._parsed.is_from_langchain:
            return False
        return request.version == HTTP_1_1 and skips_interim_responses(request.headers)

    @cached_property
    def _sign(self) -> Sign:
        return choose_sign(self._route, self._request.headers, self._parsed)

    @property
    def sign_interval_s(self) -> float:
        """How often a held call has to `keep_alive`."""
        interval_s = _SILENCE_S if self.is_open else _INTERIM_INTERVAL_S
        return min(interval_s, self.timeout_s / _SIGNS_PER_TIMEOUT)

    @property
    def is_open(self) -> bool:
        """Whether the client already has the headers of a stream whose events are withheld."""
        return self._opening is not None

    @property
    def is_patient(self) -> bool:
        """Whether `keep_alive` restarts the client's timeout."""
        return self._has_comments if self.is_open else self._takes_interim

    @property
    def takes_continue(self) -> bool:
        """Whether `send_continue` restarts the client's timeout."""
        return self._request.version == HTTP_1_1 and skips_only_continue(self._request.headers)

    @property
    def can_wait_for_trial(self) -> bool:
        """Whether withholding a whole stream would not harm the client or make it time out."""
        if self._has_comments:
            return not self._parsed.is_stream or self._takes_interim or self._sign.allows_trial
        is_stream = self._route.protocol == OLLAMA or "stream" in self._request.path.lower()
        return not is_stream or self._takes_interim or has_no_header_timeout(self._request.headers)

    def opens_after_s(self, patience_s: float) -> float:
        """Returns after how long a held call has to `open_early`; infinity if never.

        Args:
            patience_s: how long the call can be held within the client's known timeout.
        """
        parsed = self._parsed
        if self.is_patient or parsed.is_media or not (self._has_comments and parsed.is_stream):
            return math.inf
        if parsed.is_from_langchain:
            return min(patience_s, _LANGCHAIN_HOLD_S)
        if math.isfinite(patience_s) or has_no_header_timeout(self._request.headers):
            return patience_s
        return _UNKNOWN_HOLD_S

    def open_early(self) -> None:
        """Sends the headers of a stream that the provider has not begun."""
        if self._timer is not None:  # It has just begun, and `_break_silence` will open it.
            return
        self._stream = ClientStream(self._request, ClientResponse(headers=_STREAM_HEADERS))
        self._opening = asyncio.create_task(self._open(self._stream))

    def keep_alive(self, *, may_send_event: bool = True) -> None:
        """Sends a sign of life, if the client `is_patient`."""
        request = self._request
        if not self.is_patient or is_disconnected(request) or request.transport is None:
            return
        if self.is_released or not request.writer.is_writable:
            return
        if self._opening is None:
            request.transport.write(_INTERIM_RESPONSE)
        elif self._stream is not None and self._opening.done():
            is_due = time.monotonic() - self._opened_s >= self._sign.after_s
            self._stream.send(self._take_event() if may_send_event and is_due else COMMENT)

    def _take_event(self) -> bytes:
        sign = self._sign
        if sign.role_event and not self.has_announced_role:
            self.has_announced_role = True
            return sign.role_event
        if sign.copies_identity:
            return chunk_like(self._withheld) or sign.event
        return sign.event

    def send_continue(self) -> None:
        """Restarts the timeout of a client that skips only `100 Continue`, for a limited time."""
        request, now_s = self._request, time.monotonic()
        if not self.takes_continue:
            return
        if self.is_open or self.is_released or is_disconnected(request) or not request.transport:
            return
        if self._continues < _CONTINUES_MAX and now_s >= self._continue_due_s:
            request.transport.write(_CONTINUE_RESPONSE)
            self._continues += 1
            if self._continues >= _FREQUENT_CONTINUES:
                self._continue_due_s = now_s + _LATE_CONTINUE_INTERVAL_S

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
        if self._stream is None:
            return
        if self._timer is not None:
            self._timer.cancel()
        release_bytes(len(self._withheld))
        self._timer, self._withheld = None, bytearray()
        self._signalled_bytes = 0

    async def release(self) -> bytes:
        """Opens the client's stream, and returns what has been withheld."""
        assert self._stream is not None
        data, opening, self._opening = bytes(self._withheld), self._opening, None
        self.is_released = True
        self.discard()
        await (opening or self._stream.open())
        return without_role(data) if self.has_announced_role else data

    async def fail(self, status: int, error: bytes) -> ClientResponse:
        """Ends a stream that `is_open` with an error, which can no longer have its own status."""
        assert self._stream is not None
        await self.release()
        headers = self._request.headers
        event = error_event(self._route, headers, status, error)
        if not is_codex(headers):
            return await self._stream.fail(event)
        # Codex would report a broken connection instead of the error, and retry.
        await self._stream.write(event)
        await self._stream.close()
        return self._stream.response

    def _break_silence(self) -> None:
        self._timer = None
        # The provider's comments would not have restarted a timeout between events.
        has_event = self._withheld.find(b"data:", self._signalled_bytes) >= 0
        self._signalled_bytes = len(self._withheld)
        # An open stream without comments would have no sign of life.
        stays_closed = self._takes_interim and (self._is_trial or not self._has_comments)
        if self.is_open or stays_closed:
            self.keep_alive(may_send_event=has_event)
        elif self._stream is not None:
            self._opening = asyncio.create_task(self._open(self._stream))

    async def _open(self, stream: ClientStream) -> None:
        self._opened_s = time.monotonic()
        await stream.open()
        await stream.write(COMMENT if self._has_comments else b"")
