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
    """A rejected or failed outbound request, with a reason and the WASI errno for the workload."""

    def __init__(self, errno: int, reason: str) -> None:
        super().__init__(reason)
        self.errno = errno
        self.reason = reason
