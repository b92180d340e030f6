"""Copies a guest's changes from its private copy of a directory back to the original.

This finds the changes, and `WriteBack` applies them and handles conflicts. Unchanged files cost
only a `stat`. Entries that cannot be written go to a recovery directory that outlives the run.
"""

from __future__ import annotations

import errno
import os
import stat
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

from maxwell.records.run_directory import file_name
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.file_trees.write_back.baseline import Baseline, Fingerprint, read_fingerprint
from maxwell.util.file_trees.write_back.policy import Policy
from maxwell.util.file_trees.write_back.report import NOT_WRITTEN, RECREATED, Report
from maxwell.util.file_trees.write_back.writer import WriteBack

UNTOUCHED_NS: Final = 1
"""Sentinel mtime of copied files, which any write changes. Guests in a deterministic run cannot see
file timestamps.
"""


class DirectoryCopy(NamedTuple):
    """A process's private copy of one directory."""

    process: str
    display_name: str
    """The directory name to display in warnings."""
    host: Path
    directory: Path
    baseline: Baseline
    """The originals at copy time."""
    initial: dict[str, Fingerprint]
    """Their copies at that time, by relative path."""


def write_back(copy: DirectoryCopy, work_dir: Path, writers: dict[str, str]) -> list[str]:
    """Applies a process's changes to the original directory and returns warnings.

    Args:
        copy: the copy of an exited process.
        work_dir: the run's directory; the recovery directory is created next to it.
        writers: the last process to change each host path, shared by all copies of a run.
    """
    report, policy = Report(), Policy(file_name(copy.process), compares_inodes=True)
    writer = WriteBack(str(copy.host), copy.baseline, policy, report)
    writer.other_jobs = writers
    current = _walk(copy.directory)
    recovery_dir, is_complete = "", True
    for path, state in current.items():
        source = copy.directory / path
        # A missing entry has moved to the recovery directory with its parent.
        if _is_untouched(state, copy.initial.get(path)) or not os.path.lexists(source):
            continue
        try:
            _put(writer, path, source, state)
        except OSError as error:
            outcome = NOT_WRITTEN
            try:
                recovery_dir = recovery_dir or tempfile.mkdtemp(
                    "", "maxwell-kept-", work_dir.parent
                )
                Path(recovery_dir, path).parent.mkdir(parents=True, exist_ok=True)
                source.rename(Path(recovery_dir, path))
            except OSError:
                outcome, is_complete = f"{NOT_WRITTEN} and lost", False
            report.add(outcome, error.strerror or str(error), path)
    for path in copy.initial.keys() - current.keys():
        writer.delete(path)
    writer.commit(is_complete=is_complete)
    baseline = copy.baseline
    for key in (baseline.written.keys() | baseline.absent) - baseline.renamed.keys():
        writers[os.path.join(copy.host, os.fsdecode(key))] = copy.process
    kept = [f"the results that were {NOT_WRITTEN} are kept in {recovery_dir}"]
    return report.take() + (kept if recovery_dir else [])


def _walk(root: Path) -> dict[str, Fingerprint]:
    """Fingerprints every entry in a copy, listing directories before their contents."""
    found: dict[str, Fingerprint] = {}
    pending = [""]
    while pending:
        parent = pending.pop()
        directory = root / parent
        # Grant the owner access so that the copy can be read and deleted.
        directory.chmod(stat.S_IMODE(directory.stat().st_mode) | stat.S_IRWXU)
        for name in sorted(os.listdir(directory)):
            path = os.path.join(parent, name)
            state = read_fingerprint(root / path, inode=True)
            assert state is not None, f"BUG: {path} vanished; please report"
            found[path] = state
            if stat.S_ISDIR(state.mode):
                pending.append(path)
    return found


def _is_untouched(state: Fingerprint, initial: Fingerprint | None) -> bool:
    return state == initial or (stat.S_ISDIR(state.mode) and state.matches(initial))


def _put(writer: WriteBack, path: str, source: Path, state: Fingerprint) -> None:
    if os.path.realpath(writer.root) != writer.root:
        raise OSError(errno.ENOTDIR, "the directory was replaced by a symlink")
    if not os.path.lexists(writer.root):
        os.makedirs(writer.root)
        writer.report.add(RECREATED, "deleted during the run", ".")
    if stat.S_ISDIR(state.mode):
        writer.put_directory(path, 0o777)
    elif stat.S_ISLNK(state.mode):
        writer.put_symlink(path, os.readlink(bytes(source)))
    else:
        mtime_ns = SYSTEM_CLOCK.wall_ns() if state.mtime_ns == UNTOUCHED_NS else state.mtime_ns
        writer.copy_file(path, source, state.mode & 0o777, mtime_ns)
