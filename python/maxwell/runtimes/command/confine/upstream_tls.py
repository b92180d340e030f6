"""Presents the TLS connection to an `https://` proxy as a plain socket.

The HTTP proxy peeks at its sockets, half-closes them and shares them between threads, none of which
an `SSLSocket` allows.
"""

from __future__ import annotations

import select
import socket
import ssl
import threading
from contextlib import ExitStack, suppress
from functools import cache
from typing import Final

from maxwell.runtimes.command.confine.relay import READ_BYTES
from maxwell.util.tls_context import trusting_context

_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_context: Final = cache(trusting_context)


def start_tls(server: socket.socket, host: str, authorities: tuple[str, ...]) -> socket.socket:
    """Takes over a connection, and returns a socket for its plain text. Raises `OSError`."""
    with ExitStack() as on_error:
        encrypted = _context(authorities).wrap_socket(server, server_hostname=host)
        on_error.enter_context(encrypted)
        near, far = map(on_error.enter_context, socket.socketpair())
        near.settimeout(encrypted.gettimeout())
        threading.Thread(target=_relay, args=(far, encrypted), daemon=True).start()
        on_error.pop_all()
    return near


def _relay(plain: socket.socket, encrypted: ssl.SSLSocket) -> None:
    """Copies data until either side closes."""
    outgoing = incoming = b""
    is_sending = True
    with plain, encrypted, suppress(OSError):
        encrypted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plain.setblocking(False)
        encrypted.setblocking(False)
        while True:
            poller = select.poll()
            poller.register(plain, _events(is_sending and not outgoing, incoming))
            if events := _events(not incoming, outgoing):
                poller.register(encrypted, events)
            if dict(poller.poll()).get(plain.fileno(), 0) & select.POLLHUP:
                return
            with suppress(*_WOULD_BLOCK):
                # A read takes a whole TLS record, so nothing stays where `poll` cannot see it.
                if not (incoming := incoming or encrypted.recv(READ_BYTES)):
                    return
                incoming = incoming[plain.send(incoming) :]
            with suppress(*_WOULD_BLOCK):
                if outgoing := outgoing or plain.recv(READ_BYTES):
                    outgoing = outgoing[encrypted.send(outgoing) :]
                elif is_sending:
                    is_sending = False
                    # The method of `SSLSocket` would also stop decrypting.
                    socket.socket.shutdown(encrypted, socket.SHUT_WR)


def _events(wants_more: bool, unsent: bytes) -> int:
    return (select.POLLIN if wants_more else 0) | (select.POLLOUT if unsent else 0)
