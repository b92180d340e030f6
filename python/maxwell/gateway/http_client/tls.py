"""Encrypts a connection's bytes, without doing I/O."""

from __future__ import annotations

import ssl
from typing import Final

_RECORD_BYTES: Final = 1 << 14


class TlsSession:
    """The client's side of one TLS session.

    Attributes:
        is_closed: whether the peer has ended the session.
    """

    __slots__ = ("_incoming", "_outgoing", "_tls", "is_closed")

    def __init__(self, context: ssl.SSLContext, host: str) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        self.is_closed = False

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

    def encrypt(self, data: bytes | memoryview) -> bytes:
        """Returns the records for `data`."""
        view, records = memoryview(data), list[bytes]()
        # OpenSSL's buffer never shrinks, so it is emptied after each record.
        for start in range(0, len(view), _RECORD_BYTES):
            self._tls.write(view[start : start + _RECORD_BYTES])
            records.append(self._outgoing.read())
        return b"".join(records)

    def decrypt(self, received: bytes) -> bytes:
        """Returns the content of the records that are now complete.

        Raises:
            ssl.SSLError: a record is corrupt, or is an alert.
        """
        incoming, pieces = self._incoming, list[bytes]()
        incoming.write(received)
        try:
            while incoming.pending:
                if not (piece := self._tls.read(_RECORD_BYTES)):
                    self.is_closed = True
                    break
                pieces.append(piece)
        except ssl.SSLWantReadError:
            pass
        return b"".join(pieces)
