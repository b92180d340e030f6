"""Tracks the files that a change set has announced but not delivered."""

from __future__ import annotations

from typing import Final, NamedTuple

_BYTES_MAX: Final = 64 << 20
"""Limit on the memory for the list. It holds 400,000 paths of 60 characters."""
_ENTRY_BYTES: Final = 100


class Missing(NamedTuple):
    """The changed files and symlinks that have not reached the host."""

    paths: list[str]
    """Relative to the working directory; absolute in other shares. The guest chose the names."""
    is_complete: bool
    """Whether the guest has listed all of them."""


class PendingFiles:
    """The list of one change set.

    Attributes:
        is_listed: whether the guest has ended the list.
    """

    def __init__(self) -> None:
        self.is_listed = False
        self._paths: dict[str, None] = {}
        self._bytes = 0

    def add(self, path: str) -> None:
        self._bytes += _ENTRY_BYTES + len(path) * (1 if path.isascii() else 4)
        if self._bytes <= _BYTES_MAX:
            self._paths[path] = None

    def discard(self, path: str) -> None:
        self._paths.pop(path, None)

    def missing(self) -> Missing:
        return Missing(list(self._paths), self.is_listed and self._bytes <= _BYTES_MAX)
