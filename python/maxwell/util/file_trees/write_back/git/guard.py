"""Decides which of a job's changes may reach git on the host.

In a git directory, only history is written. The job can create a repository only as `.git` or below
its `modules`, and Maxwell writes the configuration. No rule depends on the order in which the job
sends its entries.
"""

from __future__ import annotations

import itertools
import os
import stat
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.util.file_trees.write_back.git import config_file, layout
from maxwell.util.file_trees.write_back.git.active_paths import ActivePaths
from maxwell.util.file_trees.write_back.report import NOT_WRITTEN, PROTECTED, Refusal

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.util.file_trees.write_back.baseline import Baseline
    from maxwell.util.file_trees.write_back.report import Report
    from maxwell.util.file_trees.write_back.staged_file import StagedFile

_NOT_HISTORY: Final = "git's files are protected, except for objects, refs, logs and the index"
_ACTIVE: Final = "protected because git uses it as a hook or configuration"
_BAD_INDEX: Final = "unsupported git index; `git reset` rebuilds it"
_INDEX_BYTES_MAX: Final = 32 << 20
"""Enough for 200,000 paths of 100 bytes."""
_CACHED_MAX: Final = 1_024


class _Location(NamedTuple):
    """The innermost git directory around an entry, and the entry's path in it."""

    directory: str
    """For `a/.git/refs/heads/main`, the absolute path of `a/.git` on the host."""
    inner: str
    """For that entry, `refs/heads/main`."""
    is_new: bool
    """Whether the job has created that repository."""


