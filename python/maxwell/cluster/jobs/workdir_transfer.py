"""Working directories of VMs and `--carry` jobs: packing, unpacking and writing results back.

1. `pack` archives the submitted directory. Later steps call that archive the `baseline`.
2. `unpack` makes an attempt's directory on the node that runs it.
3. `save` archives what the attempt has changed there.
4. `write_back` applies those changes to the submitted directory, on the node that has that.

An attempt's directory is *plain* if it was extracted afresh. A batch with a large archive avoids
that cost through the pool (`trees`): it gets an *overlay* mount of a shared tree, or else a
*reusable* tree that is reset between jobs. Both know what has changed, so `save` skips the rest.
Results that cannot be saved or written back are *retained* in `undelivered`, for the operator.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import shutil
import stat
import tarfile
import tempfile
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.batch.directories.claims import claim
from maxwell.cluster.jobs.error_boundary import as_job_error
from maxwell.cluster.jobs.relocation import portable_environment
from maxwell.cluster.jobs.tree_pool import JOBS_DIR, TreePool
from maxwell.cluster.transport.bundle import has_credentials
from maxwell.errors import ConfigError, NodeError
from maxwell.node.storage.power_failures import damage_mark
from maxwell.node.storage.stored_clock import read_clock
from maxwell.node.storage.uploads import FILE_BYTES_MAX, UploadError
from maxwell.records.run_directory import file_name
from maxwell.records.run_marks import is_batch_run_entry
from maxwell.util.file_trees.archive.changes import ChangeFilter, deleted_paths
from maxwell.util.file_trees.archive.directory_tarball import is_larger_than, write_archive
from maxwell.util.file_trees.archive.directory_walk import open_directory, remove_tree, walk
from maxwell.util.file_trees.archive.ignore_rules import IgnoreRules
from maxwell.util.file_trees.archive.index import LARGE_BYTES, members_of
from maxwell.util.file_trees.archive.largest_entry import exclusion_hint
from maxwell.util.file_trees.archive.skipped_paths import SkippedPaths
from maxwell.util.file_trees.overlay import Overlay
from maxwell.util.file_trees.write_back.archive_reader import (
    Manifest,
    extract_all,
    extract_changes,
    extract_merged,
    files_of,
    has_new_contents,
)
from maxwell.util.file_trees.write_back.baseline import is_bytecode_cache
from maxwell.util.file_trees.write_back.policy import Policy
from maxwell.util.file_trees.write_back.report import (
    EXCLUDED,
    NOT_COPIED,
    NOT_WRITTEN,
    PROTECTED,
    RENAMED,
    Report,
)
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping, Sequence

    from maxwell.batch.directories.carried import EarlierAttempts
    from maxwell.cluster.core.state_schema import VmJob
    from maxwell.cluster.jobs.vms.directory_filter import VmDirectoryFilter
    from maxwell.node.storage.uploads import UploadStore
    from maxwell.records.api.models import CarriedPaths
    from maxwell.records.directory_use import TaskDirectory
    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

RETAIN_DAYS: Final = 7
"""How long undelivered results are retained."""
FREE_BYTES_MIN: Final = 64 << 20
"""With less free disk space, undelivered results are deleted so that the node keeps working."""
_OWN_DIRECTORY: Final = "'runs/{id}/{attempt}'"


class PackedDirectory(NamedTuple):
    """The SHA-256 of a directory's archive, and warnings about files missing from it."""

    digest: str
    warnings: list[str]
    error: str = ""
    """Why the contents of some or all results are missing from it."""


class Delivery(NamedTuple):
    """The outcome of writing results back."""

    warnings: list[str]
    error: str = ""
    """Why some or all results were not written."""
    is_kept: bool = False
    """Whether this node keeps the archive for the operator."""
    has_conflicts: bool = False
    """Whether the error is that a task's files were saved under new names."""


