"""Applies `crash_checks` to a batch: withholds and releases verdicts, and stops what crashes.

The judge has one check, and the command has one for each variant and step of `--escalate`. While a
check has seen only one error, its verdicts are withheld. `CRASHES_MAX` crashes stop it, and any
other result shows that it `works`. A task has one *row* for each variant and repetition.

`examine` sees each job before its result is stored, and only notes the new state of a check in
`_changes`. `conclude` then acts on those: it releases withheld verdicts, or cancels the queue.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.batch.core.attempts import with_attempt, with_verdict, withheld
from maxwell.batch.core.crash_checks import (
    CRASHES_MAX,
    JUDGE,
    UNTRIED,
    WORKS,
    command_crash,
    judge_crash,
)
from maxwell.batch.core.follow_ups import after_verdict
from maxwell.batch.core.template import step_count
from maxwell.config.variants import variant_numbers, variant_of
from maxwell.records.exit_causes import Cancellation
from maxwell.records.task_results import PIDS_MAX, TaskAttempt

if TYPE_CHECKING:
    from maxwell.batch.core.batch import Batch
    from maxwell.batch.core.crash_checks import Crash, CrashCheck
    from maxwell.records.api.models import Process
    from maxwell.records.task_results import TaskResult


class CrashStops:
    """Keeps the cursor's `crash_checks`. A batch without a task list has none."""

    def __init__(self, batch: Batch) -> None:
        self._batch = batch
        self._checks = batch.cursor.crash_checks
        self._changes: dict[int, CrashCheck] = {}
        """The checks that have changed since `conclude`."""

    @cached_property
    def _variants(self) -> list[int]:
        tasks = self._batch.template.tasks
        return variant_numbers(tasks.vary if tasks else {})

    def _key(self, index: int, step: int) -> int:
        return variant_of(self._variants, index) * step_count(self._batch.config) + step

    def examine(
        self, index: int, before: TaskResult, result: TaskResult, exited: Process
    ) -> TaskResult:
        """Adds a job to each check for which it is evidence, and may withhold its verdict."""
        batch, judged = self._batch, before.judged_next
        if batch.template.tasks is None or not batch.results.is_recorded():
            return result
        number = before.next_attempt if judged is None else judged.number
        attempt = next(one for one in result.history if one.number == number)
        # The task's previous job that has run shows whether a crash is new for this task.
        earlier = judged or next((one for one in reversed(before.history) if one.pid), None)
        ran_to_its_end = attempt.work is not None and attempt.work.command.is_clean
        has_verdict = attempt.verdict != "interrupted"
        has_lacked = exited.error_kind in ("variable", "file")  # A variable or a file was missing.
        # A clean exit shows that the command works. A failure is evidence only if it has a verdict
        # or lacked something. A job that ran only the judge says nothing about the command.
        tests_command = judged is None and (ran_to_its_end or has_verdict or has_lacked)
        if tests_command:
            crash = None if ran_to_its_end else command_crash(batch.config, exited)
            if self._add(self._key(index, attempt.step), index, crash, earlier):
                return with_attempt(result, withheld(attempt, is_judge=False))
        had_work = ran_to_its_end and exited.error_kind != "work"  # The judge found an answer.
        # A rejection says nothing about the judge if the command failed or left it no answer.
        tests_judge = attempt.verdict == "solved" or (has_verdict and had_work)
        if exited.judging and tests_judge and self._add(JUDGE, index, judge_crash(exited), earlier):
            return with_attempt(result, withheld(attempt, is_judge=True))
        return result

    def _add(self, key: int, index: int, crash: Crash | None, earlier: TaskAttempt | None) -> bool:
        """Notes a result for `conclude`, and returns whether its verdict must be withheld."""
        check = self._checks.get(key, UNTRIED)
        if not check.works:
            check = self._changes[key] = check.after(
                crash, earlier, may_stop=self._may_stop(index), is_unproven=self._is_unproven(key)
            )
        return not check.works

    def _is_unproven(self, key: int) -> bool:
        """Returns whether this is the check of a judge that has yet to give any verdict."""
        return key == JUDGE and not self._batch.cursor.has_judge_finished

    def _may_stop(self, index: int) -> bool:
        """Returns False for the first of several tasks, whose input may crash all of its rows."""
        cursor, rows = self._batch.cursor, len(self._variants)
        return (
            cursor.turn_of(index) > rows or (cursor.tasks_max or self._batch.config.count) <= rows
        )

    def skipped(self, index: int) -> TaskResult | None:
        """Returns the result of an active task whose command is stopped, or else None."""
        result = self._batch.result(index)
        step = result.next_step if self._batch.config.escalate else 0
        check = self._checks.get(self._key(index, step), UNTRIED)
        if check.first is None or not check.is_stopped or result.judged_next is not None:
            return None
        attempt = TaskAttempt(
            number=result.next_attempt,
            step=step,
            verdict="interrupted",
            cause="start_failed",
            reason=f"not started, because the first {CRASHES_MAX} tasks crashed",
            obstacle="crash",
            error=check.first.error,
        )
        history = (*result.history, attempt)[-PIDS_MAX:]
        return with_attempt(replace(result, history=history), attempt)

    def conclude(self, *, is_idle: bool) -> bool:
        """Acts on the results so far. Returns whether any check has changed."""
        cursor = self._batch.cursor
        if is_idle:
            checks = self._checks | self._changes
            self._changes |= {key: WORKS for key in checks if self._is_excused(key, checks[key])}
        if not self._changes:
            return False
        if cursor.cancellation is not None and cursor.cancellation == self._cancellation():
            cursor.restore_queue()  # These checks had cancelled it, and decide again below.
            cursor.is_judge_suspect = False
        changes, self._changes = self._changes, {}
        for key, check in changes.items():
            had_crashed = self._checks.get(key, UNTRIED).first is not None
            self._checks[key] = check
            if check.works and (had_crashed or is_idle):
                self._release(key)
        if self._batch.queued and (cancellation := self._cancellation()):
            cursor.cancel(cancellation)
            cursor.is_judge_suspect = cancellation.cause == "judge_failed"
        return True

    def _is_excused(self, key: int, check: CrashCheck) -> bool:
        """Returns whether a run has ended with too few crashes to blame the set-up.

        An unproven judge is not excused. Nor is a command that cannot run as it stands, as after a
        failed import (`is_setup`), or one in a pilot, since the rest of the list can still test it.
        """
        if check.first is None or check.is_stopped:
            return False
        if key == JUDGE:
            return not self._is_unproven(key)
        return not (check.first.is_setup or self._batch.cursor.tasks_max)

    def _cancellation(self) -> Cancellation | None:
        """Returns why no attempt is worth starting, if the judge or every variant is stopped."""
        judge = self._checks.get(JUDGE, UNTRIED)
        if judge.first is not None and judge.is_stopped:
            reason = f"its judge crashed on the first {CRASHES_MAX} answers: {judge.first.error}"
            return Cancellation("finished", reason, "judge_failed")
        command = self._checks.get(0, UNTRIED)
        first_steps = (self._key(index, 0) for index in range(1, len(self._variants) + 1))
        if command.first and all(self._checks.get(key, UNTRIED).is_stopped for key in first_steps):
            reason = f"its first {CRASHES_MAX} tasks crashed: {command.first.error}"
            return Cancellation("finished", reason, "failures_max")
        return None

    def _release(self, key: int) -> None:
        """Gives the tasks of a check their verdicts, and queues those that it has skipped."""
        batch = self._batch
        for index, old in batch.failed_tasks():
            attempt = old.judged_next or old.history[-1]
            its_key = JUDGE if attempt.awaits_judge else self._key(index, attempt.step)
            if attempt.obstacle != "crash" or its_key != key:
                continue
            if attempt.work is None or attempt.work.withheld is None:
                batch.revise(index, old, old, replace(old, outcome="queued"))
                continue
            attempt = with_verdict(attempt, attempt.work.withheld)
            new = with_attempt(old, attempt)
            batch.revise(index, old, new, after_verdict(batch.config, new))
            if key == JUDGE:
                batch.note_verdict(attempt)
