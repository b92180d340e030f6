"""Distinguishes a failure of the temporary directory from damage to the run that is being read."""

from __future__ import annotations

import errno
import os
import sqlite3
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

from maxwell.errors import NodeError

if TYPE_CHECKING:
    from collections.abc import Generator

_FULL_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_FULL_CODES: Final = ("SQLITE_FULL", "SQLITE_IOERR", "SQLITE_CANTOPEN")


@contextmanager
def temporary_folder(prefix: str) -> Generator[Path]:
    """Yields a new directory, or raises like `writing_temporary_files`."""
    try:
        folder = TemporaryDirectory(prefix=prefix)
    except OSError as error:
        raise _no_space(error.strerror) from error
    with folder as name:
        yield Path(name)


@contextmanager
def writing_temporary_files() -> Generator[None]:
    """Surrounds code that writes only temporary files.

    Raises:
        NodeError: MX2007 if there is no room for them.
    """
    try:
        yield
    except OSError as error:
        if error.errno not in _FULL_ERRNOS:
            raise
        raise _no_space(error.strerror) from error
    except sqlite3.Error as error:
        if not getattr(error, "sqlite_errorname", "").startswith(_FULL_CODES):
            raise
        raise _no_space(error) from error


def _no_space(problem: object) -> NodeError:
    folder = os.environ.get("TMPDIR") or "unset"
    return NodeError(
        f"failed to write the temporary files for reading a run (TMPDIR is {folder}): {problem}",
        code="MX2007",
        hint="free some space in the temporary directory, or set TMPDIR to another one",
    )
