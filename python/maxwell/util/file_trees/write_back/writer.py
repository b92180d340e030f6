"""Applies a job's changes to one host directory.

No symlink is followed, and each file is replaced atomically. Deletions wait for the end of the
change set, so a renamed file always exists under at least one name. If the host has also changed or
deleted an entry, or the job's version may be damaged, the host's state stays and the job's version
is saved as `NAME.SUFFIX`.

A *change set* is the changes up to a `commit`. The *baseline* has a `Fingerprint` of each entry
that the job has received or sent, so a host entry that matches none was changed by someone else.
In a *type change*, a file becomes a directory or the reverse. The new entry has a conflict name
until `commit`, which then removes the old, *displaced* one and renames the new one.
"""

from __future__ import annotations

import errno
import itertools
import os
import stat
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.util.file_trees.archive.directory_walk import (
    is_identical,
    is_internal_link,
    open_directory,
    open_parent,
    walk,
)
from maxwell.util.file_trees.archive.skipped_paths import OUTSIDE_LINK
from maxwell.util.file_trees.write_back.baseline import Fingerprint, read_fingerprint
from maxwell.util.file_trees.write_back.path_filter import PathFilter
from maxwell.util.file_trees.write_back.report import (
    NOT_DELETED,
    RECOVERED,
    RECREATED,
    RENAMED,
    SAVED_BESIDE,
    UNAPPLIED,
    UNVERIFIED,
)
from maxwell.util.file_trees.write_back.staged_file import StagedFile, temporary_name
from maxwell.util.user_file_io import put_file, read_file

if TYPE_CHECKING:
    from collections.abc import Collection, Generator

    from maxwell.util.file_trees.write_back.baseline import Baseline
    from maxwell.util.file_trees.write_back.policy import Policy
    from maxwell.util.file_trees.write_back.report import Report

_NAME_BYTES_MAX: Final = 255
_REFS_BYTES_MAX: Final = 32 << 20
"""Enough for 300,000 refs of 100 bytes."""
_BARE_REPOSITORY: Final = "it would complete a bare git repository"


