"""Encrypts a connection's bytes, without doing I/O."""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING, Final, cast

if TYPE_CHECKING:
    from collections.abc import Callable

_RECORD_BYTES: Final = 1 << 14
_SMALL_RECORD_BYTES: Final = 1 << 12
_SMALL_RECORDS_MAX: Final = 32
"""OpenSSL's buffer keeps the size of the largest record, so a usual request gets small ones."""
_RECORD: Final = bytearray(_RECORD_BYTES)
"""Shared by all sessions, because allocating it costs more than decrypting a short record."""


class TlsSession:
    """The client's side of one TLS session.

    Attributes:
        needs_attention: whether the session is closed, or `encrypt` has a reply for the peer.
        is_closed: whether the peer has ended the session.
        error: the alert or the corrupt record that ended it.
    """

    __slots__ = (
        "_incoming",
        "_outgoing",
        "_read_into",
        "_tls",
        "error",
        "is_closed",
        "needs_attention",
    )

    def __init__(self, context: ssl.SSLContext, host: str) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        self._read_into = cast("Callable[[int, bytearray], int]", self._tls.read)
        self.needs_attention = self.is_closed = False
        self.error: ssl.SSLError | None = None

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
        view, records = memoryview(data), [self._outgoing.read()]
        self.needs_attention = self.is_closed
        is_small = len(view) <= _SMALL_RECORD_BYTES * _SMALL_RECORDS_MAX
        size = _SMALL_RECORD_BYTES if is_small else _RECORD_BYTES
        for start in range(0, len(view), size):
            self._tls.write(view[start : start + size])
            records.append(self._outgoing.read())
        return b"".join(records)

    def decrypt(self, received: bytes) -> bytes:
        """Returns the content of the records that are now complete."""
        incoming = self._incoming
        incoming.write(received)
        content = b""
        try:
            while incoming.pending:
                if not (size := self._read_into(_RECORD_BYTES, _RECORD)):
                    self.needs_attention = self.is_closed = True
                    break
                content += _RECORD[:size]
        except ssl.SSLWantReadError:
            self.needs_attention = self._outgoing.pending > 0
        except ssl.SSLError as error:
            self.needs_attention, self.is_closed, self.error = True, True, error
        return content
