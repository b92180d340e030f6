"""WASI preview 1 errno values and the exception for failed outbound requests."""

from __future__ import annotations

from typing import Final

EACCES: Final = 2
ECONNREFUSED: Final = 14
EFBIG: Final = 22
EHOSTUNREACH: Final = 23
EINTR: Final = 27
EINVAL: Final = 28
EPROTO: Final = 65
ETIMEDOUT: Final = 73


class OutboundError(Exception):
    """An outbound request was rejected or failed. Holds the reason and a WASI errno."""

    def __init__(self, errno: int, reason: str) -> None:
        super().__init__(reason)
        self.errno = errno
        self.reason = reason
