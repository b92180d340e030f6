"""The counts and totals of a batch, whose size does not depend on the number of queued tasks.

A *run* lasts from a submission, `resume` or `retry` until the batch ends. It starts its tasks in
the order of their *turns*, and a *pilot* stops after `tasks_max` of them. A task up to `last_index`
is `active`, or counts as `succeeded`, `failed`, `requeued` or `omitted`. Later ones are queued
implicitly. A `cancellation` covers all queued tasks without changing their results; see `current`.

`start` makes a task active, and `finish` counts it by its outcome. Suppose that a pilot of 20 out
of 100 tasks has reached `last_index` 10, and one of those waits for a repeat. Then `index_max` is
20, and 80 tasks are `omitted`, 1 is `requeued`, 10 are `untouched` and 11 are `unstarted`.
"""

from __future__ import annotations

from copy import deepcopy
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.batch.core.crash_checks import CrashCheck
from maxwell.batch.core.judge_checks import NewJudgeCheck, RepeatedError
from maxwell.batch.core.node_tallies import NodeTally
from maxwell.batch.core.step_totals import StepTotals, counted_attempts, extended_curve
from maxwell.batch.core.unfinished_repeats import declined_attempt
from maxwell.config.batches import member_name
from maxwell.records.exit_causes import Cancellation
from maxwell.records.judging import NOT_SCORED
from maxwell.records.model_bill import Bill, ModelBill, last_errors, total, with_last_errors
from maxwell.records.old_batches import is_old_stop_at_total
from maxwell.records.pick import Pick
from maxwell.records.preload_bill import PreloadBill, add_preload_bills
from maxwell.records.run_order import Shuffle
from maxwell.records.states import Role
from maxwell.records.task_results import CurvePoint, Scores, StepResult, TaskResult
from maxwell.records.uncounted_calls import no_calls_warning

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.batch.core.template import BatchTemplate
    from maxwell.records.api.models import Process

_CONFLICTS: Final = "conflicting results saved under new names"
FAILED_INDEXES_MAX: Final = 1_000
"""Number of failed jobs whose indexes are recorded. The cursor is rewritten after every job."""
FAILURE_GROUPS_MAX: Final = 20
OTHER_FAILURES: Final = "other reasons"
OMITTED: Final = Cancellation("finished", "left for `maxwell resume`", "run_ended")
_SKIPPED: Final = Cancellation("finished", "--pick did not need it", "skipped")
WARNINGS_MAX: Final = 10
"""Number of job warnings that a batch reports; the rest are counted."""
_PREMATURE_CAUSES: Final = frozenset({"start_failed", "kill_requested", "grant_ended"})
"""The causes after which a bill without calls is no sign that they bypass the gateway."""