def undelivered_path(digest: str) -> Path:
    """Returns where a node keeps an undelivered archive, relative to its state directory."""
    return Path(JOBS_DIR, "undelivered", digest[:16], "results.tar")


def directory_name(name: str, fence: int) -> str:
    return f"{name}.{fence}"


def _is_new_library_bytecode(entry: TreeEntry, carried: Mapping[str, tarfile.TarInfo]) -> bool:
    """Returns whether Python has added an entry to the cache of a carried virtual environment."""
    return (
        is_bytecode_cache(entry.path)
        and entry.path not in carried
        and any(f"{parent}/pyvenv.cfg" in carried for parent in Path(entry.path).parents)
    )


def _claim_for_results(claims: ExitStack, root: Path, directory: TaskDirectory | None) -> None:
    """Reserves a task's directory for this run, so that results of two runs are not mixed."""
    if directory is None:
        return
    try:
        claims.callback(claim(root, directory).release)
    except ConfigError:
        if directory.is_per_attempt:  # Otherwise, the write-back's rules handle what is in the way.
            raise


class JobDirectories:
    """Manages the jobs' working directories below `root`. All methods block on disk I/O.

    `uploads` stores the archives, and `may_mount` is the result of `enable_overlays`.
    """

    def __init__(self, root: Path, uploads: UploadStore, *, may_mount: bool = False) -> None:
        self._root = root
        self._kept_logs = root / "kept-logs"
        self._undelivered = root / "undelivered"
        self._delivered = root / "delivered"
        """Has a manifest for each task, of the files that its attempts have returned."""
        self._uploads = uploads
        self.trees: Final = TreePool(root, uploads.clock, may_mount=may_mount)

    def pack_for_vm(
        self,
        directory: Path,
        masked_files: Sequence[str],
        patterns: Sequence[str] = (),
        servers: str = "",
        earlier: EarlierAttempts | None = None,
    ) -> tuple[PackedDirectory, tuple[str, ...]]:
        """Archives the part of a submitted directory that a VM receives.

        Also returns the relative paths that the VM neither receives nor may write.

        Raises:
            MaxwellError: see `pack` and `VmDirectoryFilter`.
        """
        from maxwell.cluster.jobs.vms.directory_filter import VmDirectoryFilter

        selection = VmDirectoryFilter(directory, masked_files, self._root.parent, patterns, servers)
        packed = self.pack(directory, patterns, selection, earlier=earlier)
        return packed, tuple(sorted(selection.excluded))

    def pack(
        self,
        directory: Path,
        patterns: Sequence[str] = (),
        selection: VmDirectoryFilter | None = None,
        paths: CarriedPaths | None = None,
        earlier: EarlierAttempts | None = None,
    ) -> PackedDirectory:
        """Archives a submitted directory, without the paths that `patterns` or `earlier` exclude.

        Raises:
            ConfigError: MX2022 if it is too large or the disk is full, MX1101 if it is unreadable.
        """
        rules = IgnoreRules(patterns)

        def is_excluded(entry: TreeEntry) -> bool:
            if rules.is_excluded(entry) or (selection and selection.is_excluded(entry)):
                return True
            if is_batch_run_entry(entry) or (earlier is not None and earlier.is_excluded(entry)):
                return True
            if stat.S_ISDIR(entry.status.st_mode) and has_credentials(directory / entry.path):
                raise OSError(errno.EPERM, "a cluster's credentials")
            return False

        try:
            state = self._root.parent.stat()
            if is_larger_than(directory, FILE_BYTES_MAX, state, is_excluded=is_excluded):
                raise ConfigError(
                    f"{directory} exceeds the --carry limit of {size_text(FILE_BYTES_MAX)}",
                    code="MX2022",
                    hint=exclusion_hint(directory, is_excluded),
                )
            replaced = selection and selection.replaced
            if paths and paths.venv:
                replaced = portable_environment(directory, paths.root, paths.venv)
            digest, skipped = self._archive(directory, is_excluded, replaced)
        except OSError as error:
            code = "MX2022" if error.errno in (errno.ENOSPC, errno.EDQUOT) else "MX1101"
            raise ConfigError(
                f"failed to archive {directory}: {error.strerror}", code=code
            ) from error
        return PackedDirectory(digest, skipped.warnings(NOT_COPIED))

    def unpack(
        self,
        digest: str,
        name: str,
        baseline: str = "",
        *,
        reuses: bool = False,
        is_vm: bool = False,
    ) -> Path:
        """Creates a fresh working directory for one attempt of a job.

        `baseline` is the submitted archive, which an archive of changes needs. With `reuses`, a
        large directory comes from the pool. A VM gets no overlay, because its write-back needs
        `fsync`, and may be recovered from outside the node.

        Raises:
            MaxwellError: MX2035 if the archive cannot be extracted, MX2022 if it is missing.
        """
        source, directory = self._uploads.link_as(digest, ""), self._root / name
        self.remove(name)  # A crash may have left the directory of an earlier job with this name.
        try:
            self._root.mkdir(mode=0o700, exist_ok=True)
            directory.mkdir(mode=0o700)
            if reuses and digest == baseline and source.stat().st_size >= LARGE_BYTES:
                if is_vm or not self.trees.mount(source, directory):  # Prefer an overlay.
                    self.trees.take(source, directory)  # A reusable tree.
            elif digest == baseline or (deleted := deleted_paths(source)) is None:
                extract_all(source, directory)  # The archive has a whole directory.
            else:  # It has only an earlier attempt's changes.
                extract_merged(self._uploads.link_as(baseline, ""), source, deleted, directory)
        except (OSError, tarfile.TarError) as error:
            self.remove(name)
            raise NodeError(
                f"failed to unpack the job's directory: {error}", code="MX2035"
            ) from error
        return directory

    def save(
        self,
        name: str,
        baseline: str = "",
        patterns: Sequence[str] = (),
        *,
        is_in_use: bool = False,
    ) -> PackedDirectory:
        """Archives a job's working directory. The digest is empty on failure.

        With `baseline`, the submitted archive, only changes are stored. If there are none, the
        digest is `baseline`. Unless it `is_in_use`, the directory is set aside after a failure.
        """
        directory, changes = self._root / name, None
        rules, report = IgnoreRules(patterns), Report()
        untouched, overlay = set[str](), Overlay(directory)
        members: Mapping[str, tarfile.TarInfo] = {}

        def is_excluded(entry: TreeEntry) -> bool:
            if entry.path in untouched or _is_new_library_bytecode(entry, members):
                return True
            if is_match := rules.is_excluded(entry):
                report.add(NOT_WRITTEN, EXCLUDED, entry.path)
            return is_match

        with suppress(ConfigError, OSError, tarfile.TarError):  # A whole archive also serves.
            self._uploads.discard_if_corrupt(baseline)
            members = members_of(self._uploads.link_as(baseline, ""))
            if not is_in_use and (tree := self.trees.in_use.get(directory)):  # A reusable tree.
                untouched = members.keys() - tree.scan()
            elif overlay.exists():
                untouched = members.keys() - overlay.scan(members)
            changes = ChangeFilter(members[path] for path in members.keys() - untouched)
        try:
            overlay.require_mount()
            digest, skipped = self._archive(directory, is_excluded, changes=changes)
        except Exception as cause:
            error = f"results not saved: {as_job_error(cause).message}"
            retained = [] if is_in_use else self._retain(directory)
            return PackedDirectory("", [error, *retained], error)
        error = skipped.failure("some results not saved")
        warnings = skipped.warnings("not saved")
        if error and not is_in_use:
            warnings += self._retain(directory)
        return PackedDirectory(digest or baseline, report.take() + warnings, error)

    def discard(self, name: str) -> None:
        """Scans an exited job's directory instead of saving it, so that the pool can reset it."""
        if tree := self.trees.in_use.get(self._root / name):
            with suppress(OSError):
                tree.scan()

    def kept_logs(self, name: str) -> Path:
        """Returns a place for the logs that a job reads, which lasts as long as its directory."""
        return self._kept_logs / name

    def remove_kept_logs(self, *, in_use: Container[str]) -> None:
        """Deletes the logs of the attempts whose start a shutdown or a crash has interrupted."""
        for path in self._kept_logs.glob("*"):
            if path.name not in in_use:
                remove_tree(path)

    def written_bytes(self, name: str, archives: Iterable[str]) -> int:
        """Returns by how much a working directory exceeds its archives, or raises `OSError`."""
        with open_directory(self._root / name) as fd:
            files = (entry.status for entry in walk(fd, SkippedPaths().add))
            used = sum(min(status.st_size, status.st_blocks * 512) for status in files)
        return used - sum(self._uploads.find(digest) or 0 for digest in archives)

    def may_be_damaged(self, name: str) -> bool:
        """Returns whether the machine has gone down without flushing a working directory."""
        return damage_mark(self._root / name).exists()

    def set_aside(self, name: str) -> PackedDirectory:
        """Keeps a working directory for the operator, instead of using it as the job's results.

        A power failure can empty files that were only unpacked, which then look like changes.
        """
        error = "results not saved: the node crashed, so the job's files may be incomplete"
        return PackedDirectory("", [error, *self._retain(self._root / name, what="files")], error)

    def remove(self, name: str) -> None:
        self.trees.release(self._root / name)
        remove_tree(self._root / name)
        remove_tree(self.kept_logs(name))
        remove_tree(damage_mark(self._root / name))

    def write_back(
        self,
        digest: str,
        baseline: str,
        directory: Path,
        job: str,
        vm: VmJob | None = None,
        *,
        patterns: tuple[str, ...] = (),
        is_task: bool = False,
        task_directory: TaskDirectory | None = None,
        store: UploadStore | None = None,
    ) -> Delivery:
        """Writes a job's changes to the directory it was submitted from.

        Args:
            digest: the archive of the job's changes or final directory.
            baseline: the archive that was submitted.
            job: the job's name, which is appended to the names of conflicting files.
            vm: applies the rules for a VM, whose deletions and symlinks are written back too.
            patterns: the exclusion patterns with which the directory was archived.
            is_task: makes a conflict an error, and replaces the files of its earlier attempts.
            task_directory: is locked, so that no other run renames it while files are written.
            store: has the archive of changes, if the node's own store had no room.

        Raises:
            UploadError: MX2022 if the final archive is missing.
        """
        source = (store or self._uploads).link_as(digest, "results.tar")
        warnings, failed = list[str](), SkippedPaths()
        claims = ExitStack()
        try:
            submitted = self._uploads.link_as(baseline, "")
            deleted = deleted_paths(source)
            if not os.path.lexists(directory):
                if not deleted and not has_new_contents(source, submitted):
                    return Delivery([])
                directory.mkdir(mode=0o700)
                warnings.append(f"{directory} no longer existed and was recreated for the results")
            _claim_for_results(claims, directory, task_directory)
            policy = Policy(
                file_name(job),
                guards_settings=True,
                applies_deletions=vm is not None and not vm.has_unsaved_files,
                allows_outside_links=vm is not None,
                reuses_conflict_copies=True,
            )
            record = self._delivered / hashlib.sha256(bytes(directory / job)).hexdigest()
            earlier: Manifest = {}
            with suppress(OSError, ValueError):  # Without a record, both versions are kept.
                earlier = json.loads(record.read_bytes()) if is_task else {}
            report = Report()
            reported, is_complete = extract_changes(
                source,
                submitted,
                directory,
                policy,
                protected=vm.excluded if vm else (),
                patterns=patterns,
                deleted=deleted,
                failed=failed,
                superseded=earlier,
                report=report,
            )
            if is_task:
                with suppress(OSError):
                    self._delivered.mkdir(mode=0o700, parents=True, exist_ok=True)
                    record.write_text(json.dumps(earlier | files_of(source)))
            error = failed.failure("some results not written back", PROTECTED)
            has_conflicts = is_task and not error and RENAMED in report.outcomes
            if has_conflicts:
                error = f"{RENAMED}; use a directory for each, such as --workdir {_OWN_DIRECTORY}"
        except Exception as cause:
            error = f"results not written back: {as_job_error(cause).message}"
            reported = [error]
            is_complete = has_conflicts = False
        finally:
            claims.close()
        kept = [] if is_complete else self._retain(source)
        return Delivery(warnings + reported + kept, error, bool(kept), has_conflicts)

    def keep_undelivered(self, digest: str) -> None:
        """Moves an archive to `undelivered_path`; raises `UploadError` (MX2022) if it cannot."""
        target = self._root.parent / undelivered_path(digest)
        if not (target.exists() or self._retain(self._uploads.link_as(digest, ""), target)):
            raise UploadError("failed to keep the results: the disk is full")
        self.delete_results(digest)

    def delete_results(self, digest: str) -> None:
        """Deletes an archive of changes. Any other file may be shared, and expires instead."""
        with suppress(UploadError, OSError, tarfile.TarError):
            if deleted_paths(self._uploads.link_as(digest, "")) is not None:
                self._uploads.delete(digest)

    def expire(self) -> None:
        """Deletes undelivered results that are too old or whose space is needed, oldest first."""
        clock = read_clock(self._root.parent, self._uploads.clock)
        paths = (*self._undelivered.glob("*"), *self._delivered.glob("*"))
        retained = sorted((path.stat().st_mtime, path) for path in paths)
        for modified_s, path in retained:
            if clock.age_s(modified_s) > RETAIN_DAYS * 86_400 or self._is_disk_low():
                remove_tree(path)

    def _archive(
        self,
        directory: Path,
        is_excluded: Callable[[TreeEntry], bool],
        replaced: Mapping[str, bytes] | None = None,
        changes: ChangeFilter | None = None,
    ) -> tuple[str, SkippedPaths]:
        """Stores an archive and returns its digest, which is empty if `changes` finds none."""
        self._root.mkdir(mode=0o700, exist_ok=True)
        # On a full disk the last flush fails, and then only `close` still deletes the file.
        with closing(tempfile.NamedTemporaryFile(dir=self._root, suffix=".tar")) as out:
            skipped = write_archive(
                directory,
                out,
                FILE_BYTES_MAX,
                self._root.parent.stat(),
                is_excluded=is_excluded,
                replaced=replaced,
                is_unchanged=changes and changes.is_unchanged,
            )
            if changes is not None and not changes.finish(out):
                return "", skipped
            return self._uploads.add_pinned(Path(out.name)), skipped

    def _retain(
        self, path: Path, target: Path | None = None, *, what: str = "complete results"
    ) -> list[str]:
        """Keeps results that could not be delivered, and returns a warning with their location.

        Returns an empty list if they cannot be kept, for example because disk space is low.
        """
        with suppress(OSError):
            if path.exists() and not path.is_symlink() and not self._is_disk_low():
                self._undelivered.mkdir(mode=0o700, parents=True, exist_ok=True)
                target = target or Path(tempfile.mkdtemp(dir=self._undelivered)) / path.name
                target.parent.mkdir(mode=0o700, exist_ok=True)
                Overlay(path).dissolve()
                (os.rename if path.is_dir() else os.link)(path, target)
                return [f"the {what} are kept for {RETAIN_DAYS} days in {target}"]
        return []

    def _is_disk_low(self) -> bool:
        return shutil.disk_usage(self._root.parent).free < FREE_BYTES_MIN
