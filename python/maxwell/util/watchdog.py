"""Runs a clean-up command if this process dies, even of SIGKILL."""

from __future__ import annotations

import os
import socket
import subprocess
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_SCRIPT: Final = '{ read -r _ <&1 || exec "$@" >/dev/null; } &'
"""Runs the command at the end of input. It reads fd 1, as a background command has no stdin."""
_DISMISS_TIMEOUT_S: Final = 5.0
_connections: Final[set[socket.socket]] = set()


class Watchdog:
    """A sleeping shell outside this process's session and tree, which waits on a socket.

    It has no timeout, so suspending this process does not trigger it.

    Args:
        argv: the command to run.
        env: its environment; by default, this process's.
        keep_fds: descriptors that stay open until the watchdog or its command exits.
    """

    def __init__(
        self,
        argv: Sequence[str],
        env: Mapping[str, str] | None = None,
        keep_fds: Sequence[int] = (),
    ) -> None:
        self._connection, theirs = socket.socketpair()
        _connections.add(self._connection)
        with theirs:
            subprocess.run(  # noqa: S603 - the arguments are not interpreted by the shell
                ["/bin/sh", "-c", _SCRIPT, "watchdog", *argv],
                stdin=subprocess.DEVNULL,
                stdout=theirs.fileno(),
                stderr=subprocess.DEVNULL,
                cwd="/",
                env=env,
                pass_fds=keep_fds,
                start_new_session=True,
                check=True,
            )

    def dismiss(self) -> None:
        """Ends the watchdog without running the command. Does nothing after `trigger`."""
        with suppress(OSError):
            self._connection.settimeout(_DISMISS_TIMEOUT_S)
            self._connection.send(b"\n", socket.MSG_NOSIGNAL)
            self._connection.recv(1)
        self.trigger()

    def trigger(self) -> None:
        """Starts the command in the background."""
        _connections.discard(self._connection)
        self._connection.close()


def _close_connections() -> None:
    """Keeps a forked child that outlives this process from hiding its death."""
    while _connections:
        _connections.pop().close()


os.register_at_fork(after_in_child=_close_connections)
