"""Implements `maxwell audit` for a batch's run directory.

The *records* are the node's chain of signed receipts. The *statement*, in `SCORE_FILE`, signs the
totals and a digest of each result file. A *shared copy* has a statement, but no records.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.batch.audit.recomputed_score import ScoreEvidence, audit_score
from maxwell.batch.audit.signed_files import (
    COVERED_PATHS,
    RECORDS_PATH,
    ChangedFile,
    check_files,
    files_below,
    other_paths,
    read_score_file,
)
from maxwell.errors import BadReceipt, ConfigError
from maxwell.market.audit.node import audit_records
from maxwell.market.audit.result import Check
from maxwell.market.receipts.key import format_public_key
from maxwell.records.api.models import BatchProgress
from maxwell.records.batch_run import BatchRunFile
from maxwell.records.export_files import SCORE_FILE
from maxwell.records.history import History
from maxwell.records.model_bill import ModelBill
from maxwell.records.run_directory import BATCH_FILE, HISTORY_FILE, STATUS_FILE, TASKS_FILE
from maxwell.records.run_files import RunFiles
from maxwell.records.segments import list_segments
from maxwell.records.task_results import Task
from maxwell.records.withheld import Withheld

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from maxwell.market.audit.result import Audit
    from maxwell.market.receipts.checkpoint import Checkpoint
    from maxwell.market.receipts.score_statement import BatchTotals, ScoreStatement

LIMIT_NOTE: Final = (
    "this shows what the key's owner signed; it proves neither an honest operator nor a right judge"
)
UNSIGNED_NOTE: Final = (
    "the score is unsigned, as in any run of a release up to 0.5.0, so results, answers and judges "
    "were not checked"
)
_RECORD_BYTES_MAX: Final = 16 << 20
"""The limit of a saved run's reader, for a file's only record and for each line."""
_READ_ERRORS: Final = (ConfigError, OSError, ValueError, RecursionError, msgspec.MsgspecError)


class _Batch(msgspec.Struct, frozen=True):
    batch: BatchProgress
    models: tuple[ModelBill, ...] = ()


class _Status(msgspec.Struct, frozen=True):
    """The part of a run's status that an audit shows."""

    process: _Batch


class _Copy(msgspec.Struct, frozen=True):
    """The part of a status that says what a run or its copy lacks."""

    withheld: Withheld | None = None
    is_finished: bool = True
    lost_outputs: int = 0


def is_batch_directory(path: Path) -> bool:
    """Returns whether a directory has the saved state of a batch, or a part of its export."""
    is_exported = (path / SCORE_FILE).exists() or (path / STATUS_FILE).exists()
    return is_exported or bool(list_segments(path / RECORDS_PATH))


def audit_batch(
    path: Path,
    audit: Audit,
    *,
    key: bytes | None,
    since: Checkpoint | None,
    tasks: Path | None = None,
) -> None:
    """Verifies a batch's run directory and adds the results to `audit`.

    Raises:
        BadReceipt: on the first violation.
        ConfigError: if `tasks` cannot be read, or the run has no signed tasks to compare it with.
    """
    with RunFiles(path) as files:
        if list(files_below(path, [RECORDS_PATH])):  # This also refuses links and special files.
            has_score = audit_records(path / RECORDS_PATH, audit, key=key, since=since)
            statement = read_score_file(files)
        else:
            has_score, statement = True, _statement_of_copy(files, audit, key=key, since=since)
        if statement is not None:
            _audit_score(files, statement, audit, tasks)
        elif has_score:
            raise missing_score()
        else:
            audit.unchecked = other_paths(path, [RECORDS_PATH])
            audit.notes.append(UNSIGNED_NOTE)
    if tasks is not None and audit.score is None:
        raise no_signed_tasks(path)


def _statement_of_copy(
    files: RunFiles, audit: Audit, *, key: bytes | None, since: Checkpoint | None
) -> ScoreStatement:
    """Only a shared copy has no records, and then its statement lists none."""
    if (statement := read_score_file(files)) is None:
        raise ChangedFile.at(SCORE_FILE, f"is missing, and so is {RECORDS_PATH}")
    if any(one.path.startswith(f"{RECORDS_PATH}/") for one in statement.files):
        raise ChangedFile.at(RECORDS_PATH, "is missing")
    if since is not None:
        raise ConfigError(
            f"checkpoints require a node's records, but {files.path} is a shared copy",
            code="MX1002",
        )
    audit.key = format_public_key(statement.public_key)
    if key not in (None, statement.public_key):
        expected = format_public_key(key or b"")
        raise BadReceipt(f"{SCORE_FILE} was signed with {audit.key}, not {expected}", code="MX1605")
    audit.checks.append(audit.key_check())
    return statement