class WriteBack:
    """Applies changes to one directory. Methods raise OSError if one entry cannot be written.

    For each entry, a caller asks `filter.refusal`, and then calls a `put_` method, `copy_file` or
    `delete`. It ends the change set with `commit` or `cancel_deletions`. A directory must be put
    before its content, unless the baseline has it.

    Args:
        root: the host directory.
        baseline: what the job received, which is kept up to date.
        policy: the rules for this kind of job.
        report: receives the entries that were not changed as in the job's copy.
        omitted: relative paths that the job did not receive, which become protected.

    Attributes:
        filter: must have accepted an entry before it is put or deleted.
        added_bytes: the net growth of the directory.
        added_entries: the net increase in its entries.
        path_bytes: the total length of the paths in `baseline.written`.
        other_jobs: the jobs that are known to have changed host paths, which warnings name.
    """

    def __init__(
        self,
        root: str,
        baseline: Baseline,
        policy: Policy,
        report: Report,
        omitted: Collection[str] = (),
    ) -> None:
        self.root = root
        self.baseline = baseline
        self.added_bytes = 0
        self.added_entries = 0
        self.path_bytes = sum(map(len, baseline.written))
        self.policy = policy
        self.report = report
        self.filter = PathFilter(root, baseline, policy, report, omitted)
        self.other_jobs: dict[str, str] = {}
        self._deleted: set[str] = set()
        self._displaced: dict[str, tuple[str, Fingerprint]] = {}
        """The old name and version of entries that change from or to a directory."""

    def stage_file(self, path: str) -> StagedFile:
        """Creates the file that `put_file` later moves into place."""
        with self._parent(path) as (fd, _):
            return StagedFile(fd)

    def put_file(self, path: str, file: StagedFile, mode: int, mtime_ns: int) -> None:
        if self.filter.git and not self.filter.git.clean(path, file):
            return
        name = os.path.basename(self.baseline.host_path(path))
        current = self._read(name, file.parent_fd)
        if current is not None and stat.S_ISREG(current.mode):
            file.inherit(name)
            mode = self._merge_mode(path, mode, current)
        file.finish(mode, mtime_ns)
        is_new = current is None and self._may_create(path)
        if is_new and file.create_as(name):
            version = self._read(name, file.parent_fd)
            self._count(None, version)
            self._record(path, version)
        else:
            self._install(path, file.parent_fd, file.link_temporarily(), name)
        if is_new and self.policy.keeps_originals:
            self.report.add(RECOVERED, UNVERIFIED, self.baseline.host_path(path))

    def copy_file(self, path: str, source: Path, mode: int, mtime_ns: int) -> None:
        """Like `put_file`, but an existing file keeps its mode and hard links.

        A file with several links, or in a read-only directory, is overwritten in place.
        """
        with self._parent(path) as (fd, name):
            current = self._read(name, fd)
            if current and stat.S_ISREG(current.mode) and self.baseline.is_unchanged(path, current):
                put_file(Path(f"/proc/self/fd/{fd}/{name}"), source)
                with suppress(PermissionError):  # The file belongs to another user.
                    os.utime(name, ns=(mtime_ns, mtime_ns), dir_fd=fd, follow_symlinks=False)
                self._record(path, self._read(name, fd))
                return
            with closing(StagedFile(fd)) as file:
                file.copy(source)
                self.put_file(path, file, mode, mtime_ns)

    def put_symlink(self, path: str, target: bytes) -> None:
        if not (self.policy.allows_outside_links or is_internal_link(path, os.fsdecode(target))):
            raise OSError(errno.EINVAL, OUTSIDE_LINK)
        with self._parent(path) as (fd, name):
            temporary = temporary_name()
            os.symlink(target, temporary, dir_fd=fd)
            try:
                self._install(path, fd, temporary, name)
            finally:
                with suppress(FileNotFoundError):
                    os.unlink(temporary, dir_fd=fd)

    def put_directory(self, path: str, mode: int, *, is_exact: bool = False) -> None:
        """Creates a directory. `is_exact` ignores the umask and also changes an existing one."""
        is_expected = self.baseline.expects(path, is_directory=True)
        if is_expected and not self.baseline.exists(self.root, path):
            return  # The user has deleted it. `_parent` recreates it if a result needs it.
        # The owner keeps full access, which later changes inside the directory need.
        mode |= stat.S_IRWXU
        with self._parent(path) as (fd, name):
            if self.filter.completes_repository(path):
                name = self._set_directory_aside(path, fd, name, None, mode)
            with suppress(FileExistsError):
                os.mkdir(name, mode, dir_fd=fd)
                self.added_entries += 1
            current = self._read(name, fd)
            if current is not None and not stat.S_ISDIR(current.mode):
                name = self._set_directory_aside(path, fd, name, current, mode)
            if is_exact:
                with open_directory(name, fd) as directory, suppress(PermissionError):
                    os.fchmod(directory, os.fstat(directory).st_mode & 0o7000 | mode)
            self._record(path, Fingerprint(stat.S_IFDIR | mode))

    def put_metadata(self, path: str, mode: int, mtime_ns: int) -> None:
        with (
            suppress(FileNotFoundError, NotADirectoryError),
            self._parent(path, create=False) as (fd, name),
        ):
            current = self._read(name, fd)
            if current is None or not stat.S_ISREG(current.mode):
                return
            if not self.baseline.is_unchanged(path, current):
                if (current.mode & 0o777, current.mtime_ns) != (mode, mtime_ns):
                    self.report.add("mode and time not written back", self._reason(path), path)
                return
            # Changing the file by name would follow a symlink that replaced it.
            file = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=fd)
            try:
                os.chmod(f"/proc/self/fd/{file}", self._merge_mode(path, mode, current))
                os.utime(f"/proc/self/fd/{file}", ns=(mtime_ns, mtime_ns))
            finally:
                os.close(file)
            self._record(path, self._read(name, fd))

    def delete(self, path: str) -> None:
        """Schedules a deletion for `commit`."""
        if self.baseline.versions(path):
            self._deleted.add(path)

    def cancel_deletions(self) -> None:
        """Forgets the deletions of a failed change set. Its type changes wait for the next one."""
        self.filter.refresh()
        self._deleted.clear()
        for path in self._displaced:
            reason = "the original is kept until all results are written"
            self.report.add(RENAMED, reason, self.baseline.host_path(path))

    def commit(self, *, is_complete: bool = True) -> None:
        """Applies the type changes of a change set, and its deletions if nothing in it failed."""
        displaced, self._displaced = self._displaced, {}
        new_names = {path: self.baseline.renamed[os.fsencode(path)] for path in displaced}
        # Deletions refer to the content of the old entries.
        for path, (name, _) in displaced.items():
            self._rename(path, name)
        packed_refs = self._deleted & self._packed_refs() if is_complete else set[str]()
        if not self.policy.applies_deletions:
            self._report_unapplied((self._deleted - packed_refs) | displaced.keys())
        if not (is_complete and self.policy.applies_deletions):
            # Skip the job's deletions, but still empty the directories that are being replaced.
            self._deleted = {below for path in displaced for below in self._unchanged_content(path)}
            self._deleted |= packed_refs  # Their old files would hide the job's commits.
        for path in sorted(self._deleted - displaced.keys(), reverse=True):
            self._delete(path)
        self._deleted.clear()
        for path, (_, old) in displaced.items():
            new_name = os.fsdecode(new_names[path])
            try:
                with self._parent(path, create=False) as (fd, name):
                    if (current := self._read(name, fd)) is not None:
                        if not current.matches(old):
                            raise FileExistsError
                        self._remove(name, fd, current)
                    elif self.filter.completes_repository(path):
                        raise FileExistsError
                    os.rename(new_name, name, src_dir_fd=fd, dst_dir_fd=fd)
            except OSError:  # The new entry keeps its conflict name.
                self._rename(path, new_name)
                self.report.add(RENAMED, self._reason(path), self.baseline.host_path(path))
        self.filter.refresh()

    def _packed_refs(self) -> set[str]:
        """Returns the paths of the refs in each `packed-refs` file of git that the job wrote."""
        refs: set[str] = set()
        if self.policy.applies_deletions or self.policy.keeps_originals:
            return refs
        for path in map(os.fsdecode, self.baseline.written):
            directory, _, name = path.rpartition("/")
            is_packed = name == "packed-refs" and ".git" in directory.split("/")
            if is_packed and self.baseline.host_path(path) == path:
                with suppress(OSError):
                    words = os.fsdecode(read_file(Path(self.root, path), _REFS_BYTES_MAX)).split()
                    refs.update(f"{directory}/{word}" for word in words if word.startswith("refs/"))
        return refs

    def _report_unapplied(self, removed: set[str]) -> None:
        """Names the deleted entries that stay, except those below another `removed` entry."""
        for path in sorted(self._deleted, reverse=True):  # Git's refs come before its objects.
            if os.path.dirname(path) not in removed and self.baseline.exists(self.root, path):
                reason = "missing from the job's results"
                if ".git" in path.split("/") and ".git/objects/" not in path:
                    reason = "stale files in .git can hide the job's commits"
                self.report.add(UNAPPLIED, reason, path)

    def _unchanged_content(self, path: str) -> list[str]:
        """Returns everything below a directory, or nothing if any of it changed on the host."""

        def fail(_path: str, error: OSError) -> None:
            raise error

        paths: list[str] = []
        with (
            suppress(OSError),
            self._parent(path, create=False) as (fd, name),
            open_directory(name, fd) as directory,
        ):
            for entry in walk(directory, fail, prefix=f"{path}/"):
                current = self._read(entry.name, entry.parent_fd)
                if current is None or not self.baseline.is_unchanged(entry.path, current):
                    return []
                if self.filter.rules.is_excluded(entry):  # Bytecode always counts as unchanged.
                    return []
                paths.append(entry.path)
            return paths
        return []

    def _delete(self, path: str) -> None:
        try:
            with (
                suppress(FileNotFoundError, NotADirectoryError),
                self._parent(path, create=False) as (fd, name),
            ):
                if (current := self._read(name, fd)) is not None:
                    if not self.baseline.is_unchanged(path, current):
                        self.report.add(NOT_DELETED, self._reason(path), path)
                        return
                    self._remove(name, fd, current)
            self._record(path, None)
            self.baseline.renamed.pop(os.fsencode(path), None)
        except OSError as error:
            is_in_use = error.errno == errno.ENOTEMPTY
            reason = "contains files that the job does not have" if is_in_use else error.strerror
            self.report.add(NOT_DELETED, str(reason), path)

    def _may_create(self, path: str) -> bool:
        """Returns whether a file or symlink that is missing on the host can have its own name."""
        is_deleted = self.baseline.expects(path, is_directory=False)
        return not (is_deleted or self.filter.completes_repository(path))

    def _may_replace(self, path: str, current: Fingerprint) -> bool:
        return not self.policy.keeps_originals and self.baseline.is_unchanged(path, current)

    def _install(self, path: str, fd: int, temporary: str, name: str) -> None:
        """Renames a new file or symlink to its name, or to another name in case of a conflict.

        It takes its name if that is free, or holds a file or symlink that may be replaced. Failing
        that, an identical host entry stays. Otherwise it takes `NAME.SUFFIX`, `NAME.SUFFIX-2`, ….
        """
        version = self._read(temporary, fd)
        current = self._read(name, fd)
        is_known = current is not None and self._may_replace(path, current)
        if current is None:
            is_free = self._may_create(path)
        else:
            is_free = is_known and not stat.S_ISDIR(current.mode)
        if is_free:
            os.rename(temporary, name, src_dir_fd=fd, dst_dir_fd=fd)
            self._count(current, version)
        elif is_identical(fd, temporary, name):
            version = current
        else:
            may_reuse = self.policy.reuses_conflict_copies and not is_known
            for other in self._conflict_names(path):
                if self._read(other, fd) is None:
                    os.rename(temporary, other, src_dir_fd=fd, dst_dir_fd=fd)
                    self._count(None, version)
                elif self.baseline.versions(os.path.join(os.path.dirname(path), other)):
                    continue  # The job may also have changed or deleted this entry.
                elif not (may_reuse and is_identical(fd, temporary, other)):
                    continue
                self._set_aside(path, name, current, other)
                break
        self._record(path, version)

    def _set_aside(self, path: str, name: str, current: Fingerprint | None, other: str) -> None:
        """Notes that the job's entry was created as `other`, because it cannot have `name`."""
        is_repository = self.filter.completes_repository(path)
        self._rename(path, other)
        if current is None or not self._may_replace(path, current):
            outcome, reason = RENAMED, self._reason(path, is_deleted=current is None)
            if current is not None and self.policy.keeps_originals:
                outcome, reason = SAVED_BESIDE, UNVERIFIED
            if is_repository:
                outcome = "saved under a new name"
                reason = f"{_BARE_REPOSITORY}; review its config and hooks, then remove the suffix"
            self.report.add(outcome, reason, self.baseline.host_path(path))
            return
        if path in self._displaced:
            raise OSError(errno.EINVAL, "sent more than once")
        self._displaced[path] = (name, current)

    def _set_directory_aside(
        self, path: str, fd: int, name: str, current: Fingerprint | None, mode: int
    ) -> str:
        """Creates the job's directory under a conflict name, which it returns."""
        other = next(n for n in self._conflict_names(path) if not self._read(n, fd))
        os.mkdir(other, mode, dir_fd=fd)
        self.added_entries += 1
        self._set_aside(path, name, current, other)
        return other

    def _set_replaced_parent_aside(self, path: str) -> None:
        """Handles a file or symlink on the host where the job has a directory above `path`."""
        for parent in itertools.accumulate(path.split("/")[:-1], "{}/{}".format):
            mode = self._directory_mode(parent)
            with self._parent(parent, create=False) as (fd, name):
                if (current := self._read(name, fd)) and not stat.S_ISDIR(current.mode):
                    self._set_directory_aside(parent, fd, name, current, mode)
                    return

    def _directory_mode(self, path: str) -> int:
        """Returns the mode for a copy of a job's directory. Fails for any other kind of entry."""
        versions = self.baseline.versions(path)
        if not versions or not stat.S_ISDIR(versions[0].mode):
            raise OSError(errno.ENOTDIR, "its parent is not a directory")
        return (versions[0].mode & 0o777 or 0o777) | stat.S_IRWXU  # A manifest has no such modes.

    def _conflict_names(self, path: str) -> Generator[str]:
        parent, stem = os.path.split(path)
        for number in itertools.count(1):
            tail = f".{self.policy.suffix}" + (f"-{number}" if number > 1 else "")
            while stem and len(os.fsencode(stem + tail)) > _NAME_BYTES_MAX:
                stem = stem[:-1]
            other = os.path.join(parent, stem + tail)
            if other != path and not self.filter.is_reserved(other):
                yield stem + tail

    def _reason(self, path: str, *, is_deleted: bool = False) -> str:
        job = self.other_jobs.get(os.path.join(self.root, path))
        author = f"by {job!r}" if job else "locally or by another job"
        return f"{'deleted' if is_deleted else 'also changed'} {author}"

    def _read(self, name: str, parent_fd: int) -> Fingerprint | None:
        return read_fingerprint(name, parent_fd, inode=self.policy.compares_inodes)

    def _merge_mode(self, path: str, mode: int, current: Fingerprint) -> int:
        """Returns the job's permissions if it has changed them, and otherwise the host's."""
        modes = {version.mode & 0o777 for version in self.baseline.versions(path)}
        return current.mode & 0o777 if modes == {mode} else mode

    def _remove(self, name: str, parent_fd: int, version: Fingerprint) -> None:
        (os.rmdir if stat.S_ISDIR(version.mode) else os.unlink)(name, dir_fd=parent_fd)
        self._count(version, None)

    def _count(self, old: Fingerprint | None, new: Fingerprint | None) -> None:
        self.added_bytes += (new.size if new else 0) - (old.size if old else 0)
        self.added_entries += (new is not None) - (old is not None)

    def _rename(self, path: str, name: str) -> None:
        if name == os.path.basename(path):
            self.baseline.renamed.pop(os.fsencode(path), None)
        else:
            self.baseline.renamed[os.fsencode(path)] = os.fsencode(name)

    def _record(self, path: str, version: Fingerprint | None) -> None:
        key = os.fsencode(path)
        if self.baseline.written.pop(key, None) is not None:
            self.path_bytes -= len(key)
        if version is not None:
            self.baseline.written[key] = version
            self.path_bytes += len(key)
        if version is None and key in self.baseline.copied:
            self.baseline.absent.add(key)
        else:
            self.baseline.absent.discard(key)

    @contextmanager
    def _parent(self, path: str, *, create: bool = True) -> Generator[tuple[int, str]]:
        """Opens the directory of an entry, and yields it with the entry's name on the host."""
        parent = os.path.dirname(path)
        if create and parent:
            self._directory_mode(parent)
        host_path = self.baseline.host_path(path)
        with open_directory(self.root) as root, ExitStack() as stack:
            try:
                fd = stack.enter_context(open_parent(root, host_path, create=False))
            except (FileNotFoundError, NotADirectoryError) as error:
                if not create:
                    raise
                if isinstance(error, NotADirectoryError):
                    self._set_replaced_parent_aside(path)
                    host_path = self.baseline.host_path(path)
                parents = itertools.accumulate(parent.split("/"), "{}/{}".format)
                if any(map(self.filter.completes_repository, parents)):
                    raise OSError(errno.EPERM, _BARE_REPOSITORY) from error
                self.added_entries += path.count("/")
                fd = stack.enter_context(open_parent(root, host_path))
                is_deleted = isinstance(error, FileNotFoundError)
                if is_deleted and self.baseline.expects(parent, is_directory=True):
                    reason = self._reason(parent, is_deleted=True)
                    self.report.add(RECREATED, reason, os.path.dirname(host_path))
            yield fd, os.path.basename(host_path)
