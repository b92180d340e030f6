"""Storage faults. The files and the SQLite database are real."""

import resource
import sqlite3
from contextlib import contextmanager, nullcontext

_WORKING = nullcontext()


class Crash(BaseException):
    """Unwinds the engine of a node that dies in the middle of a step."""


class Disk:
    """Fails writes while it is full, and reports each commit.

    Attributes:
        is_full: whether commits fail as on a full disk, and other writes to files fail too.
        before_commit: called before a transaction becomes durable. It may raise `Crash`.
        after_commit: called after that, and before the engine knows. It may raise `Crash`.
    """

    def __init__(self, before_commit, after_commit):
        self.is_full = False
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
                cursor = super().execute(statement)
                after_commit()
                return cursor

        self.connection_type = Connection

    def surroundings(self):
        """Returns the context in which the machine's processes run."""
        return _without_space() if self.is_full else _WORKING


@contextmanager
def _without_space():
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
