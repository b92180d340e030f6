"""Creates, keeps and expires the directories that hold VMs' disks.

A directory's *record* is its `DiskOwner` in `job.json`, which the engine locks while the job lives.
Without that lock the directory is *kept*, so a crash needs no cleanup to preserve it. Keeping needs
no space, as the host's disk may be full: it renames the record to `kept.json`, whose time starts
the retention period. Ages come from a `NodeClock`, so a step of the system clock deletes nothing.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import secrets
import shutil
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from maxwell.records.node_clock import ClockState, NodeClock
from maxwell.runtimes.vm.storage import vm_directory
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.file_locks import is_locked
from maxwell.util.user_file_io import put_file

RETENTION_DAYS: Final = 7
GROUP_DISKS_MAX: Final = 8
"""The disks kept for one restarting job, which could otherwise fill the host's disk."""
SIZED_GROUP_DISKS_MAX: Final = 256
"""The same for a group with a size limit. A sweep reads the record of every disk."""
_RETENTION_S: Final = RETENTION_DAYS * 86_400
_SWEEP_INTERVAL_S: Final = 300
"""Shorter than the daemon's interval, so that none of its sweeps is skipped."""
_SWEPT: Final = "disks.swept"
"""Has the time of the last sweep. Keeping a disk deletes it, because a group may then be full."""
_LIVE: Final = "job.json"
_KEPT: Final = "kept.json"


class DiskOwner(msgspec.Struct, frozen=True, kw_only=True):
    """The job that a disk belongs to."""

    job: str
    directory: str
    """The job's working directory on the host; empty for a sandbox."""
    attempt: str = ""
    """Identifies the process to a daemon that recovers from a crash."""
    upload: str = ""
    """The ID of a remote client's working directory."""
    group: str = ""
    """Disks with the same group share a limit."""
    group_bytes_max: int | None = None
    """Limits the space that the group occupies. Its newest disk is always kept."""
    is_cluster_job: bool = False


class KeptDisk(NamedTuple):
    """The disk of a job that ended before its files were copied back."""

    path: Path
    owner: DiskOwner
    age_s: float

    @property
    def expires_s(self) -> float:
        """The earliest Unix time at which the retention period ends."""
        return time.time() + _RETENTION_S - self.age_s

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)


