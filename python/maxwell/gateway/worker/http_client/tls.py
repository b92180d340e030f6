"""Encrypts a connection's bytes, without doing I/O."""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING, Final

from maxwell._native import TlsReader

if TYPE_CHECKING:
    from collections.abc import Iterable

_RECORD_BYTES: Final = 1 << 14
_SMALL_RECORD_BYTES: Final = 1 << 12
"""OpenSSL's buffer keeps the size of the largest record, so a usual request gets small ones."""


class TlsSession:
    """The client's side of one TLS session."""

    __slots__ = ("_incoming", "_outgoing", "_tls", "reader")

    def __init__(self, context: ssl.SSLContext, host: str) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        # `SSLObject` only wraps the methods of this one, at a Python frame for each record.
        self._tls: ssl.SSLObject = getattr(tls, "_sslobj", tls)
        self.reader: Final = TlsReader(self._incoming, self._tls.read)

    @property
    def has_reply(self) -> bool:
        """Whether `encrypt` has a message of the protocol for the peer."""
        return self._outgoing.pending > 0

    def handshake(self, received: bytes) -> tuple[bytes, bool]:
        """Returns the bytes to send, and whether the handshake is then complete.

        Raises:
            ssl.SSLError: the peer is not trusted, or does not speak TLS.
        """
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return self._outgoing.read(), False
        return self._outgoing.read(), True

    def encrypt(
        self, pieces: Iterable[bytes | memoryview], *, is_large: bool = False
    ) -> list[bytes]:
        """Returns the records for some data."""
        write, read = self._tls.write, self._outgoing.read
        records = [read()] if self._outgoing.pending else []
        size = _RECORD_BYTES if is_large else _SMALL_RECORD_BYTES
        for piece in pieces:
            for start in range(0, len(piece), size):
                write(piece[start : start + size])
                records.append(read())
        return records
