"""Decides which host files a VM receives, by the rules of `--confine`.

A *share* is a host directory that is copied into the guest, and whose changes may be copied back.
Paths whose content the user later trusts, such as `.git` and virtual environments, are *excluded*,
where a sandbox would mount them read-only. `.env` files are *replaced* with masked copies.
"""

from __future__ import annotations

import os
import stat
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from maxwell.config.exclusion_mistakes import check_exclusions
from maxwell.config.exclusions import directory_patterns
from maxwell.records.run_directory import NODE_DIR
from maxwell.records.run_marks import is_batch_run, is_batch_run_entry
from maxwell.runtimes.command.confine.env_secret_masking import mask_env_files
from maxwell.runtimes.command.confine.git_repository import find_repository
from maxwell.runtimes.command.confine.mounts import check_directories, check_working_directory
from maxwell.runtimes.vm.files.share_tree import (
    ENVIRONMENT_MARKERS,
    SizeCounter,
    originals,
    walk_share,
)
from maxwell.runtimes.vm.spec import Share
from maxwell.runtimes.vm.storage import vm_directory
from maxwell.util.cache_dir import cache_dir
from maxwell.util.file_trees.archive.ignore_rules import IgnoreRules, patterns_below
from maxwell.util.price_directory import price_directory

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from maxwell.config.schema import AssignedJob, DirConfig
    from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement
    from maxwell.util.file_trees.archive.directory_walk import TreeEntry


def plan_shares(
    cwd: str | os.PathLike[str],
    dirs: Sequence[DirConfig],
    environ: Mapping[str, str],
    confinement: Confinement | None = None,
    gateway_variables: Mapping[str, str] | None = None,
    *,
    excluded: Iterable[str] | None = None,
    patterns: Sequence[str] = (),
) -> tuple[Share, ...]:
    """Returns the working directory, followed by the additional directories.

    Each directory has its resolved host path in the guest. Any other name for it is a further
    share of the same host directory. This lists every file, which can take a second.

    Args:
        environ: the caller's environment.
        confinement: the paths to protect or hide, and the additional files to mask.
        gateway_variables: the values for provider variables in `.env` files.
        excluded: the paths that an earlier plan excluded, which avoids listing every file again.
        patterns: the job's `exclude`, which overrides the working directory's ignore file.

    Raises:
        ConfigError: MX1060 if a directory is unsafe or conflicts with another; MX1002 or MX1006 if
            its ignore file is invalid.
        VmError: MX2107 if the directories are too large or cannot be read.
    """
    directory = Path(os.path.realpath(cwd))
    check_working_directory(directory, environ)
    check_directories(dirs, directory, environ)
    layout = _Layout(directory, dirs, patterns)
    kept = (*confinement.kept, *confinement.hidden) if confinement else ()
    layout.exclude(directory / path for path in (sys.prefix, *kept))
    layout.exclude([cache_dir(os.environ), price_directory(), vm_directory()])
    for root in layout.directories:
        if os.path.lexists(root / ".git"):
            layout.exclude(filter(None, (root / ".git", find_repository(root))))
        if is_batch_run(root):
            layout.exclude([root / NODE_DIR])
    counter = SizeCounter()
    layout.exclude(map(Path, excluded or ()))
    for root in layout.directories if excluded is None else ():  # Only a first plan lists files.
        layout.exclude(_find_trusted(layout.share(root), counter))
    mask_env_files(layout, confinement.env_files if confinement else (), gateway_variables or {})
    shares = {root: layout.share(root) for root in layout.directories}
    for entry in dirs:
        share = shares[Path(os.path.realpath(entry.host))]
        for name in (entry.host, Path(entry.guest)):
            if ".." not in name.parts and not any(map(name.is_relative_to, shares)):
                shares[name] = msgspec.structs.replace(share, guest=str(name))
    return tuple(shares.values())


