"""Ends the calls whose clients have gone. Most are read to their end, to learn their cost."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.worker.http_client.response import Response
    from maxwell.gateway.worker.parsing.model_request import ModelRequest
    from maxwell.gateway.worker.parsing.response_reader import StreamReader
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.gateway.worker.serving.request_parser import Request

_DISCONNECT_POLL_S: Final = 0.2
_POLLS_PER_TIMEOUT: Final = 120
_REPLY_S_MAX: Final = 3_600
"""Bounds an abandoned reply that never ends, such as one that consists of keep-alive events."""
_LAST_EVENTS_S: Final = 0.1
"""A client may leave after the last text, while the end of the stream is on its way."""


def can_cancel(upstream: Upstream, parsed: ModelRequest) -> bool:
    """Returns whether a call can be cancelled, and its cost follows from its text and duration."""
    has_fees = parsed.has_searches or parsed.is_media or bool(parsed.unbounded)
    return upstream.stops_billing and not has_fees


class StreamCanceller:
    """Closes the provider's stream after the client's, unless only its usage remains."""

    def __init__(self, request: Request, reply: Response, reader: StreamReader) -> None:
        self._connection, self._reply, self._reader = request.writer, reply, reader
        self._timer: asyncio.TimerHandle | None = None
        self._connection.on_lost.append(self._close_later)
        if self._connection.transport is None:
            self._close_later()

    def cancel(self) -> None:
        """Stops watching the client."""
        self._connection.on_lost.remove(self._close_later)
        if self._timer is not None:
            self._timer.cancel()

    def _close_later(self) -> None:
        self._timer = self._connection.loop.call_later(_LAST_EVENTS_S, self._close)

    def _close(self) -> None:
        if not self._reader.state.finished:
            self._reply.close()


class AbandonedTimeout:
    """Raises `TimeoutError` once the client has gone and the provider is silent for `timeout_s`.

    A client that is still connected has a longer timeout, whether or not it announces one. Unlike
    `asyncio.timeout`, this needs no timer until then. Enter it in the request's own task.
    """

    def __init__(self, request: Request, timeout_s: float, silent_s: Callable[[], float]) -> None:
        self._connection, self._timeout_s, self._silent_s = request.writer, timeout_s, silent_s
        self._started_s = time.monotonic()
        self._timer: asyncio.TimerHandle | None = None
        self._cancelled: asyncio.Task[None] | None = None

    def __enter__(self) -> None:
        self._connection.on_lost.append(self._check_later)
        if self._connection.transport is None:
            self._check_later()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._connection.on_lost.remove(self._check_later)
        if self._timer is not None:
            self._timer.cancel()
        if self._cancelled and not self._cancelled.uncancel() and kind is asyncio.CancelledError:
            raise TimeoutError

    def _check_later(self) -> None:
        poll_s = self._timeout_s / _POLLS_PER_TIMEOUT or _DISCONNECT_POLL_S
        left_s = self._started_s + self._timeout_s - time.monotonic()
        delay_s = left_s + poll_s if left_s > 0 else left_s % poll_s
        self._timer = self._connection.loop.call_later(delay_s, self._check)

    def _check(self) -> None:
        if self._silent_s() < self._timeout_s and time.monotonic() < self._started_s + _REPLY_S_MAX:
            self._check_later()
        elif (task := self._connection.task) is not None:
            self._cancelled = task
            task.cancel()
