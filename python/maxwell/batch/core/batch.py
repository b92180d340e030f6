"""One batch: its driver asks which attempt starts next, and reports how each has ended.

Each task has a *result*, with its attempts, and the *cursor* has the batch's counts. If results
are missing (not `is_recorded`), only the counts are kept. The *total* is `--total-spend-max`. A
batch with a *pick* runs only the attempts that help to choose one variant.

Three checks keep a broken judge from spoiling the score. `CrashStops` withholds verdicts while all
jobs crash alike. `new_judge_check` starts no attempt until a new judge has seen the earlier work.
An answer on which the judge keeps reaching a limit is rejected only once `has_judge_finished`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.agenda import Agenda
from maxwell.batch.core.attempts import after_job, given_up, unjudged, with_attempt, with_verdict
from maxwell.batch.core.charges import apply_charges
from maxwell.batch.core.crash_stops import CrashStops
from maxwell.batch.core.follow_ups import after_verdict, followed_up, is_repeated
from maxwell.batch.core.judge_limits import is_known_to_reach_limit, limit_judgement
from maxwell.batch.core.pick_queue import PickQueue
from maxwell.batch.core.results import NOT_RUN, taken_results
from maxwell.batch.core.scores import changed, recounted
from maxwell.batch.core.step_totals import rebuilt_curve
from maxwell.batch.core.stop_rules import after_failure
from maxwell.batch.core.template import step_count
from maxwell.batch.core.total import describe_shortfall
from maxwell.batch.core.unfinished_repeats import unfinished_repeats_warning
from maxwell.batch.core.verdicts import blocker_of
from maxwell.records.exit_causes import Cancellation

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.batch.core.template import BatchTemplate
    from maxwell.batch.core.total import Spending
    from maxwell.config import ProcessConfig
    from maxwell.records.api.models import Process
    from maxwell.records.states import Role
    from maxwell.records.task_results import TaskAttempt, TaskResult

_PAUSED: Final = Cancellation("finished", "paused on request", "run_ended")
_RESULTS_LOST: Final = Cancellation("lost", "the results that --pick needs are lost", "node_lost")


def _with_limit_verdict(result: TaskResult) -> TaskResult:
    """Rejects a task's waiting attempt if its judge, which works, keeps reaching a limit on it."""
    attempt = result.judged_next
    if attempt is None or (judgement := limit_judgement(attempt)) is None:
        return result
    return with_attempt(result, with_verdict(attempt, judgement))


