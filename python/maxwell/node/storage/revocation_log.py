"""Lists revoked grants outside the state database, so that restoring a backup revives none."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.util.durability import sync_name
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from pathlib import Path

REVOCATIONS_FILE: Final = "revoked-grants"
_MARGIN_S: Final = 366 * 86_400
"""How long an entry outlasts its grant's expiry, because the clock may be set back."""


class RevocationLog:
    """A file with the account name and the expiry of each revoked grant or sub-grant.

    A failure to write it is ignored, because a revocation must also succeed on a full disk. The
    database has it anyway, and the next boot adds it here.

    Attributes:
        expiries_s: the entries, by account name.
    """

    def __init__(self, state: Path, now_s: float) -> None:
        self._path = state / REVOCATIONS_FILE
        stored = self._read()
        self.expiries_s: Final = {
            name: expires_s for name, expires_s in stored.items() if expires_s + _MARGIN_S > now_s
        }
        if len(self.expiries_s) < len(stored):
            with suppress(OSError):
                lines = b"".join(_line(*entry) for entry in self.expiries_s.items())
                put_file(self._path, lines, secret=True)

    def add(self, name: str, expires_s: int) -> None:
        """Records a revocation durably."""
        if name in self.expiries_s:
            return
        self.expiries_s[name] = expires_s
        with suppress(OSError), open(self._path, "ab", opener=_open_private) as file:
            file.write(_line(name, expires_s))
            file.flush()
            os.fsync(file.fileno())
            sync_name(self._path)

    def _read(self) -> dict[str, int]:
        try:
            lines = self._path.read_text(errors="replace").splitlines()
        except FileNotFoundError:
            return {}
        entries = (line.partition(" ") for line in lines)
        return {name: int(expiry) for expiry, _, name in entries if expiry.isdecimal()}


def _line(name: str, expires_s: int) -> bytes:
    """Begins with the line break, so that an interrupted write cannot damage the next entry."""
    return f"\n{expires_s} {name}".encode()


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)
