"""The loopback port for model keys. It opens with the first key and stays the same afterwards."""

from __future__ import annotations

import asyncio
import secrets
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import NodeError
from maxwell.node.http.bind_address import BACKLOG
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from pathlib import Path

PORT_FILE: Final = "gateway.port"
_PORTS: Final = range(20_000, 30_000)
"""Linux does not give these to outgoing connections, which could take one during a restart."""
_ATTEMPTS: Final = 100
_RETRY_S: Final = 0.2


class KeyPort:
    """Binds the port that a state directory records, unless the descriptor `inherited` has it."""

    def __init__(self, state: Path, inherited: int | None = None) -> None:
        self._path = state / PORT_FILE
        self.bound = None if inherited is None else socket.socket(fileno=inherited)
        self._opened = asyncio.Event()
        self._port = 0
        with suppress(OSError, ValueError):
            self._port = int(self._path.read_text())
            self._bind(self._port)

    async def listener(self) -> socket.socket:
        """Waits until there is a port, and no other process has it."""
        if not self._port:
            await self._opened.wait()
        while (listener := self._bind(self._port)) is None:  # noqa: ASYNC110 - no event to await
            await asyncio.sleep(_RETRY_S)
        return listener

    def open(self) -> int:
        """Returns the port, or raises `NodeError`."""
        candidates = (self._port or secrets.choice(_PORTS) for _ in range(_ATTEMPTS))
        if (listener := next(filter(None, map(self._bind, candidates)), None)) is None:
            raise NodeError(
                f"failed to listen for model calls on port {self._port}",
                hint=f"free the port, or delete the node's {PORT_FILE} and restart it",
            )
        if not self._port:
            port: int = listener.getsockname()[1]
            try:
                put_file(self._path, b"%d\n" % port, secret=True)
            except OSError as error:
                raise NodeError(f"failed to write {PORT_FILE}: {error.strerror}") from error
            self._port = port
            self._opened.set()
        return self._port

    def _bind(self, port: int) -> socket.socket | None:
        if self.bound is None:
            with suppress(OSError, OverflowError):
                self.bound = socket.create_server(("127.0.0.1", port), backlog=BACKLOG)
        return self.bound
