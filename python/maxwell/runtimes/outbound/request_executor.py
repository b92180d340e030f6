"""Performs guests' HTTP requests on a thread pool, off the node's event loop.

Connections use the validated addresses; the hostname is used for SNI, certificate verification and
the Host header. Redirects are returned to the guest. If it follows one, the new request is checked
against the rules again.
"""

from __future__ import annotations

import contextlib
import os
import queue
import socket
import ssl
import threading
import time
from http.client import HTTPException
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from maxwell.config.schema import RequestConfig
from maxwell.runtimes.outbound.address_filter import resolve
from maxwell.runtimes.outbound.errors import (
    ECONNREFUSED,
    EFBIG,
    EHOSTUNREACH,
    EPROTO,
    ETIMEDOUT,
    OutboundError,
)
from maxwell.runtimes.outbound.guest_message_codec import Request, encode_response, parse_request
from maxwell.runtimes.outbound.rules import find_rule, price_credits
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Sequence

THREADS: Final = 64
"""Maximum concurrent requests. At 4 MiB per response, they use 256 MiB. Further requests are
queued, and their transfer timeout starts when they begin.
"""
_READ_BYTES: Final = 64 << 10


class RequestResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an outbound request."""

    pid: int
    id: int
    errno: int = 0
    data: bytes = b""
    """Response encoded for the guest, if `errno` is 0."""
    why: str = ""
    """Failure reason, if `errno` is nonzero."""
    rule: str = ""
    method: str = ""
    url: str = ""
    """Request URL without the query string."""
    status: int = 0
    bytes_out: int = 0
    bytes_in: int = 0
    credits: int = 0
    took_ns: int = 0


class PendingRequest(msgspec.Struct):
    """A queued or in-flight request."""

    pid: int
    id: int
    rules: tuple[RequestConfig, ...]
    data: bytes
    since_ns: int
    is_wanted: bool = True

    def cancel(self) -> None:
        """Cancels the request, unless sending has already started."""
        self.is_wanted, self.data = False, b""


class _Readable(Protocol):
    def read1(self, amt: int | None = None) -> bytes: ...


class Broker:
    """Performs HTTP requests. `fileno` becomes readable when `take_results` has results.

    Args:
        secrets: Values of the environment variables referenced by rules, read once at startup.
    """

    def __init__(self, secrets: dict[str, str]) -> None:
        self._secrets = secrets
        self._pending: queue.SimpleQueue[PendingRequest] = queue.SimpleQueue()
        self._results: queue.SimpleQueue[RequestResult] = queue.SimpleQueue()
        self._wake_read, self._wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._threads = 0
        self._busy = 0  # The requests that are queued or in flight.
        self._lock = threading.Lock()

    def fileno(self) -> int:
        return self._wake_read

    def submit(
        self, pid: int, request_id: int, rules: Sequence[RequestConfig], data: bytes
    ) -> PendingRequest:
        """Queues a process's request, to be checked against the given rules."""
        pending = PendingRequest(pid, request_id, tuple(rules), data, time.monotonic_ns())
        with self._lock:
            self._busy += 1
            start = self._threads < min(THREADS, self._busy)
            self._threads += start
        self._pending.put(pending)
        if start:
            # Use a daemon thread so that an unresponsive server cannot block shutdown.
            threading.Thread(target=self._work, name="maxwell-request", daemon=True).start()
        return pending

    def take_results(self) -> list[RequestResult]:
        with contextlib.suppress(BlockingIOError):
            os.read(self._wake_read, 4096)
        results: list[RequestResult] = []
        while not self._results.empty():
            results.append(self._results.get_nowait())
        return results

    def _work(self) -> None:
        while True:
            pending = self._pending.get()
            # Skip cancelled requests so that exited processes cannot clog the queue with slow ones.
            result = self._perform(pending) if pending.is_wanted else None
            with self._lock:
                self._busy -= 1
            if result is None:
                continue
            self._results.put(result)
            # A full pipe is readable already.
            with contextlib.suppress(BlockingIOError):
                os.write(self._wake_write, b"\0")

    def _perform(self, pending: PendingRequest) -> RequestResult:
        begin, data_out = time.monotonic_ns(), pending.data
        common_fields = {"pid": pending.pid, "id": pending.id, "bytes_out": len(data_out)}
        request: Request | None = None
        rule: RequestConfig | None = None
        transfer = _Transfer()
        errno, why, data = 0, "", b""
        try:
            if begin - pending.since_ns > max((r.timeout_ns for r in pending.rules), default=0):
                raise OutboundError(ETIMEDOUT, "it waited too long for its turn, and was not sent")
            request = parse_request(data_out)
            rule = find_rule(pending.rules, request)
            if len(data_out) > rule.request_bytes_max:
                raise OutboundError(
                    EFBIG, f"the request is longer than {rule.request_bytes_max} bytes"
                )
            data = transfer.run(request, rule, self._secrets)
        except OutboundError as refused:
            errno, why = refused.errno, refused.reason
        except Exception as error:
            # Omit the exception message, which may quote a secret header.
            errno, why = EPROTO, type(error).__name__
        transferred_bytes = len(data_out) + transfer.bytes_in
        return RequestResult(
            **common_fields,
            errno=errno,
            why=why[:300],
            data=data,
            rule=rule.name if rule is not None else "",
            method=request.method if request is not None else "",
            url=request.target.display_url[:2048] if request is not None else "",
            status=transfer.status,
            bytes_in=transfer.bytes_in,
            credits=price_credits(rule, transferred_bytes)
            if rule is not None and transfer.was_sent
            else 0,
            took_ns=time.monotonic_ns() - begin,
        )


