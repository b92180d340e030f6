"""Audits a batch's run directory by its export or, if it has none, by its node's databases."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.audit.verify_score import audit_batch
from maxwell.errors import BadReceipt
from maxwell.market.audit.result import Audit, Violation
from maxwell.records.run_directory import BATCH_FILE, STATUS_FILE
from maxwell.records.run_files import RunFiles

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.market.receipts.checkpoint import Checkpoint


def audit_run(
    path: Path,
    *,
    key: bytes | None = None,
    since: Checkpoint | None = None,
    tasks: Path | None = None,
) -> Audit:
    """Implements `maxwell.audit.run.audit_folder` for the directory of a batch."""
    audit = Audit(folder=str(path), pinned=key is not None)
    try:
        _check(path, audit, key=key, since=since, tasks=tasks)
    except BadReceipt as error:
        audit.violation, audit.score = Violation(error.code, error.message), None
    return audit


def _check(
    path: Path, audit: Audit, *, key: bytes | None, since: Checkpoint | None, tasks: Path | None
) -> None:
    if (path / BATCH_FILE).is_file() and not (path / STATUS_FILE).exists():
        from maxwell.batch.runs.unfinished_audit import audit_unfinished, is_unfinished

        with RunFiles(path) as files:
            if is_unfinished(files):
                return audit_unfinished(files, audit, key=key, since=since, tasks=tasks)
    return audit_batch(path, audit, key=key, since=since, tasks=tasks)
