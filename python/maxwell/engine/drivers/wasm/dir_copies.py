"""Private directory copies for deterministic runs.

A run is reproducible only if guests cannot see concurrent writes. Each process therefore gets a
copy of its writable directories at placement. When it exits for any reason, its changes are written
back and become visible to processes placed later.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
import stat
from typing import TYPE_CHECKING

from maxwell.engine.drivers.wasm.write_back import UNTOUCHED_NS, DirectoryCopy, write_back
from maxwell.errors import MaxwellError
from maxwell.util.file_trees.archive.skipped_paths import SPECIAL_FILE
from maxwell.util.file_trees.write_back.baseline import Baseline, read_fingerprint
from maxwell.util.file_trees.write_back.report import NOT_COPIED, Report
from maxwell.util.user_file_io import copy_content

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

_log = logging.getLogger(__name__)


class DirectoryCopies:
    """Creates private directory copies and writes their changes back.

    Args:
        work_dir: the run's temporary directory.
        base: the fleet directory. Warnings use paths relative to it, so they are reproducible.
        is_cancelled: returns whether the user has cancelled, to abort a copy.
    """

    def __init__(
        self,
        work_dir: Path,
        base: Path,
        warn: Callable[[str], None],
        *,
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_cancelled = is_cancelled
        self._work_dir = work_dir.resolve()
        self._base = base.resolve()
        self._warn = warn
        self._copies: dict[tuple[str, Path], DirectoryCopy] = {}
        self._copy_count = 0
        self._writers: dict[str, str] = {}

    def copy_of(self, process: str, host: Path) -> Path:
        """Returns a process's copy of a directory, creating it on first use.

        Raises:
            MaxwellError: MX1902 if the disk is full or the directory cannot be read.
        """
        host = host.resolve()
        existing = self._copies.get((process, host))
        if existing is not None:
            return existing.directory
        self._copy_count += 1
        directory = self._work_dir / "dirs" / str(self._copy_count)
        display_name = str(
            host.relative_to(self._base) if host.is_relative_to(self._base) else host
        )
        copy = DirectoryCopy(process, display_name, host, directory, Baseline(), {})
        try:
            self._warn_about(copy, self._fill(copy))
        except OSError as error:
            raise MaxwellError(
                f"failed to create a private copy of {host}: {error.strerror or error}",
                code="MX1902",
                hint=f"free up space in {self._work_dir.parent}, set TMPDIR to another "
                "directory, or mount the directory with `:ro` so that it is not copied",
            ) from error
        self._copies[process, host] = copy
        return directory

    def write_back(self, process: str) -> None:
        """Writes an exited process's changes back to the original directories."""
        for key in [key for key in self._copies if key[0] == process]:
            copy = self._copies.pop(key)
            self._warn_about(copy, write_back(copy, self._work_dir, self._writers))
            shutil.rmtree(copy.directory, ignore_errors=True)

    def close(self) -> None:
        """Writes back the copies of a failed run. It has no report, so warnings go to the log."""
        self._warn = _log.warning
        for process in {process: None for process, _ in self._copies}:
            self.write_back(process)

    def _warn_about(self, copy: DirectoryCopy, warnings: list[str]) -> None:
        for text in warnings:
            self._warn(f"{copy.process}: {copy.display_name}: {text}")

    def _fill(self, copy: DirectoryCopy) -> list[str]:
        """Copies a directory, and returns warnings about skipped special and unreadable files."""
        report = Report()
        modes: list[tuple[Path, int]] = []
        copy.directory.mkdir(parents=True)
        pending = [""]
        while pending:
            parent = pending.pop()
            for name in sorted(os.listdir(copy.host / parent)):
                path = os.path.join(parent, name)
                source, target = copy.host / path, copy.directory / path
                before = read_fingerprint(source, inode=True)
                if before is None or source == self._work_dir:
                    continue  # The entry was deleted, or contains the copy itself.
                try:
                    if stat.S_ISDIR(before.mode):
                        os.listdir(source)
                        target.mkdir()
                        modes.append((target, stat.S_IMODE(before.mode)))
                        pending.append(path)
                    elif stat.S_ISLNK(before.mode):
                        target.symlink_to(os.readlink(source))
                    elif stat.S_ISREG(before.mode):
                        copy_content(source, target, is_cancelled=self._is_cancelled)
                        shutil.copymode(source, target)
                        os.utime(target, ns=(UNTOUCHED_NS, UNTOUCHED_NS))
                    else:
                        raise PermissionError(errno.EACCES, SPECIAL_FILE)
                except (FileNotFoundError, PermissionError) as error:
                    report.add(NOT_COPIED, str(error.strerror), path)
                    continue
                copied = read_fingerprint(target, inode=True)
                assert copied is not None, f"BUG: the copy of {path} vanished; please report"
                copy.baseline.copied[os.fsencode(path)], copy.initial[path] = before, copied
        # Set modes last, deepest first, since a read-only directory cannot be populated.
        for target, mode in reversed(modes):
            target.chmod(mode)
        return report.take()
