"""Queries the SQLite file of a stopped node, which anyone may have crafted."""

from __future__ import annotations

import os
import shutil
import sqlite3
from contextlib import ExitStack, closing, nullcontext
from operator import length_hint
from typing import TYPE_CHECKING, Any, BinaryIO, Final

from maxwell.batch.runs.results import RECORD_BYTES_MAX
from maxwell.batch.runs.temporary_space import temporary_folder, writing_temporary_files

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from maxwell.errors import ConfigError
    from maxwell.records.run_files import RunFiles

_COPY_BYTES_MAX: Final = 4 << 30
"""Several times the database of the largest batch."""
_LOG_SUFFIXES: Final = ("-wal", "-journal")
_STEPS_PER_ROW_MAX: Final = 100_000
"""Instructions of SQLite. Every query follows an index, and needs a few dozen for each row."""


class UntrustedDatabase:
    """A read-only connection that evaluates no function or view, and bounds each query.

    SQLite must not see the file's neighbours: it would write to them, and a crafted journal can
    make it delete any file. So a killed node's file is copied, once for all users of `files`.

    Raises:
        ConfigError: MX1002 if the file is missing or damaged.
        NodeError: MX2007 if the temporary directory has no room for the copy.
    """

    def __init__(self, files: RunFiles, name: str) -> None:
        self._files = files
        self.name: Final = name
        self._size_bytes = 0
        self._rows_read = 0
        self._rows_at_last_check = -1
        with ExitStack() as stack:
            try:
                self._connection = stack.enter_context(closing(self._connect()))
                with writing_temporary_files() if name in files.copies else nullcontext():
                    self._restrict()  # The first query recovers a copy.
            except (OSError, ValueError, sqlite3.Error) as error:
                raise files.error(name, error) from error
            self._resources = stack.pop_all()

    def close(self) -> None:
        self._resources.close()

    def rows(self, query: str, *values: int | str) -> Iterator[tuple[Any, ...]]:
        """Yields the rows of a query. The caller must bound their number."""
        bytes_left = self._size_bytes  # Crafted rows can all share one large value.
        try:
            for row in self._connection.execute(query, values):
                self._rows_read += 1
                bytes_left -= sum(map(length_hint, row))
                if bytes_left < 0:
                    raise self._files.error(self.name, "its rows are larger than the file")
                yield row
        except (ValueError, MemoryError, sqlite3.Error) as error:
            raise self._files.error(self.name, error) from error
        self._rows_read += 1

    def row(self, query: str, *values: int | str) -> tuple[Any, ...] | None:
        """Returns the first row of a query, if it has one."""
        return next(self.rows(query, *values), None)

    def error(self, problem: object) -> ConfigError:
        """Returns the error for content that is invalid."""
        return self._files.error(self.name, problem)

    def _connect(self) -> sqlite3.Connection:
        logs = {suffix: _size_of(self._files.open(self.name + suffix)) for suffix in _LOG_SUFFIXES}
        self._size_bytes = _size_of(self._files.require(self.name)) + sum(logs.values())
        if suffixes := [suffix for suffix, size in logs.items() if size]:  # The node was killed.
            if self.name not in self._files.copies:
                with writing_temporary_files():
                    self._files.copies[self.name] = self._copy(suffixes)
            return sqlite3.connect(self._files.copies[self.name])
        uri = (self._files.path / self.name).absolute().as_uri()
        return sqlite3.connect(f"{uri}?mode=ro&immutable=1", uri=True)

    def _copy(self, suffixes: list[str]) -> Path:
        folder = self._files.cleanup.enter_context(temporary_folder("maxwell-run-"))
        for suffix in ("", *suffixes):
            with (
                self._files.require(self.name + suffix, _COPY_BYTES_MAX) as source,
                (folder / f"db{suffix}").open("xb") as target,
            ):
                shutil.copyfileobj(source, target)
                if suffix == "-journal":  # SQLite would delete a file that its last bytes name.
                    target.write(bytes(16))
        return folder / "db"

    def _restrict(self) -> None:
        connection = self._connection
        connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, RECORD_BYTES_MAX)
        connection.set_progress_handler(self._is_stuck, _STEPS_PER_ROW_MAX)
        for setting in ("trusted_schema = OFF", "cell_size_check = ON", "temp_store = MEMORY"):
            connection.execute(f"PRAGMA {setting}")
        for (text,) in connection.execute("SELECT sql FROM sqlite_schema WHERE sql NOT NULL"):
            if not _is_plain_definition(text):
                raise ValueError("it is not the database of a node")
        connection.set_authorizer(_authorize)

    def _is_stuck(self) -> bool:
        """Returns whether the instructions since the last call have produced no row."""
        is_stuck = self._rows_read == self._rows_at_last_check
        self._rows_at_last_check = self._rows_read
        return is_stuck


def _size_of(file: BinaryIO | None) -> int:
    """Closes a file, and returns its size; 0 if there is none."""
    if file is None:
        return 0
    with file:
        return os.fstat(file.fileno()).st_size


def _is_plain_definition(text: object) -> bool:
    """Rejects views, triggers, virtual tables and computed columns, all of which hold code."""
    if not isinstance(text, str) or not text.startswith(("CREATE TABLE ", "CREATE INDEX ")):
        return False
    return text.count("(") == 1


def _authorize(action: int, *_: str | None) -> int:
    is_read = action in (sqlite3.SQLITE_SELECT, sqlite3.SQLITE_READ, sqlite3.SQLITE_PRAGMA)
    return sqlite3.SQLITE_OK if is_read else sqlite3.SQLITE_DENY
