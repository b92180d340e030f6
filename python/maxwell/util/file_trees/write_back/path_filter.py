"""Decides which entries a job may write back."""

from __future__ import annotations

import os
import stat
from typing import TYPE_CHECKING

from maxwell.util.file_trees.archive.ignore_rules import IGNORE_FILE, IgnoreRules
from maxwell.util.file_trees.write_back.report import EXCLUDED, PROTECTED, Refusal

if TYPE_CHECKING:
    from collections.abc import Collection

    from maxwell.util.file_trees.write_back.baseline import Baseline
    from maxwell.util.file_trees.write_back.git.guard import GitGuard
    from maxwell.util.file_trees.write_back.policy import Policy
    from maxwell.util.file_trees.write_back.report import Report


class PathFilter:
    """Combines protected paths, exclusion patterns and the rules for git. See `WriteBack`.

    Attributes:
        trees: all directories of the job, because a repository in one can have hooks in another.
    """

    def __init__(
        self,
        root: str,
        baseline: Baseline,
        policy: Policy,
        report: Report,
        omitted: Collection[str],
    ) -> None:
        # After a resume, a repository that the job has created looks like one of the host's.
        omitted = [path for path in omitted if not _is_own_directory(path, baseline)]
        baseline.protected |= {os.fsencode(path.lower()) for path in omitted}
        self.rules = IgnoreRules(baseline.patterns)
        self._root, self._baseline, self._policy, self._report = root, baseline, policy, report
        self.trees = {root: baseline}
        self._repositories: list[str] | None = None
        self._git: GitGuard | None = None
        self._protected_parents = {  # Maps each directory above a protected path to that path.
            path[:end]: path
            for path in sorted(baseline.protected)
            for end, c in enumerate(path)
            if c == ord("/")
        }

    @property
    def git(self) -> GitGuard | None:
        """The rules for git, if they apply. A job that writes nothing does not pay to load them."""
        if self._git is None and self._policy.guards_settings:
            from maxwell.util.file_trees.write_back.git.discovery import find_repositories
            from maxwell.util.file_trees.write_back.git.guard import GitGuard

            if self._repositories is None:
                self._repositories = find_repositories(self.trees)
            continues = self._policy.continues_repositories
            self._git = GitGuard(
                self._root, self._baseline, self._report, self._repositories, continues=continues
            )
        return self._git

    def refresh(self) -> None:
        """Forgets the settings of the host's repositories, which can change between change sets."""
        self._git = None

    def refusal(self, path: str, kind: int) -> Refusal | None:
        """Returns why an entry must not be written. `kind` is its file type, or 0 to delete it."""
        is_directory = kind == stat.S_IFDIR
        if kind and (excluded := self.rules.find(path, is_directory=is_directory)):
            return Refusal(EXCLUDED, excluded, is_protected=self._policy.keeps_excluded)
        if not kind and (held := self._protected_parents.get(os.fsencode(path.lower()))):
            return Refusal(f"it still holds the protected path {os.fsdecode(held)!r}", path)
        if self._is_protected(path, is_directory=is_directory):
            return Refusal(PROTECTED, path, is_protected=True)
        if self._policy.guards_settings and (file := self._ignore_file(path)):
            return Refusal("a job cannot change what later jobs receive", file)
        return self.git and self.git.refusal(path, kind)

    def _ignore_file(self, path: str) -> str:
        """Returns the ignore file on a path, unless it is the job's own in a subdirectory."""
        names, baseline = path.split("/"), self._baseline
        for depth, name in enumerate(names, 1):
            if name.casefold() == IGNORE_FILE:
                file = "/".join(names[:depth])
                is_own = os.fsencode(file) in baseline.written
                if depth == 1 or (baseline.exists(self._root, file) and not is_own):
                    return file
        return ""

    def is_reserved(self, path: str) -> bool:
        """Returns whether a conflict copy must not have this path."""
        is_active = self.git is not None and self.git.is_active(path)
        return is_active or self._is_protected(path, is_directory=False)

    def _is_protected(self, path: str, *, is_directory: bool) -> bool:
        """Returns whether an entry is protected by its name or path.

        The parents of a protected path must remain directories, or a symlink could redirect it.
        """
        key = os.fsencode(path.lower())
        parts = key.split(b"/")
        prefixes = (b"/".join(parts[: n + 1]) for n in range(len(parts)))
        return (
            not self._policy.protected_names.isdisjoint(parts)
            or not self._baseline.protected.isdisjoint(prefixes)
            or (not is_directory and key in self._protected_parents)
        )

    def completes_repository(self, path: str) -> bool:
        """Returns whether a new entry needs another name, so that git does not use its parent."""
        return bool(self.git and self.git.completes_repository(self._baseline.host_path(path)))


def _is_own_directory(path: str, baseline: Baseline) -> bool:
    key = os.fsencode(path)
    version = baseline.written.get(key)
    return version is not None and stat.S_ISDIR(version.mode) and key not in baseline.copied
