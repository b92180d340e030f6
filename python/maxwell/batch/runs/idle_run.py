"""Recognizes a `resume` or a `retry` that has nothing to do, without starting the run's node."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from maxwell.batch.audit.signed_files import read_score_file
from maxwell.batch.core.versions import TrackedCode
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.batch.runs.signed_settings import SETTINGS_FILE, checked_settings
from maxwell.batch.runs.untrusted_database import UntrustedDatabase
from maxwell.client.next_run import NextRunRequest
from maxwell.config.tasks import TaskTemplate
from maxwell.errors import MaxwellError
from maxwell.records.api.models import Submission
from maxwell.records.api.state_dir import DATABASE_FILE, SCORE_MARK_FILE
from maxwell.records.batch_run import read_batch_run
from maxwell.records.export_files import EXPORTED_PATHS, RESULTS_FILE, SOLVED_PLOT_FILE
from maxwell.records.run_directory import BATCH_FILE, HISTORY_FILE, NODE_DIR, STATUS_FILE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.records.task_results import Command


class _BatchRecord(msgspec.Struct):
    """The part of a node's `BatchRecord` that describes the judge."""

    submission: str
    tasks: TaskTemplate | None
    code: TrackedCode | None = None


def is_idle(path: Path, command: Command, terms: Mapping[str, Any]) -> bool:
    """Returns whether a finished run certainly has no work. In any doubt, its node decides.

    Raises:
        ConfigError: an option is invalid, or this user's key has not signed the run's settings.
    """
    file = read_batch_run(path / BATCH_FILE)
    if file.node_id or not all(os.path.isfile(path / p) for p in (SETTINGS_FILE, STATUS_FILE)):
        return False
    checked_settings(path, file)
    try:
        run = SavedRun(path)
    except MaxwellError:
        return False  # The node's databases replace a damaged export.
    with run:
        status = run.status.process
        if not (status.batch and _has_whole_export(run)) or run.status.lost_outputs:
            return False
        without_code = replace(status, batch=replace(status.batch, code=None))
        if NextRunRequest(command, without_code, terms).may_have_work():
            return False
        return not status.batch.has_judge_files or (not terms.get("env") and _has_same_judge(run))


def _has_whole_export(run: SavedRun) -> bool:
    """Otherwise, the end of the next run writes the export again."""
    path = run.files.path
    if not (path / NODE_DIR / SCORE_MARK_FILE).exists():
        return all(os.path.isfile(path / name) for name in (RESULTS_FILE, SOLVED_PLOT_FILE))
    try:
        score = read_score_file(run.files)
        return score is not None and all(
            os.path.getsize(path / file.path) == file.size
            for file in score.files
            if file.path in (*EXPORTED_PATHS, HISTORY_FILE)
        )
    except OSError, MaxwellError:
        return False


def _has_same_judge(run: SavedRun) -> bool:
    from maxwell.batch.code_checks import CodeChange
    from maxwell.batch.code_digests import file_digest, found_code
    from maxwell.config.parse import parse_fleet
    from maxwell.config.table_reader import Source

    try:
        with closing(UntrustedDatabase(run.files, f"{NODE_DIR}/{DATABASE_FILE}")) as database:
            row = database.row("SELECT value FROM batch_records WHERE key = ?", run.name)
        record = msgspec.json.decode(row[0] if row else b"", type=_BatchRecord)
        work = msgspec.json.decode(record.submission, type=Submission)
        process = (work.process or {}) | {"account": "any"}
        tables = {"account": [{"name": "any"}], "process": [process]}
        fleet = parse_fleet(tables, Path(work.folder), source=Source("run"), use="submission")
    except MaxwellError, TypeError, msgspec.MsgspecError:
        return False
    judge = record.code and record.code.judge
    if judge and judge.function_sha256:
        return False  # The names of its files are in the function, which only a node unpacks.
    # Without the rows, `found_code` omits the files of which each task has its own.
    if judge and any(file_digest(path) != known for path, known in judge.inputs.items()):
        return False
    found = found_code(fleet.processes[0], record.tasks, watched_rows=list)
    return not CodeChange(record.code, found).has_new_judge
