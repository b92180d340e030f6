"""HTTP and concurrency for the synchronous client. `transport_aio` has the same interface.

The CLI uses this module, so it keeps its imports minimal.
"""

from __future__ import annotations

import operator
import select
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import TYPE_CHECKING, Final

from maxwell.client import requests
from maxwell.client.keepalive import keep_alive
from maxwell.errors import NodeError
from maxwell.records.api.missing_nodes import MISSING_NODES_HEADER
from maxwell.records.api.node_address import Address, unreachable_error

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable
    from ssl import SSLContext

RESPONSE_TIMEOUT_S: Final = 30.0
"""Timeout for requests that the daemon should answer immediately."""
CONNECT_S: Final = 10.0
"""Timeout for connecting to a remote node; a host that is down never responds."""
_READ_BYTES: Final = 1 << 16


run_blocking = operator.call
sleep = time.sleep


class SyncTransport:
    """A pool of `http.client` connections to one node."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._idle: list[HTTPConnection] = []
        self._tls_context: SSLContext | None = None

    def close(self) -> None:
        """Closes open connections. Later requests reconnect."""
        while self._idle:
            self._idle.pop().close()

    @contextmanager
    def opened(
        self,
        method: str,
        path: str,
        body: bytes | Iterable[bytes] | None = None,
        *,
        length: int | None = None,
        silence_max_s: float | None = None,
    ) -> Generator[HTTPResponse]:
        """Sends a request on a dedicated connection and yields the streaming response."""
        connection = self._connect(silence_max_s)
        headers = {} if length is None else {"Content-Length": str(length)}
        with closing(connection):
            with _translate_errors(self._address, silence_max_s):
                if method == "PUT" and isinstance(body, Iterator):
                    from maxwell.client.early_response import put

                    response = put(connection, path, body, headers | self._address.headers)
                else:
                    connection.request(method, path, body, headers | self._address.headers)
                    response = connection.getresponse()
            with response:
                if response.status >= requests.ERROR_STATUS_MIN:
                    raise requests.decode_error(self._address, _reply(response))
                yield response

    def read_line(self, response: HTTPResponse) -> bytes:
        """Returns the next line of a response; empty at its end."""
        with _translate_errors(self._address):
            return response.readline()

    def read_chunk(self, response: HTTPResponse) -> bytes:
        """Returns the next bytes of a response as soon as any arrive; empty at its end."""
        with _translate_errors(self._address):
            return response.read1(_READ_BYTES)

    def exchange[T](self, call: requests.ApiRequest[T]) -> requests.RawResponse:
        """Sends a request once and reads the whole response."""
        connection = self._idle.pop() if self._idle else self._connect(RESPONSE_TIMEOUT_S)
        if connection.sock is None or _was_closed(connection.sock):
            connection.close()
            connection = self._connect(RESPONSE_TIMEOUT_S)
        assert connection.sock is not None
        connection.sock.settimeout(None if call.is_long_poll else RESPONSE_TIMEOUT_S)
        headers = {"Content-Type": "application/json"} if call.body else {}
        headers |= self._address.headers
        try:
            with _translate_errors(self._address, connection.sock.gettimeout()):
                connection.request(call.method, call.path, call.body or None, headers)
                reply = _reply(connection.getresponse())
        except BaseException:
            # A late response would be mistaken for the response to the next request.
            connection.close()
            raise
        self._idle.append(connection)
        return reply

    def _connect(self, timeout_s: float | None) -> HTTPConnection:
        """Opens a connection, or raises `NodeError` if the node is unreachable."""
        address = self._address
        if address.is_remote:
            return self._connect_tls(timeout_s)
        connection = HTTPConnection(address.host, address.port, timeout=timeout_s)
        try:
            if address.socket:
                connection.sock = socket.socket(socket.AF_UNIX)
                connection.sock.settimeout(timeout_s)
                connection.sock.connect(address.socket)
            else:
                connection.connect()
                assert connection.sock is not None
                keep_alive(connection.sock)
        except OSError as error:
            connection.close()
            raise unreachable_error(address, error.strerror or str(error)) from error
        return connection

    def _connect_tls(self, timeout_s: float | None) -> HTTPConnection:
        from http.client import HTTPSConnection
        from ssl import SSLError

        from maxwell.client.tls import context_for, tls_error

        address = self._address
        if self._tls_context is None:
            self._tls_context = context_for(address)
        connection = HTTPSConnection(
            address.host, address.port, timeout=CONNECT_S, context=self._tls_context
        )
        try:
            connection.connect()
        except SSLError as error:
            connection.close()
            raise tls_error(address, error) from error
        except OSError as error:
            connection.close()
            raise unreachable_error(address, error.strerror or str(error)) from error
        assert connection.sock is not None
        keep_alive(connection.sock).settimeout(timeout_s)
        return connection


def file_body(blocks: Iterator[bytes]) -> Iterator[bytes]:
    """Makes a request body of a file's blocks, which `http.client` accepts as they are."""
    return blocks


@contextmanager
def writing_input(write: Callable[[bytes], None], data: bytes | None) -> Generator[None]:
    """Writes any `data` in a thread, which is joined when the block ends."""
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(1) as executor:
        writing = None if data is None else executor.submit(write, data)
        yield
        if writing is not None:
            with suppress(NodeError):  # The process may exit before reading all input.
                writing.result()


def start_writing(write: Callable[[], None]) -> threading.Thread:
    """Runs `write` in a thread that does not delay the exit. `write` must report its own errors."""

    def run() -> None:
        with suppress(Exception):
            write()

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def read_while_writing(read: Callable[[], None], write: Callable[[], None] | None) -> None:
    """Runs both functions at once. `read` must raise any failure of `write`."""
    writing = None if write is None else start_writing(write)
    read()
    if writing is not None:
        writing.join()  # Its connection must be back in the pool before the client closes.


def line_reader(response: HTTPResponse) -> Callable[[], bytes]:
    """Returns a function that reads the next line; empty once the connection ends or fails."""

    def lines() -> Iterator[bytes]:
        rest = b""
        with suppress(OSError, HTTPException):
            while data := response.read1(2 * _READ_BYTES):  # `readline` would read 8 KiB at a time.
                *complete, rest = (rest + data).split(b"\n")
                yield from complete

    return partial(next, lines(), b"")


def _reply(response: HTTPResponse) -> requests.RawResponse:
    return requests.RawResponse(
        response.status,
        response.read(),
        response.headers.get("server", ""),
        response.headers.get(MISSING_NODES_HEADER, ""),
    )


def _was_closed(connection: socket.socket) -> bool:
    """Returns whether the peer has closed an idle connection."""
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    return bool(poll.poll(0))


@contextmanager
def _translate_errors(address: Address, timeout_s: float | None = None) -> Generator[None]:
    """Converts connection errors to `NodeError`."""
    try:
        yield
    except TimeoutError as error:
        after = f" after {timeout_s:.0f} s" if timeout_s and error.errno is None else ""
        raise requests.connection_error(address, f"timed out{after}") from error
    except (OSError, HTTPException) as error:
        raise requests.connection_error(address, str(error) or type(error).__name__) from error
