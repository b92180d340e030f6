"""Storage faults. The files and the SQLite database are real."""

import resource
import sqlite3
from contextlib import contextmanager, nullcontext

_WORKING = nullcontext()
_UNLIMITED = resource.getrlimit(resource.RLIMIT_FSIZE)[0]


class Crash(BaseException):
    """Unwinds the engine of a node that dies in the middle of a step."""


class Disk:
    """Fails writes while it is full, and reports each commit.

    Attributes:
        is_full: whether commits fail as on a full disk, and other writes to files fail too.
        is_on_reserve: whether only commits succeed, as while the disk's reserve lasts.
        before_commit: called before a transaction becomes durable. It may raise `Crash`.
        after_commit: called after that, and before the engine knows. It may raise `Crash`.
    """

    def __init__(self, before_commit, after_commit):
        self.is_full = self.is_on_reserve = False
        disk = self

        class Connection(sqlite3.Connection):
            def execute(self, statement, parameters=()):
                if statement != "COMMIT":
                    return super().execute(statement, parameters)
                if disk.is_full:
                    error = sqlite3.OperationalError("database or disk is full")
                    error.sqlite_errorcode = sqlite3.SQLITE_FULL
                    raise error
                before_commit()
                with _file_size_limit(_UNLIMITED) if disk.is_on_reserve else _WORKING:
                    cursor = super().execute(statement)
                after_commit()
                return cursor

        self.connection_type = Connection

    @property
    def lacks_space(self):
        return self.is_full or self.is_on_reserve

    def surroundings(self):
        """Returns the context in which the machine's processes run."""
        return _file_size_limit(0) if self.lacks_space else _WORKING


class Reserve:
    """Implements `DiskReserve`. It has nothing to release, because `Disk` decides each commit."""

    is_full_only_for_jobs = False

    def __init__(self, disk):
        self._disk, self.is_full = disk, False

    def check(self):
        self.is_full = self._disk.lacks_space

    open = check

    def release(self, size_bytes):
        self.is_full = True
        return False


@contextmanager
def _file_size_limit(limit):
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
