"""Retains the records and logs of exited processes until they exceed the retention policy.

An exit is committed to the state database together with its charges. Committed exits are copied
in groups to the archive (`maxwell.records.exit_archive`). Only the most recent ones stay in
memory and in the state database. The logs of archived exits are packed (`records.log_packs`).
"""

from __future__ import annotations

import logging
import os
import sqlite3
from collections import OrderedDict
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.config.job_names import has_grant_suffix, unqualified_name
from maxwell.engine.job_status import ExitedProcess
from maxwell.errors import NodeError
from maxwell.records.exit_archive import ARCHIVE_FILE, DAMAGE_CODES, ArchiveRow, ExitArchive
from maxwell.records.exit_compression import compress_record, expand_record
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from maxwell.node.storage.state import PersistentState
    from maxwell.records.api.models import Process
    from maxwell.records.log_files import LogWriter
    from maxwell.records.segments import RetentionPolicy

EXITED_HISTORY_MAX: Final = 1_000
"""Number of exited processes that are listed, and retained whatever the retention policy."""
GROUP_MAX: Final = 256
"""Number of exits at which a group is archived early."""
ARCHIVE_INTERVAL_NS: Final = NS_PER_S
BACKLOG_MAX: Final = 20_000
"""Exits that can wait for an unwritable archive: twice the processes that can exit at once."""
DELETIONS_MAX: Final = 4 * GROUP_MAX
"""Deletions per group, which outpace additions without stalling the engine."""
ROW_OVERHEAD_BYTES: Final = 100
"""The measured share of a row in the indexes and in the unused space of pages."""

_decoder: Final = msgspec.json.Decoder(ExitedProcess)
_log = logging.getLogger(__name__)


