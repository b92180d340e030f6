"""Selects the part of a VM's working directory that is sent between nodes."""

from __future__ import annotations

import os
import stat
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.providers import SERVERS_VARIABLE, known_providers
from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement
from maxwell.runtimes.vm.files.share_tree import relative_paths
from maxwell.runtimes.vm.files.shares import plan_shares

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.util.file_trees.archive.directory_walk import TreeEntry


def _placeholders(servers: str) -> dict[str, str]:
    """Returns stand-ins for provider settings, which the executing node replaces."""
    named = {SERVERS_VARIABLE: f"{os.environ.get(SERVERS_VARIABLE, '')},{servers}".strip(",")}
    specs = known_providers(named).values()
    masked = {name: f"masked-by-maxwell-{name}" for spec in specs for name in spec.variables}
    return masked | named


class VmDirectoryFilter:
    """Omits what a guest never receives, and masks provider keys. Lists every file.

    Args:
        directory: the working directory, with symlinks resolved.
        masked_files: files to mask besides `.env`, relative to `directory`.
        state: the node's state directory.
        patterns: exclusion patterns, which the caller applies too.
        servers: the job's own value of `SERVERS_VARIABLE`.

    Attributes:
        excluded: the relative paths that are omitted.
        replaced: the masked content of files, by relative path.

    Raises:
        MaxwellError: MX1060 if the directory is unsafe, MX2107 if it is too large or unreadable.
    """

    def __init__(
        self,
        directory: Path,
        masked_files: Sequence[str],
        state: Path,
        patterns: Sequence[str],
        servers: str = "",
    ) -> None:
        env_files = tuple(str(directory / name) for name in masked_files)
        confinement = Confinement(kept=(str(state.absolute()),), env_files=env_files)
        (share,) = plan_shares(
            directory, (), os.environ, confinement, _placeholders(servers), patterns=patterns
        )
        self.excluded: Final = frozenset(relative_paths(share, share.excluded))
        self.replaced: Final = {os.path.relpath(p, directory): data for p, data in share.replaced}

    def is_excluded(self, entry: TreeEntry) -> bool:
        """Returns whether to omit an entry and its contents."""
        kind = stat.S_IFMT(entry.status.st_mode)
        is_special = kind not in {stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK}
        return (
            (is_special and entry.path not in self.replaced)
            or entry.name.lower() == ".git"
            or entry.path in self.excluded
        )