class Batch:
    """Applies a batch's rules to its state, which the driver stores after each change.

    While `has_next` and `total_has_room`, the driver calls `start_attempt`. It reports each process
    of that job with `add_process`, and the job's end with `end_attempt`. A job that never runs may
    instead end with `skip_if_stopped`, `put_back` or `give_up_judging`. `close` comes last.

    Attributes:
        template: its settings and its total.
        cursor: its progress.
        results: the result of each task.
        has_finished: whether it is loaded only to correct a result, and so starts nothing.
    """

    def __init__(
        self,
        template: BatchTemplate,
        cursor: BatchCursor,
        results: TaskResults,
        *,
        has_finished: bool = False,
    ) -> None:
        self.template = template
        self.cursor: Final = cursor
        self.results: Final = results
        self.has_finished: Final = has_finished
        self.reload_queue()
        self._crashes: Final = CrashStops(self)

    def reload_queue(self) -> None:
        """Takes up results that were changed other than by `end_attempt`."""
        cursor = self.cursor
        if cursor.scores is None and self.results.is_recorded():
            cursor.scores = recounted(self.results, cursor)
        if cursor.pick is not None or (cursor.requeued and not self.has_finished):
            tasks = taken_results(self.results, cursor)
        else:
            tasks = ((n, self.result(n)) for n in sorted(cursor.active, key=cursor.turn_of))
        vary = self.template.tasks.vary if self.template.tasks else {}
        picks = None if cursor.pick is None else PickQueue(cursor, vary, self.config.count)
        self._agenda = Agenda(cursor, self.results, tasks, picks)
        self._agenda.release_lone_task(self.config.count)
        if self.results.is_recorded():
            self._agenda.update_pick()

    @property
    def config(self) -> ProcessConfig:
        return self.template.config

    @property
    def queued(self) -> int:
        """The number of tasks that wait for an attempt."""
        return self.cursor.queued(self.config.count)

    @property
    def has_next(self) -> bool:
        """Whether a job is ready to start, and `parallel` leaves a slot for it.

        Tasks that are known to write the same file for their judge take turns.
        """
        code = self.template.code
        slot_count = 1 if code and code.seen.overwritten else self.config.parallel or 0
        has_slot = len(self.cursor.active) < slot_count
        return has_slot and self.queued > 0 and self._has_ready_job()

    def _has_ready_job(self) -> bool:
        if self.cursor.pick is not None and not self.results.is_recorded():
            return False  # Nothing says which rows have run.
        if self._agenda.has_judge:
            return True
        if self.cursor.new_judge_check is not None:
            return False
        return self._agenda.has_attempt(self.config.count)

    @property
    def awaits_results(self) -> bool:
        """Whether its pick wants no further attempt until a running one has ended."""
        if self.cursor.pick is None or not (self.queued and self.cursor.active):
            return False
        return not self._has_ready_job()

    @property
    def is_judge_next(self) -> bool:
        """Whether the next job runs only the judge of an earlier attempt."""
        return self._agenda.has_judge

    @property
    def has_delayed(self) -> bool:
        """Whether a repeat waits for `advance`."""
        return self.queued > 0 and self._agenda.has_delayed

    @property
    def has_work(self) -> bool:
        return self.queued > 0 or bool(self.cursor.active)

    def result(self, index: int) -> TaskResult:
        """Returns a task's result without its active attempt, whose number and step it has."""
        return self.results.get(index) or NOT_RUN

    def job_number(self, index: int) -> int:
        """Returns a number that tells an active task's job from its earlier ones in this run."""
        result = self.result(index)
        return result.follow_ups + (result.next_attempt if self.cursor.steps else 0)

    def advance(self, now_s: float) -> bool:
        """Ends the waits that are over by a monotonic clock; returns whether to store the batch."""
        self._agenda.advance(now_s)
        return self._conclude()

    def close(self) -> None:
        """Completes the cursor of a batch that has no work left."""
        cursor = self.cursor
        if cursor.cancellation is not None:  # Otherwise, the last job's end has done this.
            self._crashes.conclude(is_idle=True)
        cursor.close(self.config.count)
        self._conclude_pick()  # That may have reversed a pause.
        if cursor.cancellation and cursor.has_follow_ups and self.results.is_recorded():
            warning = unfinished_repeats_warning(self.config.name, self.results.all())
            if warning and warning not in cursor.warnings:
                cursor.warnings.append(warning)

    # Pauses.

    def pause(self, author: Role) -> None:
        """Starts no more jobs, so that the batch finishes once the active ones have."""
        cursor = self.cursor
        if (
            cursor.cancellation is None
            or cursor.is_stopped_by_total
            or cursor.paused_by == "holder"  # The operator's pause may replace a grant holder's.
        ):
            cursor.cancel(_PAUSED)
            cursor.paused_by = author

    def unpause(self) -> None:
        """Reverses `pause` before the batch has finished."""
        if self.cursor.paused_by is not None:
            self.cursor.restore_queue()

    # The total.

    def total_has_room(self, spending: Spending) -> bool:
        """Returns whether the total is likely to cover another attempt. Requires `has_next`."""
        return self._agenda.has_room(self.config, spending)

    def expect_no_cost(self, index: int) -> None:
        """Lets others use the part of the total that is kept for an active task."""
        self._agenda.set_aside(index)

    def stop_at_total(self, spending: Spending) -> None:
        """Cancels the queued tasks, because the total has no room although none is active."""
        cost = self._agenda.describe_cost(self.config, spending)
        reason = describe_shortfall("it", self.config, spending, cost)
        self.cursor.cancel(Cancellation("bankrupt", reason, "spend_max"))

    def raise_total(self, microusd: int, *, has_job_limit: bool) -> None:
        """Sets the total, and restores a queue that the old one cancelled.

        Unless the batch `has_job_limit`, the total is also each job's `spend_max`.
        """
        config = replace(self.config, total_spend_max_microusd=microusd)
        if not has_job_limit:
            config = replace(config, spend_max_microusd=microusd)
        self.template = replace(self.template, config=config)
        if self.cursor.is_stopped_by_total:
            self.cursor.restore_queue()

    # Attempts.

    def start_attempt(self, spending: Spending) -> int:
        """Makes the next task active, and returns its index. Requires `total_has_room`.

        If the task's result has a `judged_next`, its job must run only the judge of that attempt.
        """
        return self._agenda.take(self.config, spending)

    def skip_if_stopped(self, index: int) -> bool:
        """Ends a job before its start and returns True, if its variant's first tasks crashed."""
        if (result := self._crashes.skipped(index)) is None:
            return False
        self._record(index, None, self.result(index), result)
        self._finish(index, result)
        self._conclude()
        return True

    def put_back(self, index: int) -> None:
        """Reverses `start_attempt` for a job that has not run, and never will."""
        before = self.result(index)
        result = replace(before, outcome="queued", follow_ups=before.follow_ups + 1)
        self._record(index, None, before, result)
        self._finish(index, result)

    def give_up_judging(self, index: int, loss: str) -> None:
        """Ends a job before its start, because the work that it was to judge is gone for good."""
        before = self.result(index)
        assert before.judged_next is not None, "BUG: the job is an attempt"
        result = replace(before, repeats=0, follow_ups=before.follow_ups + 1)
        result = after_verdict(self.config, given_up(result, before.judged_next, loss))
        self._record(index, None, before, result)
        self._finish(index, result)
        self._conclude()

    def add_process(self, index: int, exited: Process) -> None:
        """Adds the credits and bits of one process. A job's status lacks those of its restarts."""
        self.cursor.add_process(exited)
        if exited.bits_q32 and self.results.is_recorded():
            before = self.result(index)
            self.results.set(index, replace(before, bits_q32=before.bits_q32 + exited.bits_q32))

    def end_attempt(
        self, index: int, exited: Process | None, problem: str = "", *, blames_node: bool = False
    ) -> None:
        """Records the end of a job that will not restart, and decides what follows from it.

        Args:
            index: the job's task.
            exited: its final status, or None if it could not be started.
            problem: why it could not be started.
            blames_node: whether its node may have made it fail, so that the failure says nothing
                about the task or the batch.
        """
        judged = self.result(index).judged_next  # None unless the job ran only the judge.
        result = self.record_attempt(
            index, exited, problem, blames_node=blames_node, is_evidence=not blames_node
        )
        self._finish(index, result)
        attempt = result.history[-1]
        if judged is not None:
            attempt = next(one for one in result.history if one.number == judged.number)
        if self.template.tasks is not None:
            self.cursor.add_curve_point(attempt.step)
        self._check_judge(attempt, exited)
        if judged is not None and not attempt.awaits_judge:
            self.cursor.failures_in_row = 0  # The judge works, and no command has run.
        elif not (blames_node or is_repeated(result) or self._blames_work(judged, attempt)):
            self.cursor.count_in_row(result)  # Neither the node nor one answer explains a failure.
            if result.outcome != "succeeded" and self.queued > 0:
                self._apply_stop_rules(exited, result)
        self._conclude()

    def _finish(self, index: int, result: TaskResult) -> None:
        if self.cursor.pick is not None and self.cursor.has_charges:
            result = self.results.get(index) or result  # The pick compares the corrected costs.
        self._agenda.finish(index, result)
        self._agenda.release_lone_task(self.config.count)

    def _blames_work(self, judged: TaskAttempt | None, attempt: TaskAttempt) -> bool:
        """Returns whether a judge's repeated failure on `judged` may be the fault of that answer.

        It must not count towards a stop, or each resume would stop at the same waiting answers.
        """
        if is_known_to_reach_limit(judged) and attempt.cause == "judge_failed":
            return True  # Only other work can show whether the judge is to blame.
        if judged is None or attempt.obstacle or not self.cursor.earlier_successes:
            return False
        return judged.cause == attempt.cause == "judge_failed"

    def record_attempt(
        self,
        index: int,
        exited: Process | None,
        problem: str = "",
        *,
        blames_node: bool = False,
        is_evidence: bool = False,
    ) -> TaskResult:
        """The part of `end_attempt` that a correction repeats: stores and counts the result.

        With `is_evidence`, the job shows whether the batch's command and judge work.
        """
        before = self.result(index)
        result = after_job(self.template, replace(before, has_step_left=False), exited, problem)
        if is_evidence and exited is not None:
            result = self._crashes.examine(index, before, result, exited)
        if self.cursor.has_judge_finished:
            result = _with_limit_verdict(result)
        queued = followed_up(self.config, before, result, exited, blames_node=blames_node)
        result = self._queued_if_possible(index, result, queued)
        self._record(index, exited, before, result)
        return result

    def _queued_if_possible(self, index: int, result: TaskResult, queued: TaskResult) -> TaskResult:
        """Returns `queued`, or `result` if no job can follow. A missed step leaves it unscored."""
        if queued.outcome != "queued" or self._may_requeue(index):
            return queued
        if result.score == "unsolved":
            return replace(result, has_step_left=result.next_step < step_count(self.config))
        return result

    def _may_requeue(self, index: int) -> bool:
        if self.has_finished or not self.results.is_recorded():
            return False
        return self.results.provisional(index) is None  # Otherwise, its job may still be running.

    def _record(
        self, index: int, exited: Process | None, before: TaskResult, result: TaskResult
    ) -> None:
        self.replace_result(index, replace(before, outcome="active"), result)
        self.cursor.finish(index, exited, before, result)
        apply_charges(self.results, self.cursor, index)

    def replace_result(self, index: int, old: TaskResult, new: TaskResult) -> None:
        """Stores a task's result, and updates the scores."""
        if self.results.is_recorded():
            self.results.set(index, new)
        if self.cursor.scores is not None:
            self.cursor.scores = changed(self.cursor.scores, self.results.name, index, old, new)

    def failed_tasks(self) -> Iterator[tuple[int, TaskResult]]:
        """Yields the tasks whose last attempt has failed, and that `revise` can change."""
        if not (self.cursor.failed and self.results.is_recorded()):
            return
        for index, result in self.results.all().items():
            has_failed = result.history and self.cursor.current(index, result).outcome == "failed"
            if has_failed and self.results.provisional(index) is None:
                yield index, result

    def revise(self, index: int, old: TaskResult, new: TaskResult, queued: TaskResult) -> None:
        """Replaces an ended task's result with `queued`, or with `new` if no job can follow."""
        new = self._queued_if_possible(index, new, queued)
        if old.outcome == "succeeded":
            self.cursor.succeeded -= 1
        else:
            self.cursor.remove_failure(index, None, old)
        self.cursor.change_steps(old, new)
        self.cursor.count(index, None, new)
        self.replace_result(index, old, new)
        self._agenda.add(index, new)

    def take_back_credit(self, reasons: Mapping[int, str]) -> list[int]:
        """Withdraws the successes and grades of ended tasks. Returns the tasks that had one."""
        credited: list[int] = []
        for index, reason in reasons.items():
            old = self.result(index)
            if index in self.cursor.active or old.outcome not in ("succeeded", "failed"):
                continue
            attempt = old.history[-1]
            if attempt.work is not None and (attempt.verdict == "solved" or attempt.grade):
                new = with_attempt(old, unjudged(attempt, reason))
                self.revise(index, old, new, new)
                credited.append(index)
        if credited and self.cursor.curve:
            self.cursor.curve = rebuilt_curve(self.results.all().values())
        return credited

    def _apply_stop_rules(self, exited: Process | None, result: TaskResult) -> None:
        blocker = blocker_of(exited) if self.template.heeds_blockers else ""
        cancellation = after_failure(self.config, self.cursor, result, blocker)
        if cancellation is not None:
            is_total = blocker == "total" and cancellation.cause == "spend_max"
            self.cursor.cancel(cancellation, is_total=is_total)

    def _conclude(self) -> bool:
        """Ends the checks and the pick if they are over. Returns whether to store the batch."""
        has_checked = self._crashes.conclude(is_idle=self._is_idle())
        has_checked |= self._conclude_new_judge_check()
        return self._conclude_pick() or has_checked

    def _conclude_pick(self) -> bool:
        """Updates the pick, and ends it if it wants no attempt although none is running."""
        cursor = self.cursor
        if cursor.pick is None or cursor.has_picked:
            return False
        if not self.results.is_recorded():
            if is_idle := self._is_idle():
                cursor.cancel(_RESULTS_LOST)
            return is_idle
        self._agenda.update_pick()
        outside_pilot = self.config.count - (cursor.tasks_max or self.config.count)
        if cursor.omitted > outside_pilot or not self._is_idle():
            return False  # A retry of chosen tasks has left out rows that it may need.
        cursor.pick = replace(cursor.pick, has_ended=True)
        return True

    # Checks of the judge.

    def _check_judge(self, attempt: TaskAttempt, exited: Process | None) -> None:
        """Records what a job shows about the judge: that it works, or keeps failing alike."""
        cursor = self.cursor
        # A judge that finds no work to judge has not shown that it can judge any.
        judging = None if exited is None or exited.error_kind == "work" else exited.judging
        # Nor has a judge that crashes after a failed command, since `crash_checks` ignores that.
        is_unexamined = bool(judging and judging.crash and not judging.command.is_clean)
        if judging and judging.has_verdict and attempt.obstacle != "crash" and not is_unexamined:
            self.note_verdict(attempt)
        elif cursor.new_judge_check is not None:  # The judge may have reached its limit twice.
            cursor.new_judge_check = cursor.new_judge_check.after(attempt)
        if judging and attempt.obstacle != "crash":
            cursor.judge_error = cursor.judge_error.after(judging)

    def note_verdict(self, attempt: TaskAttempt) -> None:
        """Takes in a verdict of the judge, which also scores the tasks that reached its limits."""
        cursor = self.cursor
        if cursor.new_judge_check is not None:
            cursor.new_judge_check = cursor.new_judge_check.after(attempt)
        if cursor.has_judge_finished:
            return
        cursor.has_judge_finished = True
        for index, old in self.failed_tasks():
            if is_known_to_reach_limit(old.judged_next):
                new = _with_limit_verdict(old)
                self.revise(index, old, new, after_verdict(self.config, new))

    def _conclude_new_judge_check(self) -> bool:
        """Ends the trial of a new judge on the kept attempts, once idle. Returns whether it did."""
        cursor = self.cursor
        if cursor.new_judge_check is None or not self._is_idle():
            return False
        if self.queued and (cancellation := cursor.new_judge_check.cancellation()):
            cursor.cancel(cancellation)
            cursor.is_judge_suspect = True
        cursor.new_judge_check = None
        if cursor.curve:
            cursor.curve = rebuilt_curve(self.results.all().values())
        return True

    def _is_idle(self) -> bool:
        if self.cursor.active or self.cursor.cancellation or self._agenda.has_delayed:
            return False
        return not self._has_ready_job()
