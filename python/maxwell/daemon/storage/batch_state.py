"""The persisted state of a batch, whose size does not depend on the number of queued jobs."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.api.abridged_text import TEXT_BYTES_MAX
from maxwell.api.models import BatchProgress, Process
from maxwell.config.batches import member_name
from maxwell.config.schema import ProcessConfig
from maxwell.config.tasks import TaskTemplate
from maxwell.daemon.storage.node_tallies import NodeTally, avoided_nodes
from maxwell.daemon.storage.process_status_views import command_line
from maxwell.daemon.storage.step_totals import StepTotals, extended_curve
from maxwell.file_trees.write_back.report import RENAMED
from maxwell.records.exit_causes import Cancellation
from maxwell.records.model_bill import NO_CALLS_WARNING, Bill, ModelBill, total
from maxwell.records.task_results import CurvePoint

if TYPE_CHECKING:
    from maxwell.records.task_results import TaskResult

FAILED_INDEXES_MAX: Final = 1_000
"""Number of failed jobs whose indexes are recorded. The cursor is rewritten after every job."""
FAILURE_GROUPS_MAX: Final = 20
OTHER_FAILURES: Final = "other reasons"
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
    tasks: TaskTemplate | None = None

    @property
    def submitted_at(self) -> str:
        return datetime.fromtimestamp(self.submitted_s, UTC).isoformat(timespec="seconds")

    def is_same_batch(self, namesake: BatchTemplate | None) -> bool:
        """Returns whether both come from one submission, although their totals may differ."""
        return namesake is not None and namesake.submitted_s == self.submitted_s

    @property
    def heeds_blockers(self) -> bool:
        """Whether a model call that fails for a reason that all jobs share ends the batch."""
        config = self.config
        return (
            bool(self.tasks or config.failures_max) or config.total_spend_max_microusd is not None
        )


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
    skipped: int = 0
    """The tasks after `last_index` that a retry leaves out: successes and `provisional` ones."""
    earlier_successes: int = 0
    failures_in_row: int = 0
    failures: dict[str, int] = {}
    """The number of failed jobs by reason."""
    delays_ns: dict[str, int] = {}
    paying_tasks: int = 0
    """The jobs that have ended, other than for a blocked call, and whose calls cost anything."""
    bits_q32: int = 0
    total_spent_microusd: int = 0
    """What counted against the total when the batch finished."""
    provisional: int = 0
    """The failed jobs that may yet turn out to have succeeded, when a node returns."""
    earlier_truncated: int = 0
    """The cut replies in `models` that precede the latest retry."""
    steps: tuple[StepTotals, ...] = ()
    """Empty unless the batch escalates."""
    requeued: int = 0
    """The tasks up to `last_index` that wait for another attempt."""
    curve: tuple[CurvePoint, ...] = ()
    nodes: dict[str, NodeTally] = {}
    silent: dict[int, str] = {}
    """The node of each `provisional` job that may still be running, by index."""
    has_charges: bool = False
    """Whether `TaskStore.charges` has every attempt, which needs all nodes to be upgraded."""
    no_calls_warning: str = ""
    """That of a failed job. It applies only if the batch ends without any model call."""

    @property
    def position(self) -> int:
        """A number that grows whenever a job leaves the queue."""
        ended = sum(step.result.attempts for step in self.steps)
        return ended + len(self.active) if self.steps else self.last_index

    def describe_silent(self, batch: str) -> str:
        """Names the jobs that may still be running, and their nodes."""
        jobs = ", ".join(member_name(batch, index) for index in sorted(self.silent))
        nodes = " or ".join(sorted({*self.silent.values()}))
        return f"node {nodes} is down, but may still be running {jobs}"

    def unstarted(self, count: int) -> int:
        """Returns the number of tasks that are queued or cancelled."""
        return count - self.last_index - self.skipped + self.requeued

    def for_retry(self) -> BatchCursor:
        """Returns the progress from which a retry starts: the usage and the successes."""
        return replace(
            self, last_index=0, active=set(), failed=0, failed_indexes=[], cancellation=None,
            warnings=[], omitted_warnings=0, skipped=self.succeeded,
            earlier_successes=self.succeeded, failures_in_row=0, failures={},
            earlier_truncated=total(self.models).truncated,
            nodes={n: replace(t, ended_since=0) for n, t in self.nodes.items() if self.succeeded},
        )  # fmt: skip

    def add_warnings(self, exited: Process, template: BatchTemplate) -> None:
        """Records a job's warnings, except for those that the batch already reports."""
        for warning in exited.warnings:
            if warning in template.warnings or warning in self.warnings:
                continue
            if exited.exit_code and warning.startswith(NO_CALLS_WARNING):
                self.no_calls_warning = warning
            elif len(self.warnings) < WARNINGS_MAX:
                self.warnings.append(warning)
            else:
                self.omitted_warnings += 1

    def add_attempt(self, exited: Process, sign: int = 1) -> None:
        """Adds the usage of one attempt to the batch's totals, or subtracts it."""
        self.energy_uj += sign * exited.energy_uj
        self.paid_credits += sign * exited.paid_credits
        self.earned_credits += sign * exited.earned_credits
        self.bits_q32 += sign * exited.bits_q32

    def _add_job(self, exited: Process, result: TaskResult, sign: int) -> None:
        self.used_uj += sign * exited.used_uj
        if not exited.models:
            return
        models = exited.models if sign > 0 else [model.negated() for model in exited.models]
        self.models = tuple(Bill((*self.models, *models)).models())
        bill = total(exited.models)
        if bill.cost_microusd > 0 and not (bill.blocker or _is_overruled(result)):
            self.paying_tasks += sign
        for model in exited.models:
            if model.delay_ns:
                kind = model.delayed_by or "funds"
                self.delays_ns[kind] = self.delays_ns.get(kind, 0) + sign * model.delay_ns

    def _add_to_step(self, exited: Process | None, result: TaskResult, sign: int) -> None:
        if self.steps:
            attempt, steps = result.history[-1], list(self.steps)
            unconfirmed = total(exited.models if exited else ()).unconfirmed_microusd
            steps[attempt.step] = steps[attempt.step].after(attempt, unconfirmed, sign)
            self.steps = tuple(steps)

    def reopen(self, index: int, exited: Process, result: TaskResult) -> None:
        """Reverses `add_attempt` and `finish` for a job whose failure was provisional."""
        self.active.add(index)
        self.add_attempt(exited, -1)
        self._add_job(exited, result, -1)
        self._add_to_step(exited, result, -1)
        self.provisional -= 1
        self.silent.pop(index, None)
        self.remove_failure(index, exited, result)

    def remove_failure(self, index: int, exited: Process, result: TaskResult) -> None:
        """Reverses `add_failure`."""
        self.failed -= 1
        group = _failure_group(exited, result)
        group = group if group in self.failures else OTHER_FAILURES
        if (count := self.failures.pop(group, 0)) > 1:
            self.failures[group] = count - 1
        if index in self.failed_indexes:
            self.failed_indexes.remove(index)

    def finish(self, index: int, exited: Process | None, result: TaskResult) -> None:
        """Frees the slot of a job that will not restart. A job without a status has failed."""
        self.active.remove(index)
        if exited is not None:
            self._add_job(exited, result, 1)
        self._add_to_step(exited, result, 1)
        if result.outcome == "succeeded":
            self.succeeded, self.failures_in_row = self.succeeded + 1, 0
            return
        if result.cause == "results_missing" and not result.exit_code:
            self.failures_in_row = 0  # The program works.
        else:
            self.failures_in_row += result.cause not in ("node_lost", "node_shutdown")
        if result.outcome == "queued":
            self.requeued += 1
        else:
            self.add_failure(index, exited, result)

    def add_curve_point(self, step: int) -> None:
        """Records the totals after an attempt."""
        cost = total(self.models).cost_microusd
        point = CurvePoint(
            solved=self.succeeded, cost_microusd=cost, energy_uj=self.used_uj, step=step
        )
        self.curve = extended_curve(self.curve, point)

    def add_failure(self, index: int, exited: Process | None, result: TaskResult) -> None:
        """Counts a task that gets no further attempt."""
        self.failed += 1
        group = _failure_group(exited, result)
        if group not in self.failures and len(self.failures) >= FAILURE_GROUPS_MAX:
            group = OTHER_FAILURES
        self.failures[group] = self.failures.get(group, 0) + 1
        if len(self.failed_indexes) < FAILED_INDEXES_MAX:
            self.failed_indexes.append(index)


