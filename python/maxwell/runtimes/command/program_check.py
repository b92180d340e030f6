"""Checks that a program exists and is executable, and explains failures."""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import GuestError, MaxwellError, ModuleError, near_miss

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

NAMES_MAX: Final = 20_000
"""The limit on program names searched for a spelling suggestion."""


def check_program(name: str, environ: Mapping[str, str], cwd: str | None) -> None:
    """Fails early if a program is missing or not executable. A later exec can still fail.

    Raises:
        MaxwellError: see `exec_error`.
    """
    if "/" in name:
        path = Path(cwd or "", name)
        if not path.exists():
            raise exec_error(name, errno.ENOENT, environ)
        if path.is_dir() or not os.access(path, os.X_OK):
            raise exec_error(name, errno.EACCES, environ)
    elif shutil.which(name, path=environ.get("PATH", os.defpath)) is None:
        raise exec_error(name, errno.ENOENT, environ)


def exec_error(name: str, code: int, environ: Mapping[str, str]) -> MaxwellError:
    """Converts an exec errno to an error with a shell-compatible exit code."""
    if code == errno.ENOENT:
        if "/" in name:
            missing = not Path(name).exists()
            return ModuleError(
                f"file not found: {name}" if missing else f"interpreter not found for {name}",
                code="MX1105",
                hint=None if missing else "check the script's shebang (#!) line",
            )
        suggestion = near_miss(name, _programs(environ))
        return ModuleError(
            f"command not found: {name}",
            code="MX1105",
            hint=f"did you mean {suggestion!r}?"
            if suggestion
            else "add the program's directory to PATH",
        )
    hint = None
    if code == errno.EACCES:
        is_directory = Path(name).is_dir()
        hint = (
            "specify an executable file, not a directory"
            if is_directory
            else f"run `chmod +x {name}` to make the file executable"
        )
    return GuestError(f"failed to execute {name}: {os.strerror(code)}", code="MX1208", hint=hint)


def _programs(environ: Mapping[str, str]) -> Sequence[str]:
    names: set[str] = set()
    for directory in environ.get("PATH", os.defpath).split(":"):
        with suppress(OSError):
            names.update(os.listdir(directory or "."))
        if len(names) > NAMES_MAX:
            break
    return sorted(names)
