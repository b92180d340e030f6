"""Explains the failure of a judged job's process for lack of a file."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from msgspec.structs import replace

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.exit_status import ExitStatus


def with_missing_file(entry: ProcessEntry, status: ExitStatus, output: bytes) -> ExitStatus:
    """Changes the error of a command or judge whose `output` names a file that it lacks."""
    job = entry.config
    is_judge = entry.job.judged_exit is not None
    may_lack_file = bool(status.error) if is_judge else job.confine
    if not (job.judge and job.judge_folder and may_lack_file):
        return status
    from maxwell.runtimes.command.own_files.missing import lacks_work, missing_file, skipped_file
    from maxwell.runtimes.command.own_files.ownership import Ownership

    text = output.decode(errors="replace")
    files = Ownership(job)
    if is_judge and lacks_work(files, status.error or ""):
        return replace(status, error_kind="work")
    if not job.confine:
        return status
    missing = missing_file(files, status.error or "", text, is_judge=is_judge)
    if missing is None and not is_judge:
        missing = skipped_file(files, text)
    if missing is None:
        return status
    if missing.is_hidden:
        return status if is_judge else replace(status, error_kind="hidden")
    name = shlex.quote(str(missing.path))
    if not is_judge:
        error = f"its sandbox lacks {name}; show it with --dir {shlex.quote(f'{missing.path}:ro')}"
        return replace(status, error=error, error_kind="file", missing_file=str(missing.path))
    error = f"its sandbox lacks {name}; name it in --judge, or show it to the job too with --dir"
    reason = "its judge gave no verdict"
    return replace(status, outcome="trapped", cause="judge_failed", reason=reason, error=error)
