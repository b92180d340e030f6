"""Copies the state of a stopped private node to a run directory, and back.

A node runs the commands in its database, and sandboxed jobs may be able to write run directories.
So each saved state has a seal out of their reach: an empty file that is named after its digest.
"""

from __future__ import annotations

import hashlib
import os
import shlex
import shutil
from typing import TYPE_CHECKING, Final

from maxwell.api import state_dir
from maxwell.api.state_dir import CONNECTION_FILE, LOCK_FILE, RESERVE_FILE, SOCKET_FILE
from maxwell.client.temporary_node import LOG_FILE
from maxwell.errors import ConfigError
from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from pathlib import Path

ATTENDANCE_FILE: Final = "attended.lock"
_OMITTED: Final = {
    SOCKET_FILE,
    CONNECTION_FILE,
    LOCK_FILE,
    ATTENDANCE_FILE,
    RESERVE_FILE,
    LOG_FILE,
    "token",
}
"""The node's credentials, and what each boot creates."""


def save_state(state: Path, saved: Path) -> None:
    """Replaces `saved` with a sealed copy of a state, or raises `OSError`."""
    (seal := _seal(state)).touch()
    shutil.rmtree(saved, ignore_errors=True)
    saved.mkdir(mode=0o700)
    _copy(state, saved)
    for path in (*saved.iterdir(), saved, seal.parent):
        sync_path(path)


def restore_state(saved: Path, state: Path) -> None:
    """Fills an empty directory with a sealed state, or removes it and raises `ConfigError`."""
    try:
        if state_dir.DATABASE_FILE not in os.listdir(saved):
            text = f"{saved} has no database, so it cannot continue; a shared copy can only be read"
            hint = "pass the directory from which `maxwell report --share` made the copy"
        else:
            _copy(saved, state)
            if (seal := _seal(state)).exists():  # The original can still change.
                return
            text = f"{saved} has changed since it was saved, or is from another user or machine"
            trust = f"touch {shlex.quote(str(seal))}"
            hint = f"opening it can run commands; if you trust it, run `{trust}`"
    except OSError as error:
        text, hint = f"no readable batch is saved in {saved}: {error.strerror or error}", None
    shutil.rmtree(state, ignore_errors=True)
    raise ConfigError(text, code="MX1002", hint=hint)


def _copy(source: Path, target: Path) -> None:
    ignore = shutil.ignore_patterns(*_OMITTED)
    shutil.copytree(source, target, symlinks=True, ignore=ignore, dirs_exist_ok=True)
    target.chmod(0o700)


def _seal(state: Path) -> Path:
    digest = hashlib.sha256()
    for path in sorted(state.rglob("*")):
        name = os.fsencode(path.relative_to(state))
        if path.is_symlink():
            digest.update(name + b"\0link" + os.fsencode(path.readlink()) + b"\0")
        elif path.is_file() and path.name not in _OMITTED:
            with path.open("rb") as file:
                digest.update(name + b"\0file" + hashlib.file_digest(file, "sha256").digest())
    seals = state_dir.default_state_dir().with_name(f"maxwell-seals-{os.getuid()}")
    seals.mkdir(mode=0o700, parents=True, exist_ok=True)
    return seals / digest.hexdigest()
