"""Completes a killed node's segments, in a temporary copy, with the chunks in its database."""

from __future__ import annotations

import os
import shutil
from contextlib import closing, contextmanager, suppress
from itertools import dropwhile
from typing import TYPE_CHECKING

import msgspec

from maxwell.batch.audit.signed_files import RECORDS_PATH, ChangedFile, files_below
from maxwell.batch.runs.signed_results import DATABASE_PATH
from maxwell.batch.runs.temporary_space import temporary_folder, writing_temporary_files
from maxwell.batch.runs.untrusted_database import UntrustedDatabase
from maxwell.errors import ConfigError
from maxwell.records.run_directory import EVENTS_FILE, RECEIPTS_FILE, RECORDS_DIR
from maxwell.records.segments import SEAL_FILE, LogChunk, SegmentFiles, segment_name

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.records.run_files import RunFiles


@contextmanager
def whole_records(files: RunFiles) -> Generator[Path]:
    """Yields the directory of a run's records, or a copy if its node had more to write.

    Raises:
        BadReceipt: they have a link or a special file, or the database is damaged.
    """
    paths, records = list(files_below(files.path, [RECORDS_PATH])), files.path / RECORDS_PATH
    with temporary_folder("maxwell-records-") as folder:
        copy = folder / RECORDS_DIR
        try:
            if chunks := list(dropwhile(lambda one: _is_written(one, records), _chunks(files))):
                with writing_temporary_files():
                    _complete([files.path / path for path in paths], chunks, copy)
        except (ConfigError, OSError, TypeError, OverflowError, msgspec.MsgspecError) as error:
            raise ChangedFile.at(DATABASE_PATH, f"has unusable records: {error}") from error
        yield copy if chunks else records


def _chunks(files: RunFiles) -> list[LogChunk]:
    with closing(UntrustedDatabase(files, DATABASE_PATH)) as database:
        rows = database.rows("SELECT value FROM outbox ORDER BY key")
        chunks = (msgspec.json.decode(value, type=LogChunk) for (value,) in rows)
        return [chunk for chunk in chunks if chunk.is_signed]


def _is_written(chunk: LogChunk, records: Path) -> bool:
    sizes = {
        EVENTS_FILE: chunk.events_at + len("".join(chunk.lines).encode()),
        RECEIPTS_FILE: chunk.receipts_at + len(chunk.item),
        SEAL_FILE: len(chunk.seal),
    }
    segment = records / segment_name(chunk.segment)
    return all(_size(segment / name) >= size for name, size in sizes.items())


def _size(path: Path) -> int:
    with suppress(FileNotFoundError):
        return path.stat().st_size
    return 0


def _complete(paths: list[Path], chunks: list[LogChunk], copy: Path) -> None:
    """Copies the segments that the chunks change, and links to the files of the others."""
    changed = {segment_name(chunk.segment) for chunk in chunks}
    for path in paths:
        (folder := copy / path.parent.name).mkdir(parents=True, exist_ok=True)
        if folder.name in changed:
            shutil.copyfile(path, folder / path.name)
        else:
            (folder / path.name).symlink_to(path.absolute())
    writer = SegmentFiles(copy)
    try:
        for chunk in chunks:
            writer.write(chunk)
    finally:
        for descriptor in writer.take_open():
            os.close(descriptor)
