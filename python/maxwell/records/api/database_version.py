"""The schema version of the state database, which every reader checks first."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.errors import NodeError
from maxwell.version import __version__

if TYPE_CHECKING:
    from pathlib import Path

DATABASE_VERSION: Final = 7
"""SQLite's `user_version`. Raise it whenever a table or the shape of a stored row changes."""


def check_database_version(path: Path, version: int, version_max: int = DATABASE_VERSION) -> None:
    """Raises `NodeError` (MX2009) if a newer release wrote the database or backup."""
    if version > version_max:
        raise NodeError(
            f"{path} was written by a newer Maxwell: its schema version is {version}, and "
            f"Maxwell {__version__} supports up to {version_max}",
            code="MX2009",
            hint="upgrade Maxwell, or use `maxwell restore` with a backup from before the upgrade",
        )