class BatchCursor(msgspec.Struct):
    """The progress of a batch. It is committed together with each job start and exit."""

    last_index: int = 0
    """The turn of the last task that left the queue. Without `shuffle`, a turn is an index."""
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
    """The tasks after `last_index` that the retry in progress leaves out; see `old_batches`."""
    earlier_successes: int = 0  # The part of `succeeded` that this run began with.
    failures_in_row: int = 0  # `stop_rules` ends the batch if this gets too high.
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
    """The tasks up to `last_index` that wait for another job."""
    curve: tuple[CurvePoint, ...] = ()  # Solved tasks against cost, for the plot.
    nodes: dict[str, NodeTally] = {}  # How its jobs have fared on each node of a cluster.
    silent: dict[int, str] = {}
    """By index, each `provisional` job's node that is down, and so may still be running it."""
    has_charges: bool = False
    """Whether `TaskResults.charges` has every attempt, which only a portable batch records."""
    no_calls_warning: str = ""
    """A failed job's warning that it made no model call, shown only if no other job makes one."""
    is_stopped_by_total: bool | None = None
    """Whether `cancellation` is for a call that the total refused. Derived if not recorded."""
    position: int = 0
    """Grows whenever a job leaves the queue."""
    scores: Scores | None = None
    """None until they are counted from the results."""
    earlier_failures: int = 0  # The part of `failed` that this run began with.
    tasks_max: int | None = None
    omitted: int = 0
    """The unfinished tasks that this run leaves out: after `index_max`, or stored as cancelled."""
    index_max: int = 0
    """The last turn that this run may start, or 0 for the last of the list."""
    shuffle: Shuffle | None = None
    solved_min: str = ""
    paused_by: Role | None = None
    """The author of the `maxwell pause` that `cancellation` is for, if it is."""
    judge_error: RepeatedError = RepeatedError()
    crash_checks: dict[int, CrashCheck] = {}
    new_judge_check: NewJudgeCheck | None = None
    """A new judge's verdicts on the kept attempts. Until it has seen all, only judges run."""
    is_judge_suspect: bool = False
    """Whether `crash_checks` or `new_judge_check` has stopped the batch because of its judge."""
    has_judge_finished: bool | None = None
    """Whether its present judge has given any verdict. None if an earlier release wrote this."""
    has_follow_ups: bool = False
    """Whether any task has needed a repeat, a job that only judges, or its first step again."""
    is_portable: bool = False
    """Copies the template's flag, but only in a replica, whose rows are read one by one."""
    preload_bill: PreloadBill | None = None
    """The cost of its shared processes, which the other totals exclude."""
    pick: Pick | None = None
    is_pick_held: bool = False
    """Whether this run only retries chosen tasks of a pick that had ended."""
    earlier_cost_microusd: int = 0
    """The cost in `models` that precedes the latest retry."""

    def __post_init__(self) -> None:
        if self.is_stopped_by_total is None:
            self.is_stopped_by_total = is_old_stop_at_total(self.cancellation)

    @classmethod
    def for_steps(cls, values: Iterable[str]) -> BatchCursor:
        """Returns the cursor of a new batch, given the values of its `--escalate`, if any."""
        steps = tuple(StepTotals(StepResult(value=value)) for value in values)
        cursor = cls(steps=steps, scores=Scores())
        cursor.reset_judge_checks()
        return cursor

    def reset_judge_checks(self) -> None:
        """Forgets what any earlier judge has shown."""
        self.judge_error = RepeatedError()
        self.has_judge_finished = False

    def index_at(self, turn: int) -> int:
        """Returns the index of the task that has this place in the order of starts."""
        return turn if self.shuffle is None else self.shuffle.index_at(turn)

    def turn_of(self, index: int) -> int:
        """Reverses `index_at`."""
        return index if self.shuffle is None else self.shuffle.turn_of(index)

    def taken_indexes(self) -> Iterable[int]:
        """Returns the tasks up to `last_index`, in the order of their turns."""
        return map(self.index_at, range(1, self.last_index + 1))

    def start(self, turn: int) -> int:
        """Makes a queued task active, and returns its index. Any that it overtakes are requeued."""
        # With `last_index` 3, turn 6 requeues 4 and 5, while turn 2 takes one out of `requeued`.
        self.requeued += max(0, turn - self.last_index) - 1
        self.last_index = max(self.last_index, turn)
        self.active.add(index := self.index_at(turn))
        return index

    def limit_to_pilot(self, tasks_max: int | None, count: int) -> None:
        """Leaves out the tasks after the first `tasks_max`, which must not have started."""
        if tasks_max is not None and tasks_max < count:
            self.tasks_max = self.index_max = tasks_max
            self.omitted += count - tasks_max

    def describe_silent(self, batch: str) -> str:
        """Names the jobs that may still be running, and their nodes."""
        jobs = ", ".join(member_name(batch, index) for index in sorted(self.silent))
        nodes = " or ".join(sorted({*self.silent.values()}))
        return f"node {nodes} is down, but may still be running {jobs}"

    def unstarted(self, count: int) -> int:
        """Returns the number of this run's tasks that are queued or cancelled."""
        return self.untouched(count) + self.requeued

    def untouched(self, count: int) -> int:
        """Returns the number of this run's tasks after `last_index`."""
        return (self.index_max or count) - self.last_index - self.skipped

    def queued(self, count: int) -> int:
        """Returns the number of tasks that wait for an attempt."""
        return 0 if self.cancellation or self.has_picked else self.unstarted(count)

    @property
    def has_picked(self) -> bool:
        """Whether its pick has ended, so that the unstarted tasks of this run are skipped."""
        return self.pick is not None and self.pick.has_ended

    def current(self, index: int, stored: TaskResult) -> TaskResult:
        """Returns a stored result with its present outcome, such as active, queued or cancelled."""
        undecided = replace(stored, cause="", reason="", exit_code=None)
        if index in self.active:
            return replace(undecided, outcome="active")
        if stored.outcome == "succeeded":
            return stored
        turn = self.turn_of(index)
        is_counted = turn <= self.last_index or index in self.silent
        if is_counted and stored.outcome != "queued":  # This run is done with it.
            return stored
        cancellation = _SKIPPED if self.has_picked else self.cancellation
        if 0 < self.index_max < turn:
            cancellation = OMITTED
        if cancellation is None:
            return replace(undecided, outcome="queued")
        return cancelled(stored, cancellation)

    def for_next_run(self) -> BatchCursor:
        """Returns a copy that has the batch's usage, and counts no task yet."""
        nodes = self.nodes if self.succeeded else {}  # Without a success, no node stands out.
        # Errors and hindered calls lead to advice, which must be about the latest run.
        models = [replace(model, hindered=0) for model in self.models]
        return replace(
            self,
            last_index=0,
            active=set(),
            position=0,
            succeeded=0,
            skipped=0,
            requeued=0,
            scores=Scores(),
            tasks_max=None,
            index_max=0,
            omitted=0,
            paused_by=None,
            crash_checks={},
            is_judge_suspect=False,
            pick=self.pick and replace(self.pick, has_ended=False),
            is_pick_held=False,
            earlier_truncated=total(self.models).truncated,
            earlier_cost_microusd=total(self.models).cost_microusd,
            failed=0,
            failed_indexes=[],
            failures={},
            failures_in_row=0,
            cancellation=None,
            is_stopped_by_total=False,
            models=with_last_errors(models, {}),
            warnings=[],
            omitted_warnings=0,
            nodes={node: replace(tally, ended_since=0) for node, tally in nodes.items()},
        )

    def abandoned(self) -> BatchCursor:
        """Returns a copy in which the active jobs are lost and the queued ones are cancelled."""
        cursor = deepcopy(self)
        cursor.cancel(Cancellation("lost", "", "node_lost"))
        cursor.active.clear()
        for index in sorted(self.active):
            cursor.add_failure(index, None, TaskResult(outcome="failed", cause="node_lost"))
        return cursor

    def cancel(self, cancellation: Cancellation, *, is_total: bool = False) -> None:
        """Cancels the queued tasks. With `is_total`, a higher total would restore them."""
        self.cancellation = cancellation
        self.is_stopped_by_total = is_total
        self.paused_by = None

    def restore_queue(self) -> None:
        """Reverses `cancel`."""
        self.cancellation = None
        self.is_stopped_by_total = False
        self.paused_by = None

    def keep_cancellation(self, other: BatchCursor) -> None:
        """Takes over the cancellation of another node's copy, unless this one has its own."""
        if self.cancellation is None and other.cancellation is not None:
            self.cancel(other.cancellation, is_total=bool(other.is_stopped_by_total))
            self.paused_by = other.paused_by

    def close(self, count: int) -> None:
        """Moves `last_index` past the tasks that a retry left out, so no correction queues one."""
        if self.unstarted(count):
            return
        self.last_index = self.index_max or count
        self.skipped = 0
        if self.paused_by is not None:  # It has held nothing back.
            self.restore_queue()

    def add_warnings(self, exited: Process, template: BatchTemplate) -> None:
        """Records a job's warnings, except for those that the batch already reports."""
        reported = {*template.warnings, *self.warnings}
        if exited.exit_code:  # It may have failed before its first call, so the batch decides.
            no_calls = no_calls_warning(template.config)
            reported.add(no_calls)
            if not exited.models and exited.cause not in _PREMATURE_CAUSES:
                self.no_calls_warning = no_calls
        for warning in exited.warnings:
            if warning in reported:
                continue
            reported.add(warning)
            if len(self.warnings) < WARNINGS_MAX:
                self.warnings.append(warning)
            else:
                self.omitted_warnings += 1

    def add_process(self, exited: Process, sign: int = 1) -> None:
        """Adds the usage of one process to the batch's totals, or subtracts it."""
        self.energy_uj += sign * exited.energy_uj
        self.paid_credits += sign * exited.paid_credits
        self.earned_credits += sign * exited.earned_credits
        self.bits_q32 += sign * exited.bits_q32
        self.preload_bill = add_preload_bills(self.preload_bill, exited.preload_bill, sign)

    def _add_job(
        self, exited: Process | None, before: TaskResult, result: TaskResult, sign: int
    ) -> None:
        """Adds the usage that a job's status sums over its restarts, or subtracts it."""
        if exited is not None:
            self.used_uj += sign * exited.used_uj
        if exited is None or not exited.models:
            self.change_steps(before, result, 0, sign)
            return
        models = exited.models if sign > 0 else [model.negated() for model in exited.models]
        errors = last_errors(self.models)
        if result.outcome == "failed":
            errors = last_errors(models) or errors
        self.models = with_last_errors(Bill((*self.models, *models)).models(), errors)
        bill = total(exited.models)
        self.change_steps(before, result, bill.unconfirmed_microusd, sign)
        was_cut_short = bill.blocker or _is_overruled(result)
        if bill.cost_microusd > 0 and not was_cut_short and before.judged_next is None:
            self.paying_tasks += sign
        for model in exited.models:
            if model.delay_ns:
                kind = model.delayed_by or "funds"
                self.delays_ns[kind] = self.delays_ns.get(kind, 0) + sign * model.delay_ns

    def change_steps(
        self, old: TaskResult, new: TaskResult, unconfirmed_microusd: int = 0, sign: int = 1
    ) -> None:
        """Applies a change of a task's attempts to the totals of their steps, or reverses that."""
        if not self.steps:
            return
        steps = list(self.steps)
        earlier = {attempt.number: attempt for attempt in counted_attempts(old)}
        for attempt in counted_attempts(new):
            if (before := earlier.get(attempt.number)) == attempt:
                continue
            if before is not None:
                steps[before.step] = steps[before.step].after(before, 0, -sign)
            steps[attempt.step] = steps[attempt.step].after(attempt, unconfirmed_microusd, sign)
            unconfirmed_microusd = 0  # Any further attempt has changed only its verdict.
        self.steps = tuple(steps)

    def reopen(self, index: int, exited: Process, before: TaskResult, result: TaskResult) -> None:
        """Reverses `add_process` and `finish` for a job whose failure was provisional."""
        self.active.add(index)
        self.add_process(exited, -1)
        self._add_job(exited, before, result, -1)
        self.provisional -= 1
        self.silent.pop(index, None)
        if result.outcome == "succeeded":  # The job was to judge a later attempt.
            self.succeeded -= 1
        else:
            self.remove_failure(index, exited, result)

    def remove_failure(self, index: int, exited: Process | None, result: TaskResult) -> None:
        """Reverses `add_failure`."""
        self.failed -= 1
        group = _failure_group(exited, result)
        group = group if group in self.failures else OTHER_FAILURES
        if (count := self.failures.pop(group, 0)) > 1:
            self.failures[group] = count - 1
        if index in self.failed_indexes:
            self.failed_indexes.remove(index)

    def finish(
        self, index: int, exited: Process | None, before: TaskResult, result: TaskResult
    ) -> None:
        """Frees the slot of a job that will not restart. A job without a status has failed."""
        self.active.remove(index)
        self._add_job(exited, before, result, 1)
        self.count(index, exited, result)

    def count(self, index: int, exited: Process | None, result: TaskResult) -> None:
        """Counts a task up to `last_index` that is not active, by its outcome."""
        if result.follow_ups or result.judged_next or (self.steps and result.restarted_at):
            self.has_follow_ups = True
        if result.outcome == "succeeded":
            self.succeeded += 1
        elif result.outcome == "queued":
            self.requeued += 1
        elif result.outcome == "cancelled":
            self.omitted += 1
        else:
            self.add_failure(index, exited, result)

    def count_in_row(self, result: TaskResult) -> None:
        """Updates `failures_in_row` with the latest job. A lost or stopped node leaves it as is."""
        lacks_only_results = result.cause == "results_missing" and not result.exit_code
        if result.outcome == "succeeded" or lacks_only_results:
            self.failures_in_row = 0  # The program works.
        elif result.cause not in ("node_lost", "node_shutdown"):
            self.failures_in_row += 1

    def add_curve_point(self, step: int) -> None:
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

    def refill_failed_indexes(self, failed: Iterable[int]) -> None:
        """Lists the failed jobs for which there was no room until others were corrected."""
        count = min(self.failed, FAILED_INDEXES_MAX)
        if len(self.failed_indexes) < count:
            self.failed_indexes = list(islice(failed, count))


def cancelled(result: TaskResult, cancellation: Cancellation) -> TaskResult:
    """Returns the result of a task whose next job does not run."""
    cause, reason = cancellation.cause or "", cancellation.reason
    if (declined := declined_attempt(result)) is not None:
        reason += f" (attempt {declined.number}: {declined.reason})"
    return replace(result, outcome="cancelled", cause=cause, reason=reason, exit_code=None)


def _is_overruled(result: TaskResult) -> bool:
    """Returns whether a job has failed although it exited with 0."""
    return result.outcome == "failed" and result.exit_code == 0


def _failure_group(exited: Process | None, result: TaskResult) -> str:
    """Returns a failure's reason, or only its cause if the reason quotes amounts or times."""
    if result.cause in {"exited", "wrong_answer"} or _is_overruled(result):
        return result.reason
    if result.cause == "judge_failed" and result.exit_code == NOT_SCORED:
        return result.reason
    if exited is None:
        return result.cause
    if exited.judging and exited.judging.lacks_grade:
        return result.reason
    bill = total(exited.models)
    is_cut = exited.outcome == "finished" and bill.truncated
    if bill.blocker or is_cut:
        return result.reason
    return _CONFLICTS if exited.has_conflicts else result.cause
