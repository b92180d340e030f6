"""Mounts the git metadata of a subdirectory, linked worktree or submodule read-only.

An earlier sandboxed command may have written the `.git` file. The directory named in that file is
therefore mounted only if it refers back to this working tree. Symlinks, `commondir` and alternates
are never followed, and git is never executed.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.bypass.bypass_detection import read_regular_file
from maxwell.runtimes.command.confine.mounts import unsafe_directory_reason

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.runtimes.command.confine.mounts import MountPlan

_PATH_BYTES_MAX: Final = 4_096
_CONFIG_BYTES_MAX: Final = 1 << 20
_WORKTREE: Final = re.compile(r"^[ \t]*worktree = (.{1,4096})$", re.MULTILINE)
_CREDENTIALS: Final = re.compile(
    r"(?:(?<=http://)|(?<=https://))[^/\s]+@|^[ \t]*extraheader\b.*", re.MULTILINE | re.IGNORECASE
)


def expose_repository(mounts: MountPlan, environ: Mapping[str, str]) -> dict[str, str]:
    """Mounts the repository of the working directory; returns the variables that git needs."""
    ancestors = (mounts.cwd, *mounts.cwd.parents)
    root = next((path for path in ancestors if os.path.lexists(path / ".git")), None)
    # A repository at the home directory or above may track private files.
    if root is None or unsafe_directory_reason(root, environ):
        return {}
    repository = find_repository(root)
    if repository is None or unsafe_directory_reason(repository, environ):
        return {}
    if not mounts.is_visible(repository):
        mounts.expose(repository)
        config = _read(repository / "config", _CONFIG_BYTES_MAX)
        if (masked := _CREDENTIALS.sub("", config)) != config:
            mounts.replace(repository / "config", os.fsencode(masked))
    mounts.protect(repository)
    if root == mounts.cwd:
        return {}
    mounts.expose(root / ".git")
    for directory in ancestors[1 : ancestors.index(root) + 1]:
        for path in (directory / ".gitignore", directory / ".gitattributes"):
            if not path.is_symlink() and path.is_file() and not mounts.is_visible(path):
                mounts.expose(path)
    # The working directory is a mount point, where git would stop searching.
    return {"GIT_DISCOVERY_ACROSS_FILESYSTEM": "1"}


def find_repository(root: Path) -> Path | None:
    """Returns the verified git directory that holds the objects of a resolved working tree."""
    marker = root / ".git"
    with suppress(OSError, ValueError, RecursionError):
        if marker.is_symlink():
            return None
        repository = marker if marker.is_dir() else _follow_git_file(marker)
        if (
            repository is not None
            and (repository / "HEAD").is_file()
            and (repository / "objects").is_dir()
            and repository.stat().st_uid == os.getuid()
        ):
            return repository
    return None


def _follow_git_file(marker: Path) -> Path | None:
    key, _, value = _read(marker, _PATH_BYTES_MAX).partition(": ")
    if key != "gitdir":
        return None
    target = _resolve(marker.parent, value)
    if target.parent.name == "worktrees":
        back_reference = _resolve(target, _read(target / "gitdir", _PATH_BYTES_MAX), follow=False)
        return target.parent.parent if back_reference == marker else None
    worktree = _WORKTREE.search(_read(target / "config", _CONFIG_BYTES_MAX))
    if worktree and _resolve(target, worktree[1].strip('"'), follow=False) == marker.parent:
        return target
    return None


def _resolve(base: Path, text: str, *, follow: bool = True) -> Path:
    path = base / text.rstrip("\r\n")
    return Path(os.path.realpath(path) if follow else os.path.normpath(path))


def _read(path: Path, bytes_max: int) -> str:
    """Returns the text of a regular file, or an empty string."""
    with suppress(OSError):
        if not path.is_symlink():
            return os.fsdecode(read_regular_file(path, bytes_max) or b"")
    return ""
