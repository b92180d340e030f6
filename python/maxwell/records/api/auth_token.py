"""The daemon's API token, stored in a file that the owner can replace to rotate it."""

from __future__ import annotations

import os
import re
import secrets
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.util.user_file_io import is_present, put_file

if TYPE_CHECKING:
    from pathlib import Path

TOKEN_FILE: Final = "token"  # noqa: S105 - a file name
TOKEN_BYTES: Final = 24
TOKEN_PATTERN: Final = re.compile(r"[A-Za-z0-9._~+/-]{16,256}=*")
"""Valid tokens: RFC 6750 bearer syntax, and long enough to resist guessing."""


def load_or_create_token(path: Path) -> str:
    """Reads the token file, generating it if missing.

    Raises:
        ConfigError: MX1000 if the file is inaccessible or its token is invalid.
    """
    try:
        if not is_present(path):
            put_file(path, f"{secrets.token_urlsafe(TOKEN_BYTES)}\n".encode(), secret=True)
        with suppress(PermissionError):  # The file may be a read-only secret of another user.
            path.chmod(0o600)
        return _read(path)
    except OSError as error:
        raise ConfigError(
            f"failed to load or create the API token file {path}: {error.strerror}",
            hint="check disk space and permissions, or choose another directory with --state",
        ) from error


class ReloadingToken:
    """The current API token. Replacing its file invalidates the previous token.

    Args:
        text: the token at daemon startup.
        path: the token file; None disables reloading.
    """

    def __init__(self, text: str, path: Path | None = None) -> None:
        self._text = text
        self._path = path
        # Force a first read: the file may have changed since the daemon started.
        self._stamp: tuple[int, int, int] | None = None

    def __str__(self) -> str:
        if self._path is not None:
            # Keep the old token while the file is missing, or only partially written.
            with suppress(OSError, ConfigError):
                status = os.stat(self._path)
                stamp = status.st_ino, status.st_mtime_ns, status.st_size
                if stamp != self._stamp:
                    self._text, self._stamp = _read(self._path), stamp
        return self._text


def _read(path: Path) -> str:
    with path.open("rb") as file:
        text = file.read(1_024).decode("ascii", "replace").strip()
    if TOKEN_PATTERN.fullmatch(text) is None:
        raise ConfigError(
            f"invalid API token in {path}: expected 16 to 256 letters, digits or any of ._~+/-",
            hint="delete the file to generate a new token",
        )
    return text
