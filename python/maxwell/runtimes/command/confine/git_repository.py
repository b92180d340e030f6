"""Mounts a sandbox's git repository read-only, and masks the credentials in it.

An earlier sandboxed command may have written the `.git` file. The directory named in that file is
therefore mounted only if it refers back to this working tree. Symlinks, `commondir` and alternates
are never followed, and git is never executed.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.bypass.bypass_detection import read_regular_file
from maxwell.runtimes.command.confine.batch_runs import find_directories
from maxwell.runtimes.command.confine.env_secret_masking import FILES_MAX
from maxwell.runtimes.command.confine.mounts import unsafe_directory_reason
from maxwell.util.path_text import parents_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.runtimes.command.confine.mounts import MountPlan

_PATH_BYTES_MAX: Final = 4_096
_CONFIG_BYTES_MAX: Final = 1 << 20
_WORKTREE: Final = re.compile(r"^[ \t]*worktree = (.{1,4096})$", re.MULTILINE)
_URL_CREDENTIALS: Final = re.compile(r"://(?:(?<=http://)|(?<=https://))[^/\s]+@", re.IGNORECASE)
_CREDENTIAL_SETTING: Final = re.compile(
    r"""(?imx) ^[ \t]*
    (?: extraheader | [\w-]*(?:token|pass|password|secret) | helper(?=.*password=) )
    [ \t]* = (?:.*\\\n)* .*"""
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


def mask_credentials(mounts: MountPlan) -> None:
    """Covers the files with credentials in the repositories of a sandbox's directories.

    One that `--dir` makes writable is left as it is, because git must be able to replace its files.
    """
    roots = dict.fromkeys([*map(str, mounts.directories), *parents_of(str(mounts.cwd))])
    markers = (root if root.endswith("/.git") else os.path.join(root, ".git") for root in roots)
    tops = (Path(marker).parent for marker in markers if os.access(marker, os.F_OK))
    for repository in filter(None, dict.fromkeys(map(find_repository, tops))):
        if not mounts.is_visible(repository) or mounts.is_writable(repository):
            continue
        for path in islice(_files_with_addresses(repository), FILES_MAX):
            text = _read(path, _CONFIG_BYTES_MAX)
            masked = _URL_CREDENTIALS.sub("://", text)
            if path.name.startswith("config"):
                masked = _CREDENTIAL_SETTING.sub("", masked)
            if masked != text and mounts.is_visible(path):
                mounts.replace(path, os.fsencode(masked))


def _files_with_addresses(repository: Path) -> Iterator[Path]:
    """Yields the settings, also of submodules and worktrees, and then the reflogs of branches.

    A reflog has the arguments of `git pull`.
    """
    own = [repository]
    for directory in islice(own, FILES_MAX):  # It grows as further ones are found.
        yield from (directory / "config", directory / "config.worktree")
        for name in ("modules", "worktrees"):
            own += find_directories(directory / name, lambda one: os.path.isfile(f"{one}/HEAD"))
    for directory in own:
        yield directory / "logs/HEAD"
        yield from directory.glob("logs/refs/heads/**")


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
    """Returns the text of a regular file whose path has no symlink, or an empty string."""
    with suppress(OSError):
        return os.fsdecode(read_regular_file(path, bytes_max, is_resolved=True) or b"")
    return ""