class ExitHistory:
    """The exited processes of a node. A lookup raises `NodeError` if the archive is unreadable.

    Args:
        logs: the logs that are deleted together with a process's record.
        retention: limits the age and total size of records and logs.

    Attributes:
        recent: the latest exits by PID, oldest first.
        recent_names: the PID of the latest process of each name in `recent`, oldest first.
        is_judging_again: returns whether a new judge is copying the logs of a batch. The size limit
            is then doubled, so that the copies do not displace the logs that it has yet to read.
    """

    def __init__(
        self, persistent: PersistentState, logs: Sequence[LogWriter], retention: RetentionPolicy
    ) -> None:
        self._table, self._clock = persistent.ended, persistent.clock
        self._logs, self._retention = logs, retention
        self._path = persistent.store.path.with_name(ARCHIVE_FILE)
        self._archive: ExitArchive | None = None
        self.is_judging_again: Callable[[], bool] = lambda: False
        self._due_ns = 0
        self._is_failing = self._is_closed = False
        stored: dict[int, ExitedProcess] = self._table.load()
        for pid, exited in stored.items():
            if not exited.exited_ns:  # Lost in a crash, or stored by an earlier release.
                stored[pid] = self._table[pid] = replace(exited, exited_ns=self._clock.steady_ns())
        self._unarchived = stored  # The records that the archive lacks, or has in an older form.
        self.recent: Final = OrderedDict(sorted(stored.items(), key=lambda row: row[1].exited_ns))
        self.recent_names: Final = {exited.process.name: pid for pid, exited in stored.items()}
        self._store = persistent.store
        if not any(self._table.staged()):  # The archive takes only what is committed.
            self._archive_if_due()
        persistent.store.after_commit(self._archive_if_due)

    # Lookups.

    def __contains__(self, name: object) -> bool:
        with suppress(NodeError):  # An unreadable archive must not prevent submissions.
            return self.find(str(name)) is not None
        return False

    def get(self, pid: int) -> ExitedProcess | None:
        found = self.recent.get(pid) or self._unarchived.get(pid)
        return found or next(iter(self._read(lambda archive: archive.by_pid(pid))), None)

    def find(self, name: str) -> ExitedProcess | None:
        """Returns the latest exited process with this name, unless the name was released."""
        pid = self.recent_names.get(name)
        found = [self.recent[pid]] if pid else self._read(lambda archive: archive.by_name(name))
        return next((exited for exited in found if not exited.is_superseded), None)

    def statuses(self, prefix: str, active_names: Iterable[str]) -> list[Process]:
        """Lists the recent exits whose names have a prefix, and older ones that affect aliases.

        Those are the jobs that a non-empty prefix selects, or else the jobs that occupy the short
        name of a grant's active job.
        """
        if prefix:
            older = self._read(lambda archive: archive.by_prefix(prefix, EXITED_HISTORY_MAX))
        else:
            names = sorted(
                {unqualified_name(name) for name in active_names if has_grant_suffix(name)}
            )
            older = [exited for name in names if name in self and (exited := self.find(name))]
        older = [exited for exited in older if exited.process.pid not in self.recent]
        listed = (exited.process for exited in (*older, *self.recent.values()))
        return [process for process in listed if process.name.startswith(prefix)]

    def _read(self, query: Callable[[ExitArchive], list[bytes]]) -> list[ExitedProcess]:
        try:
            found = [_decoder.decode(expand_record(record)) for record in query(self._open())]
        except (OSError, sqlite3.Error, ValueError, msgspec.DecodeError) as error:
            self._on_error(error)
            raise NodeError(
                f"failed to read the history of exited jobs in {self._path}: {error}",
                code="MX2008",
                hint="check the disk, and try again",
            ) from error
        return [self._unarchived.get(exited.process.pid, exited) for exited in found]

    # Changes, which the next commit makes durable.

    def add(self, exited: ExitedProcess) -> None:
        """Records an exit. The process's logs must be complete."""
        pid, name = exited.process.pid, exited.process.name
        self.recent[pid], self.recent_names[name] = exited, pid
        self.update(replace(exited, exited_ns=self._clock.steady_ns()))

    def update(self, exited: ExitedProcess) -> None:
        """Replaces a record that a lookup returned."""
        pid = exited.process.pid
        self._unarchived[pid] = self._table[pid] = exited
        if pid in self.recent:
            self.recent[pid] = exited

    def release_name(self, name: str) -> None:
        """Stops resolving a name to its exited process."""
        if name and name in self and (exited := self.find(name)):
            self.update(replace(exited, is_superseded=True))

    def trim(self) -> None:
        """Drops the oldest exits from memory and the state database, once they are archived.

        If the archive is unwritable, they wait up to `BACKLOG_MAX`. Beyond that, an exit is lost
        with its logs, unless it is a correction of a record that the archive has.
        """
        while len(self.recent) > EXITED_HISTORY_MAX:
            if next(iter(self.recent)) in self._unarchived and len(self.recent) <= BACKLOG_MAX:
                return
            pid, exited = self.recent.popitem(last=False)
            if self.recent_names.get(exited.process.name) == pid:
                del self.recent_names[exited.process.name]
            if pid in self._unarchived and self._is_archived(pid):
                continue  # Without this correction, the outdated record would count again.
            del self._table[pid]
            if self._unarchived.pop(pid, None) is not None:
                self._delete_logs(pid)

    def _is_archived(self, pid: int) -> bool:
        with suppress(sqlite3.Error):
            return self._archive is not None and bool(self._archive.by_pid(pid))
        return False

    def close(self) -> None:
        """Closes the archive. The next start archives any remaining exits."""
        self._is_closed = True
        self._disconnect()

    def _disconnect(self) -> None:
        if self._archive is not None:
            self._archive.close()
            self._archive = None

    # Archiving.

    def _archive_if_due(self) -> None:
        now_ns = self._clock.steady_ns()
        is_full = len(self._unarchived) >= GROUP_MAX and not self._is_failing
        if self._is_closed or not (is_full or now_ns >= self._due_ns):
            return
        self._due_ns = now_ns + ARCHIVE_INTERVAL_NS
        try:
            archive = self._open()
            count_max = DELETIONS_MAX + len(self._unarchived)
            if self._is_failing:  # Deleting expired logs may cure a full disk.
                self._sweep(archive, count_max)
            archive.put(map(self._row, self._unarchived.values()))
            for pid in self._unarchived:
                if pid not in self.recent:
                    del self._table[pid]
            self._unarchived = {}
            self._sweep(archive, count_max)
            for logs in self._logs:
                logs.pack()
            self._is_failing = False
        except (OSError, sqlite3.Error) as error:
            self._on_error(error)

    def _row(self, exited: ExitedProcess) -> ArchiveRow:
        """Copies the committed bytes, which a run's node has signed. Encoding may give others."""
        pid = exited.process.pid
        stored = self._store.rows(self._table.name, pid)
        record = compress_record(stored[0][1] if stored else msgspec.json.encode(exited))
        size_bytes = len(record) + ROW_OVERHEAD_BYTES + self._finish_logs(pid)
        return ArchiveRow(pid, exited.exited_ns, size_bytes, exited.process.name, record)

    def _sweep(self, archive: ExitArchive, count_max: int) -> bool:
        """Deletes the oldest processes that exceed the policy; returns whether there were any."""
        excess_bytes = archive.size_bytes - self._retention.total_bytes
        if excess_bytes > 0 and self.is_judging_again():
            excess_bytes -= self._retention.total_bytes
        pids = archive.oldest(
            before_ns=self._clock.steady_ns() - self._retention.age_ns,
            excess_bytes=excess_bytes,
            count_max=count_max,
        )
        for pid in pids:
            self._delete_logs(pid)
        archive.delete(pids)
        return bool(pids)

    def _open(self) -> ExitArchive:
        if self._archive is None:
            archive = self._archive = ExitArchive(self._path)
            archive.put(self._unknown_logs(archive))
            while self._sweep(archive, DELETIONS_MAX):
                pass
        return self._archive

    def _unknown_logs(self, archive: ExitArchive) -> Iterator[ArchiveRow]:
        """Yields rows for logs without a record, such as an earlier release's, so they expire.

        It also finishes the logs that earlier boots have not packed.
        """
        active = {pid for pid, _ in self._store.rows("processes")}
        for logs in self._logs:
            paths = [(pid, file.path) for pid, file in logs.files() if pid not in active]
            for pid, _ in paths:
                logs.finish(pid)
            # Only logs with a row are packed, so their rows are missing only from a new archive.
            for pid, path in chain(paths, () if archive.size_bytes else logs.packed()):
                if pid not in self._unarchived and not archive.size_of(pid):
                    age_s = self._clock.age_s(os.lstat(path).st_mtime)
                    exited_ns = self._clock.steady_ns() - int(age_s * NS_PER_S)
                    size_bytes = sum(each.disk_bytes(pid) for each in self._logs)
                    yield ArchiveRow(pid, exited_ns, size_bytes)

    def _on_error(self, error: Exception) -> None:
        """Reports a failure once, and sets a damaged archive aside so that a new one starts."""
        if not self._is_failing:
            _log.warning("failed to access the history of exited jobs in %s: %s", self._path, error)
        self._is_failing = True
        if getattr(error, "sqlite_errorcode", 0) in DAMAGE_CODES:
            self._disconnect()
            self._unarchived |= self.recent
            with suppress(OSError):
                self._path.replace(f"{self._path}.damaged")

    def _finish_logs(self, pid: int) -> int:
        """Lets a process's logs be packed, and returns their size."""
        total = 0
        for logs in self._logs:
            if size_bytes := logs.disk_bytes(pid):
                logs.finish(pid)
                total += size_bytes
        return total

    def _delete_logs(self, pid: int) -> None:
        for logs in self._logs:
            logs.delete(pid)
