"""Connects to the API and vsock sockets of a sandboxed Firecracker process."""

from __future__ import annotations

import json
import os
import re
import select
import socket
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.runtimes.vm.protocol import printable

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.runtimes.vm.monitors.process import MonitorProcess
    from maxwell.runtimes.vm.timeout import ActiveTimeout

SOCKET_DIRECTORY: Final = "/maxwell-sockets"
"""A tmpfs in the sandbox. Its parent is read-only, so the monitor cannot replace it."""
API_SOCKET: Final = f"{SOCKET_DIRECTORY}/api"
VSOCK_SOCKET: Final = f"{SOCKET_DIRECTORY}/vsock"
_RESPONSE_BYTES_MAX: Final = 64 << 10
"""Responses are empty or contain one error message."""
_SOCKET_RETRY_S: Final = 0.002
_AGENT_RETRY_S: Final = 0.02


class RequestRejectedError(VmError):
    """Firecracker answered a request with an error."""

    @property
    def reason(self) -> str:
        return self.message.partition(": ")[2]


class ApiClient:
    """Sends HTTP requests while it watches the monitor's console."""

    def __init__(self, process: MonitorProcess, timeout: ActiveTimeout) -> None:
        self._process = process
        self._socket = _connect(process, API_SOCKET, timeout)

    def put(self, path: str, timeout: ActiveTimeout, **fields: object) -> None:
        self.request("PUT", path, timeout, fields)

    def request(
        self, method: str, path: str, timeout: ActiveTimeout, fields: Mapping[str, object]
    ) -> None:
        """Sends a request and waits for its response.

        Raises:
            RequestRejectedError: Firecracker reported an error.
            VmError: MX2100 if it has exited or does not answer in time.
        """
        body = json.dumps(fields)
        head = f"{method} {path} HTTP/1.1\r\nContent-Length: {len(body)}\r\n\r\n"
        received = b""
        try:
            self._socket.sendall((head + body).encode())
            while (response := parse_response(received)) is None:
                received += _receive(self._process, self._socket, _RESPONSE_BYTES_MAX, timeout)
        except (OSError, ValueError) as error:
            raise self._process.failure() from error
        status, message = response
        if status != 204:
            raise RequestRejectedError(
                f"Firecracker rejected {method} {path}: {message or f'status {status}'}",
                hint="run `maxwell doctor`, or set MAXWELL_VM_MONITOR=qemu",
            )

    def close(self) -> None:
        self._socket.close()


def parse_response(data: bytes) -> tuple[int, str] | None:
    """Returns the status and error message of an HTTP response, or None if it is incomplete.

    Raises:
        ValueError: the response is malformed or too long.
    """
    if len(data) > _RESPONSE_BYTES_MAX:
        raise ValueError("the response is too long")
    head, separator, body = data.partition(b"\r\n\r\n")
    if not separator:
        return None
    if not (status := re.match(rb"HTTP/1\.[01] (\d{3})", head)):
        raise ValueError("the response has no status line")
    length = re.search(rb"(?i)\r\ncontent-length: *(\d+)", head)
    if length and len(body) < int(length[1]):
        return None
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        body = str(json.loads(body)["fault_message"]).encode()
    return int(status[1]), printable(body)


def connect_vsock(process: MonitorProcess, port: int, timeout: ActiveTimeout) -> socket.socket:
    """Connects to a port of the guest, retrying until the guest listens on it."""
    while True:
        with ExitStack() as stack, suppress(ConnectionError):
            connection = stack.enter_context(_connect(process, VSOCK_SOCKET, timeout))
            connection.sendall(b"CONNECT %d\n" % port)
            line = b""
            # The guest's data follows the line, so it is read one byte at a time.
            while not line.endswith(b"\n") and len(line) < len(b"OK 4294967295\n"):
                line += _receive(process, connection, 1, timeout)
            if line.startswith(b"OK "):
                stack.pop_all()
                return connection
        process.wait_for(timeout, None, _AGENT_RETRY_S)


def _connect(process: MonitorProcess, path: str, timeout: ActiveTimeout) -> socket.socket:
    """Connects to a socket in the sandbox, retrying until it exists."""
    while True:
        # While the sandbox is being set up or torn down, any of these steps can fail.
        with ExitStack() as stack, suppress(OSError):
            connection = stack.enter_context(socket.socket(socket.AF_UNIX))
            connection.setblocking(False)  # A monitor that accepts nothing must not block us.
            # A symbolic link would be resolved in this process's root, outside the sandbox.
            descriptor = os.open(f"/proc/{process.pid}/root{path}", os.O_PATH | os.O_NOFOLLOW)
            try:
                connection.connect(f"/proc/self/fd/{descriptor}")
            finally:
                os.close(descriptor)
            connection.setblocking(True)
            stack.pop_all()
            return connection
        process.wait_for(timeout, None, _SOCKET_RETRY_S)


def _receive(
    process: MonitorProcess, connection: socket.socket, count: int, timeout: ActiveTimeout
) -> bytes:
    while not process.wait_for(timeout, (connection.fileno(), select.POLLIN)):
        pass
    if not (data := connection.recv(count)):
        raise ConnectionResetError
    return data
