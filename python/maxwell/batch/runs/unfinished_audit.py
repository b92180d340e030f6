"""Audits a run that was interrupted before its export, by its node's databases and records."""

from __future__ import annotations

import json
import os
import shlex
import shutil
from contextlib import closing, contextmanager, suppress
from itertools import dropwhile
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.audit.recomputed_score import ScoreEvidence, audit_score
from maxwell.batch.audit.signed_files import (
    MISMATCH_CODE,
    NODE_PATHS,
    RECORDS_PATH,
    ChangedFile,
    describe_file,
    files_below,
    other_paths,
    read_score_file,
)
from maxwell.batch.audit.verify_score import LIMIT_NOTE, no_signed_tasks
from maxwell.batch.runs.export import batch_totals
from maxwell.batch.runs.node_results import NodeResults
from maxwell.batch.runs.results import RECORD_BYTES_MAX
from maxwell.batch.runs.signed_results import DATABASE_PATH, check_results, has_signed_results
from maxwell.batch.runs.temporary_space import temporary_folder, writing_temporary_files
from maxwell.batch.runs.untrusted_database import UntrustedDatabase
from maxwell.errors import BadReceipt, ConfigError
from maxwell.market.audit.node import audit_records
from maxwell.market.audit.result import Check
from maxwell.market.receipts.checkpoint import read_checkpoint
from maxwell.market.receipts.key import read_public_key
from maxwell.records.batch_run import read_batch_run
from maxwell.records.export_files import EXPORTED_PATHS, SCORE_FILE, STAGING_DIR
from maxwell.records.history import History
from maxwell.records.list_digest import describe_tasks
from maxwell.records.run_directory import (
    BATCH_FILE,
    EVENTS_FILE,
    HISTORY_FILE,
    NODE_DIR,
    RECEIPTS_FILE,
    RECORDS_DIR,
    STATUS_FILE,
    RunDirectory,
)
from maxwell.records.segments import SEAL_FILE, LogChunk, SegmentFiles, segment_name

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.batch.runs.signed_results import SignedResults
    from maxwell.market.audit.result import Audit
    from maxwell.market.receipts.checkpoint import Checkpoint
    from maxwell.records.run_files import RunFiles

UNFINISHED_NOTE: Final = (
    "the run is unfinished: it was interrupted before it wrote its files, and any tasks that were "
    "active or queued count as unscored"
)


def is_unfinished(files: RunFiles) -> bool:
    """Returns whether a run's node has signed results that were not exported.

    It waits for the node of a killed run to stop.

    Raises:
        ConfigError: MX1002 if the run is in progress.
    """
    from maxwell.batch.runs.batch_run import BatchRun

    path = files.path
    if read_batch_run(path / BATCH_FILE).node_id and BatchRun(RunDirectory(path)).is_running():
        raise ConfigError(
            f"the run in {path} is in progress",
            code="MX1002",
            hint=f"wait for it to end, or run `maxwell why --run {shlex.quote(str(path))}`",
        )
    if (path / STAGING_DIR).is_dir():  # An export was under way, and its status file comes last.
        has_export = (path / STATUS_FILE).exists()
    else:
        has_export = any((path / name).exists() for name in EXPORTED_PATHS)
    return not has_export and has_signed_results(files)


def audit_unfinished(
    files: RunFiles,
    audit: Audit,
    *,
    key: bytes | None,
    since: Checkpoint | None,
    tasks: Path | None,
) -> None:
    """Like `audit_batch`, for a run that `is_unfinished`."""
    with whole_records(files) as records:
        audit_records(records, audit, key=key, since=since)
    assert audit.key is not None, "BUG: valid records without a key"
    assert audit.checkpoint is not None, "BUG: valid records without a last statement"
    signed = check_results(files, read_public_key(audit.key))
    if signed.statement.records_end != read_checkpoint(audit.checkpoint).hash:
        raise ChangedFile.at(RECORDS_PATH, f"does not end where {DATABASE_PATH} says")
    _check_history(files, signed.history)
    _check_partial_export(files, audit.key)
    detail = (
        f"the tasks, settings, results and logs of {signed.processes:,} processes are as signed"
    )
    audit.checks.append(Check("results", detail))
    if (results := _results(files, signed)) is not None:
        with closing(results):
            _audit_score(results, signed, audit, tasks)
    if tasks is not None and audit.score is None:
        raise no_signed_tasks(files.path)
    checked = [HISTORY_FILE, DATABASE_PATH, f"{DATABASE_PATH}-wal", *NODE_PATHS]
    audit.unchecked = other_paths(files.path, checked)
    audit.notes += [UNFINISHED_NOTE, LIMIT_NOTE]


def _results(files: RunFiles, signed: SignedResults) -> NodeResults | None:
    """Returns None if the node has accepted no batch, and no single job has exited."""
    try:
        name = read_batch_run(files.path / BATCH_FILE).name
        return NodeResults(files, NODE_DIR, name, is_signed_only=True)
    except ConfigError as error:
        if signed.history is None:
            return None
        raise BadReceipt(error.message, code=MISMATCH_CODE) from error


def _audit_score(
    results: NodeResults, signed: SignedResults, audit: Audit, tasks: Path | None
) -> None:
    status = results.status.process
    if not (progress := status.batch):
        if signed.history is not None:
            raise ChangedFile.at(BATCH_FILE, "does not name the batch that was signed")
        return
    rows = ([values[column] for column in progress.columns] for values in results.rows())
    evidence = ScoreEvidence(
        name=status.name,
        signed_unix_ns=signed.statement.signed_unix_ns,
        maxwell=signed.statement.maxwell,
        totals=batch_totals(status, str(describe_tasks(progress.columns, rows)["sha256"])),
        progress=progress,
        tasks=results.tasks,
        history=msgspec.json.decode(signed.history or b"{}", type=History),
        models=status.models,
        is_exported=False,
    )
    audit_score(evidence, audit, tasks)


def _check_history(files: RunFiles, signed: bytes | None) -> None:
    """Allows later entries, which a command writes before its node accepts them."""
    if signed is None:
        return
    try:
        runs = json.loads(signed)["runs"]
        found = json.loads(files.read(HISTORY_FILE, RECORD_BYTES_MAX) or b"")["runs"][: len(runs)]
    except (ConfigError, ValueError, RecursionError, LookupError, TypeError) as error:
        raise ChangedFile.at(HISTORY_FILE, f"cannot be checked: {error}") from error
    if found != runs:
        raise ChangedFile.at(HISTORY_FILE, "has changed since it was signed")


def _check_partial_export(files: RunFiles, key: str) -> None:
    """Checks the files of an export that was being put in place, or removed."""
    if not (paths := set(files_below(files.path, EXPORTED_PATHS)) - {SCORE_FILE}):
        return
    statement = read_score_file(files)
    signed = statement.files if statement and statement.public_key == read_public_key(key) else []
    for path in sorted(paths):
        if describe_file(files, path) not in signed:
            raise ChangedFile.at(path, "has changed since the score was signed")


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
    """Returns the pieces of receipts that the node has committed, but may not have written out."""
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