def _is_overruled(result: TaskResult) -> bool:
    return result.outcome == "failed" and result.exit_code == 0


def _failure_group(exited: Process | None, result: TaskResult) -> str:
    if result.reason.startswith(RENAMED):
        return RENAMED
    # Other reasons quote amounts and times, which differ between jobs.
    has_group = result.cause in {"exited", "wrong_answer"} or (
        exited and total(exited.models).blocker
    )
    is_cut = exited and exited.outcome == "finished" and total(exited.models).truncated
    return result.reason if has_group or is_cut or _is_overruled(result) else result.cause


def batch_status(
    number: int,
    template: BatchTemplate,
    cursor: BatchCursor,
    wall_s: float,
    bytes_max: int = TEXT_BYTES_MAX,
) -> Process:
    """Returns a batch's status as an API model, with a command line of at most `bytes_max`."""
    config = template.config
    unstarted = cursor.unstarted(config.count)
    queued = 0 if cursor.cancellation else unstarted
    outcome = reason = cause = None
    if not (queued or cursor.active):
        outcome, reason, cause = cursor.cancellation or ("finished", None, "exited")
    warnings = (*template.warnings, *cursor.warnings)
    if outcome and not cursor.models and cursor.no_calls_warning not in ("", *warnings):
        warnings += (cursor.no_calls_warning,)
    if cursor.omitted_warnings:
        warnings += (f"job warnings not shown: {cursor.omitted_warnings:,}",)
    if cursor.silent:
        warnings += (f"{cursor.describe_silent(config.name)}, which a retry leaves out",)
    what, quoted = command_line(config, bytes_max)
    return Process(
        name=config.name,
        pid=number,
        account=config.account,
        state="dead" if outcome else "running" if cursor.last_index else "pending",
        kind="command" if config.command else "module",
        what=what,
        quoted=quoted,
        submitted_at=template.submitted_at,
        age_ms=max(0, int((wall_s - template.submitted_s) * 1_000)),
        balance_credits=0,
        paid_credits=cursor.paid_credits,
        earned_credits=cursor.earned_credits,
        energy_uj=cursor.energy_uj,
        used_uj=cursor.used_uj,
        models=cursor.models,
        spend_max_microusd=config.own_spend_max_microusd,
        bits_q32=cursor.bits_q32,
        results=cursor.succeeded if config.judge or template.tasks else 0,
        power_mw=0,
        bid_ppm=0,
        price_ppm=0,
        memory_bytes=0,
        outcome=outcome,
        cause=cause,
        reason=reason,
        exit_code=min(cursor.failed + unstarted, 1) if outcome == "finished" else None,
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
            earlier_successes=cursor.earlier_successes,
            earlier_truncated=cursor.earlier_truncated,
            failures=dict(cursor.failures),
            delays_ns=dict(cursor.delays_ns),
            total_spend_max_microusd=config.total_spend_max_microusd,
            columns=() if template.tasks is None else tuple(template.tasks.columns),
            task_bytes=0 if template.tasks is None else template.tasks.size_bytes,
            escalate=config.escalate.partition("=")[0],
            steps=tuple(step.result for step in cursor.steps),
            curve=cursor.curve,
            avoided_nodes=avoided_nodes(cursor.nodes) if cursor.succeeded or not outcome else {},
            silent_nodes=tuple(sorted({*cursor.silent.values()})),
        ),
    )