def check_share_exclusions(shares: Sequence[Share], spec: AssignedJob) -> None:
    """Applies `check_exclusions` to each share.

    Share 0 is the working directory, to which alone the job's `exclude` applies. It is skipped if
    it is a copy from a client or another node, because the sender has checked it.
    """
    is_copy = bool(spec.directory_id or spec.guest_folder)
    for host, index in originals(shares).items():
        if index or not is_copy:
            check_exclusions(Path(host), () if index else spec.exclude)


class _Layout:
    """Assigns excluded and replaced paths to the innermost share.

    It implements `FileLayout`, so that `mask_env_files` can treat it like a sandbox's mounts. A
    share excludes the shares inside it, which are copied separately.
    """

    def __init__(self, cwd: Path, dirs: Sequence[DirConfig], patterns: Sequence[str]) -> None:
        requested = {Path(os.path.realpath(entry.host)): entry.read_only for entry in dirs}
        self._is_read_only = {cwd: False} | requested
        self.cwd = cwd
        self.directories = tuple(self._is_read_only)
        self.files: list[bytes] = []
        self._excluded: set[Path] = set()
        self._replaced: dict[Path, bytes] = {}
        self._patterns: dict[Path, tuple[str, ...]] = {}
        self._rules: dict[Path, IgnoreRules] = {}
        for root in sorted(self.directories):
            given = (*self._inherited_patterns(root), *(patterns if root == cwd else ()))
            self._patterns[root] = directory_patterns(root, given)
            self._rules[root] = IgnoreRules(self._patterns[root])

    def _inherited_patterns(self, root: Path) -> tuple[str, ...]:
        """Applies an outer share's patterns, unless `--dir` names a directory that it omits."""
        outer = next((path for path in root.parents if path in self._patterns), None)
        if outer is None:
            return ()
        path = root.relative_to(outer)
        is_omitted = (
            ".git" in path.parts
            or any(os.path.lexists(root / marker) for marker in ENVIRONMENT_MARKERS)
            or self._rules[outer].find(str(path), is_directory=True)
        )
        return () if is_omitted else patterns_below(self._patterns[outer], str(path))

    def exclude(self, paths: Iterable[Path]) -> None:
        """Leaves out paths, unless the user has named them as directories to share."""
        self._excluded |= {Path(os.path.realpath(path)) for path in paths} - {*self.directories}

    def is_visible(self, path: Path) -> bool:
        for directory in (path, *path.parents):
            if directory in self._is_read_only:
                relative = str(path.relative_to(directory))
                return not self._rules[directory].find(relative, is_directory=False)
            if directory in self._excluded or directory.name == ".git":
                break
        return False

    def follow(self, path: Path) -> Path:
        """Returns the symlink itself, so that a copy of its target replaces it in the guest."""
        return Path(os.path.realpath(path.parent), path.name)

    def replace(self, path: Path, content: bytes) -> None:
        self._replaced[path] = content
        self.files.append(content)

    def share(self, root: Path) -> Share:
        def is_inside(path: Path) -> bool:
            return next((p for p in path.parents if p in self._is_read_only), None) == root

        left_out = {*self._excluded, *self.directories}
        return Share(
            host=str(root),
            guest=str(root),
            read_only=self._is_read_only[root],
            excluded=tuple(sorted(map(str, filter(is_inside, left_out)))),
            replaced=tuple((str(p), data) for p, data in self._replaced.items() if is_inside(p)),
            patterns=self._patterns[root],
        )


def _find_trusted(share: Share, counter: SizeCounter) -> list[Path]:
    """Returns the repositories, Python environments and runs in a share, and counts the rest."""
    found: list[Path] = []

    def is_trusted(entry: TreeEntry) -> bool:
        is_match = stat.S_ISDIR(entry.status.st_mode) and (
            entry.name == ".git"
            or any(
                os.access(
                    f"{entry.name}/{marker}", os.F_OK, dir_fd=entry.parent_fd, follow_symlinks=False
                )
                for marker in ENVIRONMENT_MARKERS
            )
        )
        is_match = is_match or is_batch_run_entry(entry)
        if is_match:
            found.append(Path(share.host, entry.path))
        return is_match

    for _ in walk_share(share, counter, is_excluded=is_trusted):
        pass
    return found