class GitGuard:
    """Applies the rules to one directory.

    Every entry must first pass `refusal`. The writer then calls `clean` on a staged file, and
    `completes_repository` before it creates a name. All three rely on `_locate`.

    Args:
        root: the host directory.
        baseline: what the job has received and sent.
        report: receives warnings about rewritten files.
        repositories: directories whose settings apply besides those on the way to an entry.
        continues: whether to complete a repository that an interrupted write-back has begun.
    """

    def __init__(
        self,
        root: str,
        baseline: Baseline,
        report: Report,
        repositories: Iterable[str],
        *,
        continues: bool,
    ) -> None:
        self._root = os.path.realpath(root)
        self._baseline = baseline
        self._report = report
        self._continues = continues
        self._active = ActivePaths()
        self._role = lru_cache(_CACHED_MAX)(self._inspect)  # A call also extends `_active`.
        self._outer = ""
        """The git directory that contains the root, as with `--dir .git`."""
        for directory in itertools.accumulate(self._root.split("/"), "{}/{}".format):
            if role := self._role(directory):
                self._outer = directory if role == "git" else ""
        for directory in repositories:
            self._role(directory)

    def refusal(self, path: str, kind: int) -> Refusal | None:
        """Returns why an entry must not be written. `kind` is its file type, or 0 to delete it."""
        found = self._locate(path, kind)
        if not isinstance(found, _Location):
            return found
        inner = found.inner
        if not inner:  # The git directory itself.
            is_allowed = kind == stat.S_IFDIR or (found.is_new and not kind)
        elif kind:
            is_allowed = layout.is_history(inner, kind) or (
                found.is_new and layout.is_template(inner, kind)
            )
        else:  # A deletion must leave the names by which git recognises a repository.
            is_allowed = found.is_new or (
                inner.lower() not in layout.SIGNATURE_NAMES
                and any(layout.is_history(inner, old) for old in (stat.S_IFREG, stat.S_IFDIR))
            )
        if is_allowed:
            return None
        # A refused directory is reported once, without its content.
        top, _, rest = inner.partition("/")
        if not (layout.is_history(top, stat.S_IFDIR) or layout.is_template(top, stat.S_IFDIR)):
            path = path.removesuffix(f"/{rest}")
        return Refusal(_NOT_HISTORY, path)

    def is_active(self, path: str) -> bool:
        """Returns whether git would read or run an entry of any type at exactly this path."""
        return self._active.is_affected(f"{self._root}/{path}", stat.S_IFLNK)

    def completes_repository(self, host_path: str) -> bool:
        """Returns whether creating an entry would turn its parent into a bare repository."""
        name = layout.SIGNATURE_NAMES.get(layout.fold(host_path.rpartition("/")[2]))
        if name is None:
            return False
        parent = os.path.dirname(f"{self._root}/{host_path}")
        if (
            parent.endswith("/.git")
            or not layout.has_signature(parent, name)
            or os.path.lexists(f"{self._root}/{host_path}")
        ):
            return False
        found = self._locate(host_path, stat.S_IFDIR)
        return not (isinstance(found, _Location) and found.is_new and found.inner == name)

    def clean(self, path: str, file: StagedFile) -> bool:
        """Rewrites a file whose content git trusts, and returns whether it may be installed."""
        if not path.endswith(("config", "exclude", "index")):
            return True
        found = self._locate(path, stat.S_IFREG)
        if not isinstance(found, _Location):
            if found:
                self._report.add(NOT_WRITTEN, found.reason, found.path)
            return found is None
        if found.inner == "index":
            return self._clean_index(path, file, found)
        if found.inner not in {"config", "info/exclude"}:
            return True
        # The limit leaves room for the comment signs, so that the result can be read again.
        data = file.read(config_file.CONFIG_BYTES_MAX // 4)
        if found.inner == "config":
            cleaned = config_file.disable_config(data)
            has_settings = config_file.has_custom_settings(data)
            if config_file.uses_sha256(data):
                with suppress(FileNotFoundError):  # It was validated for the other format.
                    os.unlink("index", dir_fd=file.parent_fd)
                    self._report.add(NOT_WRITTEN, _BAD_INDEX, f"{os.path.dirname(path)}/index")
        else:
            cleaned = config_file.comment_out(data)
            has_settings = cleaned != data
        if has_settings:
            self._report.add("git settings commented out", "review them before enabling them", path)
        file.replace(cleaned)
        return True

    def _clean_index(self, path: str, file: StagedFile, found: _Location) -> bool:
        from maxwell.util.file_trees.write_back.git.index_file import clean_index

        common = layout.read_pointer(found.directory, "commondir") or found.directory
        is_sha256 = config_file.uses_sha256(config_file.read_small_file(f"{common}/config"))
        cleaned = clean_index(file.read(_INDEX_BYTES_MAX), is_sha256=is_sha256)
        # By changing its own repository's format later, a job could make git read other paths.
        if cleaned is None or (is_sha256 and found.is_new):
            self._report.add(NOT_WRITTEN, _BAD_INDEX, path)
            return False
        file.replace(cleaned)
        return True

    def _locate(self, path: str, kind: int) -> _Location | Refusal | None:
        """Follows a path from the root. Returns None for an entry that does not concern git."""
        names, host_names = path.split("/"), self._baseline.host_path(path).split("/")
        # `directory` is the git directory that the walk is in, if any, entered at depth `start`.
        host, directory, start, is_new = self._root, self._outer, 0, False
        for depth, name in enumerate(names, 1):
            step_kind = kind if depth == len(names) else stat.S_IFDIR
            original, host = f"{host}/{name}", f"{host}/{host_names[depth - 1]}"
            if self._active.is_affected(original, step_kind):
                return Refusal(_ACTIVE, "/".join(names[:depth]))
            if layout.fold(name) == ".git":
                prefix = "/".join(names[:depth])
                is_new = os.fsencode(prefix) not in self._baseline.copied
                if directory or name != ".git" or not self._is_writable(prefix, host):
                    return Refusal(PROTECTED, prefix, is_protected=True)
                directory, start = host, depth
            elif depth < len(names) and (role := self._role(host)):
                directory, start, is_new = host if role == "git" else "", depth, False
        if not directory:
            return None
        inner = "/".join(names[start:]) if start else f"{self._root}/{path}"[len(directory) + 1 :]
        submodule, inner = layout.split_submodule(inner)
        if submodule:  # One that the host already has is found above.
            return _Location(f"{directory}/{submodule}", inner, is_new=bool(inner))
        return _Location(directory, inner, is_new)

    def _is_writable(self, path: str, host: str) -> bool:
        """Returns whether a `.git` directory is one that the job has received or creates."""
        try:
            if not stat.S_ISDIR(os.lstat(host).st_mode):
                return False
        except FileNotFoundError, NotADirectoryError:
            return True
        except OSError, ValueError:
            return False
        if self._baseline.versions(path):
            return True
        return self._continues and (
            not os.path.lexists(f"{host}/config")
            or config_file.read_small_file(f"{host}/config").startswith(config_file.HEADER)
        )

    def _inspect(self, directory: str) -> Literal["git", "work tree", ""]:
        is_work_tree = os.path.lexists(f"{directory}/.git")
        if is_work_tree:
            self._active.add_repository(directory)
        if directory.endswith("/.git") or layout.has_signature(directory):
            self._active.add_git_directory(directory, directory)
            return "git"
        return "work tree" if is_work_tree else ""
