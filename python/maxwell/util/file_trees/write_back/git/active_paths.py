"""Finds the paths outside `.git` from which git on this host reads hooks and configuration."""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from typing import Final

from maxwell.util.file_trees.write_back.git.config_file import parse_config, read_small_file
from maxwell.util.file_trees.write_back.git.layout import read_pointer

GIT_VARIABLES: Final = ("HOME", "XDG_CONFIG_HOME", "GIT_CONFIG_GLOBAL", "GIT_CONFIG_SYSTEM")
"""The environment variables that locate the user's configuration."""
_HOOKS: Final = frozenset({
    "applypatch-msg", "commit-msg", "fsmonitor-watchman", "p4-changelist", "p4-post-changelist",
    "p4-pre-submit", "p4-prepare-changelist", "post-applypatch", "post-checkout", "post-commit",
    "post-index-change", "post-merge", "post-receive", "post-rewrite", "post-update",
    "pre-applypatch", "pre-auto-gc", "pre-commit", "pre-merge-commit", "pre-push", "pre-rebase",
    "pre-receive", "prepare-commit-msg", "proc-receive", "push-to-checkout",
    "reference-transaction", "sendemail-validate", "update",
})  # fmt: skip
_FILES_MAX: Final = 100
"""Limit on the files that one configuration includes, which may form a cycle."""
_LINKS_MAX: Final = 40
"""The kernel's limit on the symlinks in one path."""


class ActivePaths:
    """A set of absolute paths, which need not exist. Every `includeIf` is taken to apply."""

    def __init__(self) -> None:
        self._paths, self._parents = set[str](), set[str]()  # A symlink at a parent would redirect.
        files = [
            "/etc/gitconfig",
            "~/.gitconfig",
            f"{os.environ.get('XDG_CONFIG_HOME') or '~/.config'}/git/config",
            *filter(None, map(os.environ.get, ("GIT_CONFIG_GLOBAL", "GIT_CONFIG_SYSTEM"))),
        ]
        files = [os.path.abspath(os.path.expanduser(file)) for file in files]
        for file in files:
            self._add(file)
        self._global = self._read(files)
        self._add_settings(self._global, "/")
        # A relative path in the user's configuration also applies to repositories of the job.
        self._endings, self._parent_endings = tuple[str, ...](), tuple[str, ...]()
        for key, value in self._global:
            if key == "core.hookspath" and not value.startswith(("/", "~")):
                ending = os.path.normpath(f"/{value.casefold()}")
                self._endings += tuple(os.path.join(ending, hook) for hook in _HOOKS)
                self._parent_endings += tuple(f"/{name}" for name in value.casefold().split("/"))

    def add_repository(self, work_tree: str) -> None:
        """Adds the paths for a directory that has `.git`."""
        self.add_git_directory(read_pointer(work_tree, ".git") or f"{work_tree}/.git", work_tree)

    def add_git_directory(self, directory: str, work_tree: str) -> None:
        common = read_pointer(directory, "commondir") or directory
        files = [f"{common}/config", f"{directory}/config.worktree"]
        hooks = [f"{common}/hooks"]
        with suppress(OSError):
            hooks += [f"{common}/hooks/{name}" for name in os.listdir(hooks[0])]
        for link in filter(os.path.islink, files + hooks):
            self._add(link)
        self._add_settings(self._global + self._read(files), work_tree or "/")

    def is_affected(self, path: str, kind: int) -> bool:
        """Returns whether writing an entry would change or redirect one of the paths."""
        key = path.casefold()
        if key in self._paths or (kind != stat.S_IFDIR and key.endswith(self._endings)):
            return True
        if key not in self._parents and not key.endswith(self._parent_endings):
            return False
        # A directory that replaces another entry is filled under a name that is not checked.
        is_replaced = kind == stat.S_IFDIR and (os.path.isfile(path) or os.path.islink(path))
        return kind == stat.S_IFLNK or is_replaced

    def _read(self, files: list[str]) -> list[tuple[str, str]]:
        settings: list[tuple[str, str]] = []
        for file in files:  # Grows as includes are found.
            for key, value in parse_config(read_small_file(file).replace(b"\0", b"")):
                if key in {"core.hookspath", "core.fsmonitor", "init.templatedir"} and value:
                    settings.append((key, value))
                elif key in {"include.path", "includeif.*.path"} and len(files) < _FILES_MAX:
                    files.append(os.path.join(os.path.dirname(file), os.path.expanduser(value)))
                    self._add(files[-1])
        return settings

    def _add_settings(self, settings: list[tuple[str, str]], work_tree: str) -> None:
        for key, value in settings:
            path = os.path.join(work_tree, os.path.expanduser(value)).rstrip("/")
            if key == "core.fsmonitor":  # A Boolean or a shell command.
                for word in value.split() if value not in {"true", "false"} else ():
                    self._add(os.path.join(work_tree, os.path.expanduser(word.strip("'\""))))
                continue
            # Husky's hooks in `.husky/_` run the scripts of the same name in `.husky`.
            for directory in {path, path.removesuffix("/_")}:
                for hook in _HOOKS:
                    self._add(f"{directory}/{hook}")
            if os.path.normpath(path) != work_tree:
                self._add(path)

    def _add(self, path: str) -> None:
        """Adds the target of a path, and every symlink on the way to it."""
        current, pending, links = "/", path.split("/")[::-1], 0
        while pending and links <= _LINKS_MAX:
            self._parents.add(current.casefold())
            current = os.path.normpath(os.path.join(current, pending.pop()))
            with suppress(OSError):
                target = os.readlink(current)
                self._paths.add(current.casefold())
                current = "/" if target.startswith("/") else os.path.dirname(current)
                pending += target.split("/")[::-1]
                links += 1
        self._paths.add(current.casefold())
