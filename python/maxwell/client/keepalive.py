"""Detects a node whose host has vanished while a client waits without a timeout."""

from __future__ import annotations

import socket
from typing import Final

_OPTIONS: Final = {socket.TCP_KEEPIDLE: 60, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 6}
"""Gives up after two minutes. `TCP_USER_TIMEOUT` would also end an upload to a paused job."""


def keep_alive(connection: socket.socket) -> socket.socket:
    """Enables keepalive probes on a TCP socket, and returns it."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _OPTIONS.items():
        connection.setsockopt(socket.IPPROTO_TCP, option, value)
    return connection