def no_signed_tasks(path: Path) -> ConfigError:
    return ConfigError(
        f"--tasks requires a batch with a signed score, but {path} has none",
        code="MX1002",
        hint="omit --tasks to audit its receipts",
    )


def _audit_score(
    files: RunFiles, statement: ScoreStatement, audit: Audit, tasks: Path | None
) -> None:
    if (signer := format_public_key(statement.public_key)) != audit.key:
        raise BadReceipt(f"{SCORE_FILE} was signed with {signer}, not {audit.key}", code="MX1605")
    check_signed_run(files, statement)
    copy = _decoded(files, STATUS_FILE, _Copy) if _is_signed(STATUS_FILE, statement) else _Copy()
    audit.withheld = copy.withheld
    kinds = "results and logs" if audit.withheld else "results, logs and records"
    audit.checks.append(Check("files", f"{len(statement.files):,} {kinds} match {SCORE_FILE}"))
    if statement.totals is not None:
        audit_score(_evidence(files, statement, statement.totals), audit, tasks)
    if audit.score is not None and not copy.is_finished:
        audit.score = msgspec.structs.replace(audit.score, is_finished=False)
        audit.notes.append("the run was killed, so its active and queued tasks are unscored")
    if copy.lost_outputs:
        audit.notes.append(f"the output of {copy.lost_outputs:,} of the tasks was lost or deleted")
    audit.unchecked = other_paths(files.path, [SCORE_FILE, *COVERED_PATHS])
    if audit.withheld is not None:
        parts = filter(None, (audit.withheld.text, "the node's receipts"))
        audit.notes.append(f"this shared copy withholds {', and '.join(parts)}")
    audit.notes.append(LIMIT_NOTE)


def _is_signed(path: str, statement: ScoreStatement) -> bool:
    return any(file.path == path for file in statement.files)


def missing_score() -> BadReceipt:
    return ChangedFile.at(SCORE_FILE, "is missing, but the receipts show that the score was signed")


def check_signed_run(files: RunFiles, statement: ScoreStatement) -> None:
    """Raises `BadReceipt` unless a run directory has the name and the files that were signed."""
    marker = _decoded(files, BATCH_FILE, BatchRunFile)
    try:
        _check_origin(files, statement)
        check_files(files, statement.files, COVERED_PATHS)
    except ChangedFile as error:
        message = error.message + _owner_text(files, error.path)
        if marker.node_id:
            message += f"; {BATCH_FILE} says that the run is active, or has yet to be saved"
        raise BadReceipt(message, code=error.code) from error
    if marker.name != statement.name:
        raise ChangedFile.at(
            BATCH_FILE, f"names {marker.name!r}, but {statement.name!r} was signed"
        )


def _check_origin(files: RunFiles, statement: ScoreStatement) -> None:
    """Blames the statement for a difference in the records, which have their own signatures."""
    records = [file for file in statement.files if file.path.startswith(f"{RECORDS_PATH}/")]
    try:
        check_files(files, records, [RECORDS_PATH])
    except ChangedFile as error:
        raise BadReceipt(
            f"{SCORE_FILE} belongs to another run or another save, or the records are altered: "
            f"{error.message}",
            code="MX1609",
        ) from error


def _owner_text(files: RunFiles, path: str) -> str:
    """Names the task to which a log belongs, if there is one."""
    number = path.rpartition("/")[2].partition(".")[0]
    try:
        for task in _tasks(files) if number.isdecimal() else ():
            if number in map(str, task.result.pids):
                return f" (a log of {task.name!r})"
    except BadReceipt:
        return ""
    return ""


def _evidence(files: RunFiles, statement: ScoreStatement, totals: BatchTotals) -> ScoreEvidence:
    history = History()
    if _is_signed(HISTORY_FILE, statement):
        history = _decoded(files, HISTORY_FILE, History)
    status = _decoded(files, STATUS_FILE, _Status).process
    return ScoreEvidence(
        name=statement.name,
        signed_unix_ns=statement.signed_unix_ns,
        maxwell=statement.maxwell,
        totals=totals,
        progress=status.batch,
        models=status.models,
        tasks=partial(_tasks, files),
        history=history,
    )


def _tasks(files: RunFiles) -> Iterator[Task]:
    decoder = msgspec.json.Decoder(Task)
    try:
        with files.require(TASKS_FILE) as file:
            while line := file.readline(_RECORD_BYTES_MAX):
                yield decoder.decode(line)
    except _READ_ERRORS as error:
        raise ChangedFile.at(TASKS_FILE, f"cannot be checked: {error}") from error


def _decoded[T](files: RunFiles, name: str, kind: type[T]) -> T:
    try:
        with files.require(name, _RECORD_BYTES_MAX) as file:
            return msgspec.json.decode(file.read(), type=kind)
    except _READ_ERRORS as error:
        raise ChangedFile.at(name, f"cannot be checked: {error}") from error
