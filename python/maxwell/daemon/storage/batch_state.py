"""The persisted state of a batch, whose size does not depend on the number of queued jobs."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec

from maxwell.api.abridged_text import TEXT_BYTES_MAX
from maxwell.api.models import BatchProgress, Process
from maxwell.config.schema import ProcessConfig
from maxwell.daemon.storage.process_status_views import command_line
from maxwell.records.exit_causes import Cancellation
from maxwell.records.model_bill import Bill, ModelBill

FAILED_INDEXES_MAX: Final = 1_000
"""Number of failed jobs whose indexes are recorded. The cursor is rewritten after every job."""
WARNINGS_MAX: Final = 10
"""Number of job warnings that a batch reports; the rest are counted."""


class BatchTemplate(msgspec.Struct, frozen=True):
    """The part of a batch that is written once."""

    config: ProcessConfig
    folder: Path
    submitted_s: float
    cluster_job: str = ""
    """See `Submit.cluster_job`."""
    warnings: tuple[str, ...] = ()
    vm_backend: str = ""
    fleet_warnings: tuple[str, ...] = ()


class BatchCursor(msgspec.Struct):
    """The progress of a batch. It is committed together with each job start and exit."""

    last_index: int = 0
    """The index of the last job that left the queue."""
    active: set[int] = set()
    succeeded: int = 0
    failed: int = 0
    failed_indexes: list[int] = []
    energy_uj: int = 0
    used_uj: int = 0
    paid_credits: int = 0
    earned_credits: int = 0
    cancellation: Cancellation | None = None
    warnings: list[str] = []
    omitted_warnings: int = 0
    models: tuple[ModelBill, ...] = ()
    """The model calls of the jobs that will not restart."""

    def add_warnings(self, exited: Process, template: BatchTemplate) -> None:
        """Records a job's warnings, except for those that the batch already reports."""
        for warning in exited.warnings:
            if warning in template.warnings or warning in self.warnings:
                continue
            if len(self.warnings) < WARNINGS_MAX:
                self.warnings.append(warning)
            else:
                self.omitted_warnings += 1

    def add_attempt(self, exited: Process) -> None:
        """Adds the usage of one attempt to the batch's totals."""
        self.energy_uj += exited.energy_uj
        self.paid_credits += exited.paid_credits
        self.earned_credits += exited.earned_credits

    def finish(self, index: int, exited: Process | None) -> None:
        """Frees the slot of a job that will not restart. A job without a status has failed."""
        self.active.remove(index)
        self.used_uj += 0 if exited is None else exited.used_uj
        if exited is not None and exited.models:
            self.models = tuple(Bill((*self.models, *exited.models)).models())
        if exited is not None and exited.outcome == "finished" and not exited.exit_code:
            self.succeeded += 1
            return
        self.failed += 1
        if len(self.failed_indexes) < FAILED_INDEXES_MAX:
            self.failed_indexes.append(index)


def batch_status(
    number: int,
    template: BatchTemplate,
    cursor: BatchCursor,
    wall_s: float,
    bytes_max: int = TEXT_BYTES_MAX,
) -> Process:
    """Returns a batch's status as an API model, with a command line of at most `bytes_max`."""
    config = template.config
    unstarted = config.count - cursor.last_index
    queued = 0 if cursor.cancellation else unstarted
    outcome = reason = cause = None
    if not (queued or cursor.active):
        outcome, reason, cause = cursor.cancellation or ("finished", None, "exited")
    submitted_at = datetime.fromtimestamp(template.submitted_s, UTC)
    warnings = (*template.warnings, *cursor.warnings)
    if cursor.omitted_warnings:
        warnings += (f"job warnings not shown: {cursor.omitted_warnings:,}",)
    what, quoted = command_line(config, bytes_max)
    return Process(
        name=config.name,
        pid=number,
        account=config.account,
        state="dead" if outcome else "running" if cursor.last_index else "pending",
        kind="command" if config.command else "module",
        what=what,
        quoted=quoted,
        submitted_at=submitted_at.isoformat(timespec="seconds"),
        age_ms=max(0, int((wall_s - template.submitted_s) * 1_000)),
        balance_credits=0,
        paid_credits=cursor.paid_credits,
        earned_credits=cursor.earned_credits,
        energy_uj=cursor.energy_uj,
        used_uj=cursor.used_uj,
        models=cursor.models,
        power_mw=0,
        bid_ppm=0,
        price_ppm=0,
        memory_bytes=0,
        outcome=outcome,
        cause=cause,
        reason=reason,
        exit_code=min(cursor.failed, 1) if outcome == "finished" else None,
        warnings=warnings,
        fleet_warnings=template.fleet_warnings,
        image=(config.image or "default") if config.vm else "",
        vm_backend=template.vm_backend,
        directory_id=config.directory_id,
        batch=BatchProgress(
            count=config.count,
            parallel=config.parallel or config.count,
            queued=queued,
            active=len(cursor.active),
            succeeded=cursor.succeeded,
            failed=cursor.failed,
            cancelled=unstarted - queued,
            failed_indexes=tuple(sorted(cursor.failed_indexes)),
        ),
    )