class _Transfer:
    def __init__(self) -> None:
        self.was_sent = False
        """Whether sending has started. Unsent requests are not billed."""
        self.status = 0
        self.bytes_in = 0

    def run(self, request: Request, rule: RequestConfig, secrets: dict[str, str]) -> bytes:
        import urllib3

        from maxwell.runtimes.outbound.connection import connection_to

        deadline_ns = time.monotonic_ns() + rule.timeout_ns
        addresses = resolve(request.target, local=rule.local)
        target = request.target
        headers = urllib3.HTTPHeaderDict()
        for name, value in request.headers:
            headers.add(name, value)
        headers["host"] = target.authority
        headers.setdefault("accept-encoding", "identity")
        headers.setdefault("user-agent", "maxwell")
        for name, variable in rule.secret_headers:
            headers[name.lower()] = secrets[variable]
        # DNS resolution counts against the timeout.
        remaining_s = max(0.001, (deadline_ns - time.monotonic_ns()) / NS_PER_S)
        connection = connection_to(target, addresses, remaining_s)
        deadline_timer: threading.Timer | None = None
        try:
            connection.connect()
            # Enforce an overall deadline, since a server that trickles bytes never hits the
            # per-read timeout. Pass the socket itself: urllib3 drops its reference on `Connection:
            # close`.
            deadline_timer = threading.Timer(remaining_s, _shutdown_socket, [connection.sock])
            deadline_timer.daemon = True
            deadline_timer.start()
            self.was_sent = True
            connection.request(
                request.method,
                target.path,
                body=request.body or None,
                headers=headers,
                preload_content=False,
                decode_content=False,
            )
            response = connection.getresponse()
            self.status = response.status
            coding = response.headers.get("transfer-encoding", "chunked")
            if coding.lower() not in ("chunked", "identity"):
                raise OutboundError(
                    EPROTO, f"{target.display_url}: an answer in the coding {coding[:40]!r}"
                )
            body = self._body(response, rule.answer_bytes_max, deadline_ns)
        except (urllib3.exceptions.HTTPError, HTTPException, OSError) as error:
            timed_out = time.monotonic_ns() >= deadline_ns
            raise _to_request_error(error, target.display_url, late=timed_out) from error
        finally:
            if deadline_timer is not None:
                deadline_timer.cancel()
            connection.close()
        if time.monotonic_ns() >= deadline_ns:
            # Without a Content-Length, a response cut off at the deadline looks complete.
            raise OutboundError(ETIMEDOUT, f"no whole answer from {target.display_url} in time")
        return encode_response(self.status, response.reason or "", response.headers, body)

    def _body(self, response: _Readable, bytes_max: int, deadline_ns: int) -> bytes:
        body = bytearray()
        while chunk := response.read1(_READ_BYTES):
            body += chunk
            self.bytes_in = len(body)
            if len(body) > bytes_max:
                raise OutboundError(EFBIG, f"the answer is longer than {bytes_max} bytes")
            if time.monotonic_ns() >= deadline_ns:
                raise TimeoutError
        return bytes(body)


def _shutdown_socket(sock: socket.socket) -> None:
    """Interrupts any blocked read."""
    # The connection may already be closed.
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


def _to_request_error(error: Exception, url: str, *, late: bool) -> OutboundError:
    import urllib3

    # Check this first: urllib3 derives NewConnectionError from TimeoutError.
    if isinstance(error, urllib3.exceptions.NewConnectionError):
        return OutboundError(ECONNREFUSED, f"no connection to {url}: {error}")
    if late or isinstance(error, (urllib3.exceptions.TimeoutError, TimeoutError)):
        return OutboundError(ETIMEDOUT, f"no whole answer from {url} in time")
    if isinstance(error, (urllib3.exceptions.HTTPError, HTTPException, ssl.SSLError)):
        return OutboundError(EPROTO, f"{url}: {error}")
    return OutboundError(EHOSTUNREACH, f"{url}: {error}")