class LiveDisk:
    """The disk directory of a running job. With a `name`, it may be one that was kept.

    Its runner flushes the record in `prepare_disk`, so that the engine's loop does not wait.

    Raises:
        OSError: the directory cannot be created.
    """

    def __init__(self, owner: DiskOwner, name: str = "") -> None:
        job = re.sub(r"[^\w-]", "_", owner.job, flags=re.ASCII).lstrip("-")[-64:] or "vm"
        self.path: Final = disks_directory() / (name or f"{job}-{secrets.token_hex(4)}")
        self._lock: int | None = None
        self.path.mkdir(mode=0o700, parents=True, exist_ok=bool(name))
        try:
            draft = self.path / "draft.json"
            draft.write_text(json.dumps(msgspec.to_builtins(owner)))
            self._lock = os.open(draft, os.O_RDWR)
            fcntl.flock(self._lock, fcntl.LOCK_EX)
            draft.rename(self.path / _LIVE)
            (self.path / _KEPT).unlink(missing_ok=True)
        except OSError:
            (self.release if name else self.remove)()
            raise

    def keep(self) -> bool:
        """Releases the directory; returns False, and deletes it, if it has nothing to recover."""
        if is_kept := _keep(self.path):
            update_clock(self.path.parent)
        self.release()
        return is_kept

    def remove(self) -> None:
        """Deletes the directory at once, and frees its blocks, which is slow, in a thread."""
        files = ExitStack()
        with suppress(OSError):
            for path in self.path.iterdir():
                files.callback(os.close, os.open(path, os.O_PATH))
        shutil.rmtree(self.path, ignore_errors=True)
        self.release()
        try:
            threading.Thread(target=files.close, name="free disk", daemon=True).start()
        except RuntimeError:
            files.close()

    def release(self) -> None:
        """Unlocks the directory, as a crash would."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


def disks_directory() -> Path:
    """Returns the parent of all disk directories. It may not exist yet."""
    parent = vm_directory()
    if parent.exists() and not os.access(parent, os.W_OK):
        import platformdirs

        parent = Path(platformdirs.user_data_dir("maxwell"), "vm")
    return parent / "disks"


def kept_disks() -> list[KeptDisk]:
    """Returns the kept disks, newest first, including those that a crash has just left."""
    found: list[tuple[Path, DiskOwner, float]] = []
    for path in _directories():
        with suppress(OSError):
            if not is_locked(path / _LIVE):
                _keep(path)
        for record in (path / _KEPT, path / _LIVE):  # A full disk can prevent the rename.
            with suppress(OSError, ValueError, msgspec.ValidationError):
                if record.name == _KEPT or not is_locked(record):
                    owner = msgspec.convert(json.loads(record.read_bytes()), DiskOwner)
                    found.append((path, owner, record.stat().st_mtime))
    if not found:
        return []
    clock = update_clock(disks_directory())
    # The clock advances between calls, so ask for the newest first to preserve the order.
    found.sort(key=lambda row: -row[2])
    disks = (KeptDisk(path, owner, clock.age_s(kept_s)) for path, owner, kept_s in found)
    return sorted(disks, key=lambda disk: disk.age_s)


def expire_disks() -> None:
    """Deletes the disks that have expired or exceed their group's limit, if a sweep is due."""
    swept = disks_directory().with_name(_SWEPT)
    with suppress(OSError):
        if abs(time.time() - swept.stat().st_mtime) < _SWEEP_INTERVAL_S:
            return
    if not (directories := _directories()):
        return
    with suppress(OSError):
        swept.touch()
    clock, counts, sizes = update_clock(disks_directory()), Counter[str](), Counter[str]()
    for disk in kept_disks():
        counts[group := disk.owner.group] += 1
        count_max = GROUP_DISKS_MAX
        if (bytes_max := disk.owner.group_bytes_max) is not None:
            sizes[group] += allocated_bytes(disk.path)
            count_max = SIZED_GROUP_DISKS_MAX if sizes[group] <= bytes_max else 1
        if disk.age_s > _RETENTION_S or (group and counts[group] > count_max):
            disk.remove()
    for path in directories:  # An interrupted creation or removal leaves no record.
        with suppress(OSError):
            has_record = (path / _LIVE).exists() or (path / _KEPT).exists()
            if not has_record and clock.age_s(path.stat().st_mtime) > _RETENTION_S:
                shutil.rmtree(path)


def allocated_bytes(directory: Path) -> int:
    with suppress(OSError):
        return sum(path.stat().st_blocks * 512 for path in directory.iterdir())
    return 0


def _directories() -> list[Path]:
    with suppress(OSError):
        return list(disks_directory().iterdir())
    return []


def _keep(path: Path) -> bool:
    from maxwell.runtimes.vm.disk.directory import is_recoverable

    if not is_recoverable(path):
        shutil.rmtree(path, ignore_errors=True)
        return False
    with suppress(OSError):
        os.utime(path / _LIVE)
        (path / _LIVE).rename(path / _KEPT)
    with suppress(OSError):
        path.parent.with_name(_SWEPT).unlink()
    return True


def update_clock(disks: Path) -> NodeClock:
    """Returns the clock of a directory of disks, and saves its current reading if possible.

    Without a usable history, all ages start now. Concurrent writers see the same clocks, so any of
    them may win.
    """
    path, state = disks.with_suffix(".clock"), ClockState.at(0)
    with suppress(OSError, ValueError, msgspec.MsgspecError):
        if (saved := msgspec.json.decode(path.read_bytes(), type=ClockState)).periods:
            state = saved
    clock = NodeClock(SYSTEM_CLOCK, state)
    clock.settle()
    with suppress(OSError):
        put_file(path, msgspec.json.encode(clock.state))
    return clock
