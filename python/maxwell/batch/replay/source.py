"""Opens the run that is to be replayed, and decides whether its replies are the user's own."""

from __future__ import annotations

import hashlib
import os
import shlex
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from maxwell.batch.publishing.publication import history_entries
from maxwell.batch.runs.reading import read_run
from maxwell.batch.runs.results import RECORD_BYTES_MAX
from maxwell.batch.runs.run_audit import audit_run
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.batch.runs.signed_settings import checked_settings
from maxwell.config.replay_source import RUN_NAME_LENGTH_MAX, ReplaySource
from maxwell.errors import BadReceipt, ConfigError
from maxwell.market.receipts.key import format_public_key, run_signer
from maxwell.market.receipts.score_statement import SCORE_BYTES_MAX
from maxwell.records.batch_run import read_batch_run
from maxwell.records.export_files import SCORE_FILE
from maxwell.records.run_directory import BATCH_FILE, HISTORY_FILE
from maxwell.util.printable_text import escaped, masked

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.market.audit.result import Audit
    from maxwell.records.api.models import BatchProgress
    from maxwell.records.history import HistoryEntry


class SourceRun(NamedTuple):
    """An open run that has passed its audit."""

    saved: SavedRun
    progress: BatchProgress
    history: list[HistoryEntry]
    identity: ReplaySource
    tasks_sha256: str
    """The signed digest of its task list; empty if its score is unsigned."""


@contextmanager
def open_source(path: Path) -> Generator[SourceRun]:
    """Yields a finished run, a killed one or a shared copy.

    Raises:
        ConfigError: MX1002 if the directory has no batch, MX1009 if that is still running.
        BadReceipt: if it is not as it was signed.
    """
    if not (path / BATCH_FILE).is_file():
        problem = "is not the directory of a batch" if path.exists() else "does not exist"
        raise ConfigError(
            f"replay: {path} {problem}",
            code="MX1002",
            hint="pass a directory of `maxwell run --tasks`, or of `maxwell report --share`",
        )
    with read_run(path) as saved:
        if not isinstance(saved, SavedRun):
            raise replay_error(f"the run in {path} is still running", "wait for it, or stop it")
        audit = _passed_audit(path)
        progress = saved.status.process.batch
        if not (progress and progress.columns):
            raise replay_error(f"the run in {path} has no task list", "replay a run of --tasks")
        has_foreign_source = progress.replay is not None and progress.replay.is_foreign
        score = saved.files.read(SCORE_FILE, SCORE_BYTES_MAX)
        identity = ReplaySource(
            run=_name_of(path),
            score_sha256="" if score is None else hashlib.sha256(score).hexdigest(),
            is_foreign=has_foreign_source or not _is_own(saved, audit),
        )
        history = history_entries(saved.files.read(HISTORY_FILE, RECORD_BYTES_MAX))
        tasks_sha256 = audit.score.tasks_sha256 if audit.score else ""
        yield SourceRun(saved, progress, history, identity, tasks_sha256)


def replay_error(text: str, hint: str) -> ConfigError:
    return ConfigError(f"replay: {text}", code="MX1009", hint=hint)


def _passed_audit(path: Path) -> Audit:
    audit = audit_run(path)
    if audit.violation is not None:
        raise BadReceipt(
            f"replay: the run in {path} fails its audit: {escaped(audit.violation.message)}",
            code=audit.violation.code,
            hint=f"get an unchanged copy; `maxwell audit {shlex.quote(str(path))}` checks one",
        )
    return audit


def _is_own(saved: SavedRun, audit: Audit) -> bool:
    """A shared copy never is, because the user's key also signs a copy of someone else's copy."""
    if saved.status.withheld is not None:
        return False
    signer, is_temporary = run_signer()
    if not is_temporary:
        return audit.score is not None and audit.key == format_public_key(signer.public_key)
    try:  # Without a lasting key, only the settings are signed.
        checked_settings(saved.files.path, read_batch_run(saved.files.path / BATCH_FILE))
    except ConfigError:
        return False
    return True


def _name_of(path: Path) -> str:
    name = os.path.basename(os.path.abspath(path))
    return masked(name)[:RUN_NAME_LENGTH_MAX]
