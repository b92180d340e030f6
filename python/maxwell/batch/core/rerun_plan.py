"""Decides which tasks of a finished batch `resume` or `retry` continues.

`resume` repeats only what has no verdict. `retry` also gives unsolved tasks an *extra try*, which a
score counts separately. A new judge first judges the *kept* work of earlier attempts again. A
*discarded* try gave an answer that was never scored, and a *pilot* runs only the first tasks.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from typing import TYPE_CHECKING, Final, Literal

import msgspec
from msgspec.structs import replace

from maxwell.batch.core.agenda import Agenda
from maxwell.batch.core.attempts import for_new_judge, with_attempt, withdrawn, without_lost_answer
from maxwell.batch.core.cursor import OMITTED, cancelled
from maxwell.batch.core.follow_ups import without_interruptions
from maxwell.batch.core.judge_checks import NewJudgeCheck
from maxwell.batch.core.judge_limits import was_judged
from maxwell.batch.core.packed_results import PackedResults
from maxwell.batch.core.pick_queue import PickQueue
from maxwell.batch.core.results import NOT_RUN, is_unstarted, taken_results
from maxwell.batch.core.scores import scores_of
from maxwell.batch.core.template import step_count
from maxwell.batch.core.total import Spending, describe_shortfall
from maxwell.config.variants import original_task, pilot_rows, variant_numbers, variant_of
from maxwell.errors import ConfigError, NodeError
from maxwell.records.old_batches import completed
from maxwell.records.pick import Goal, Pick
from maxwell.records.task_results import Command

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.config import JobRequest, ProcessConfig
    from maxwell.config.variants import Vary
    from maxwell.records.task_results import TaskAttempt, TaskResult


class RunRequest(msgspec.Struct, frozen=True):
    """A request to continue a batch.

    Attributes:
        command: `resume` continues what is unfinished. `retry` also gives the unsolved tasks of a
            batch that does not escalate an extra try.
        has_new_judge: whether a judge was given, even the same one. `resume` then judges the kept
            attempts again, and so does `retry` if the batch stopped because its judge was suspect.
        has_changed_judge: whether its command or code differs. Both then judge them again.
        has_changed_agent: whether that differs. If the judge does not, the agent's repair is the
            remedy for the answers on which the judge has crashed, so they are replaced.
        chosen: the only tasks that a retry runs, from the first step; empty for all.
        tasks_max: the size of the pilot. By default, only a `resume` without a judge ends it.
        pick: the new goal of `--pick`; `none` to run every row, and None to keep the batch's.
        pick_margin: the new margin. By default, it stays unless the goal changes.
        adds_rows: whether the list has grown.
        lost_pids: the processes whose output is gone. See `without_lost_answer`.
    """

    command: Command = "retry"
    has_new_judge: bool = False
    has_changed_judge: bool = False
    has_changed_agent: bool = False
    chosen: frozenset[int] = frozenset()
    tasks_max: int | None = None
    pick: Goal | Literal["none"] | None = None
    pick_margin: float | None = None
    adds_rows: bool = False
    lost_pids: frozenset[int] = frozenset()


def _next_pick(kept: Pick | None, request: RunRequest) -> Pick | None:
    if request.pick == "none":
        return None
    if request.pick is not None and (kept is None or kept.goal != request.pick):
        return Pick(goal=request.pick, margin=request.pick_margin)
    if kept is None or request.pick_margin is None:
        return kept
    return replace(kept, margin=request.pick_margin)


def continued(config: JobRequest, result: TaskResult, command: Command) -> TaskResult:
    """Marks a task as queued if a command continues it."""
    if result.outcome == "succeeded":
        return result
    has_step = bool(result.history) and result.next_step < step_count(config)
    if result.score == "unscored" or has_step:
        return replace(without_interruptions(result), outcome="queued")
    if command == "retry" and not config.escalate:
        return _restarted(result)
    return result


def _needs_attempt(result: TaskResult) -> bool:
    """Returns whether a task lacks an attempt with a fair chance, which no new judge changes."""
    return result.score == "unscored" and result.judged_next is None


def _has_only_discarded_tries(result: TaskResult) -> bool:
    tries = [attempt for attempt in result.history if attempt.is_try]
    return bool(tries) and all(attempt.is_discarded for attempt in tries)


def _renewed_tasks(vary: Vary, tasks: Iterable[tuple[int, TaskResult]]) -> set[int]:
    """Returns the rows whose next attempt a pick counts in place of their discarded tries.

    A variant with no score since its first discarded row was broken, and may have been repaired.
    A variant that declines only some tasks gets no new tries, which would raise its score unfairly.
    `tasks` must be in the order of their turns.
    """
    numbers = variant_numbers(vary)
    discarded = defaultdict[int, set[int]](set)
    declining: set[int] = set()
    for index, result in tasks:
        variant = variant_of(numbers, index)
        if _has_only_discarded_tries(result):
            discarded[variant].add(index)
        elif variant in discarded and result.score != "unscored":
            declining.add(variant)
    return {index for variant in discarded.keys() - declining for index in discarded[variant]}


def _restarted(result: TaskResult) -> TaskResult:
    """Queues a task for its first step, as an extra try if it had one. Drops unjudged work."""
    has_tried = result.score == "unsolved" or any(attempt.is_try for attempt in result.history)
    return replace(
        without_interruptions(result),
        outcome="queued",
        history=tuple(_abandoned(one) if one.awaits_judge else one for one in result.history),
        restarted_at=result.next_attempt,
        first_extra=result.first_extra or (result.next_attempt if has_tried else 0),
    )


def _with_extra_try(result: TaskResult) -> TaskResult:
    """Gives a task that awaits a new judge another attempt, should that judge reject it."""
    number = result.next_attempt
    return replace(result, restarted_at=number, first_extra=result.first_extra or number)


def _without_unused_try(result: TaskResult) -> TaskResult:
    """Reverses `_with_extra_try` for a task that the judge of that retry has accepted."""
    number = result.next_attempt
    if result.outcome != "succeeded" or result.restarted_at != number:
        return result
    first_extra = 0 if result.first_extra == number else result.first_extra
    return replace(result, restarted_at=0, first_extra=first_extra)


def _abandoned(attempt: TaskAttempt) -> TaskAttempt:
    assert attempt.work is not None, "BUG: there was nothing to judge"
    work = replace(attempt.work, awaits_judge=False, withheld=None, is_abandoned=True)
    return replace(attempt, work=work, is_discarded=attempt.is_try)


def _without_crashed_answer(result: TaskResult) -> TaskResult:
    """Gives up the work on which an unproven judge has crashed, so that it was no try."""
    attempt = result.judged_next
    if attempt is None or attempt.obstacle != "crash":
        return result
    return with_attempt(result, replace(_abandoned(attempt), is_discarded=False))


class NextRun:
    """The planned continuation of a batch, which changes nothing until `start`.

    The constructor plans each task with `_next_result`. Without `--escalate`, `resume` queues an
    interrupted task, `retry` also an unsolved one, and either with a changed judge also a solved
    one, to judge it again. Tasks that may still be running on a node that is down are left out.

    Args:
        config: the batch's new settings, whose `count` includes any added rows.
        ended: the cursor with which the batch finished.
        results: its results.
        request: what to continue.
        vary: the values by which its list is multiplied.

    Attributes:
        changes_pick: whether the goal or the margin differs from that of the last run.

    Raises:
        MaxwellError: MX1009 or MX2031 if the batch's results do not allow the request.
    """

    def __init__(
        self,
        config: ProcessConfig,
        ended: BatchCursor,
        results: TaskResults,
        request: RunRequest,
        vary: Vary | None = None,
    ) -> None:
        self._config = config
        self._results = results
        self._request = request
        self._vary = vary or {}
        self._cursor: Final = ended.for_next_run()
        self._plan_pick(ended)
        self._changed = PackedResults()  # The results that `start` will store.
        self._has_new_judge = request.has_new_judge or request.has_changed_judge
        # A retry `gives_tries` to all unsolved tasks, unless it names some or the judge is suspect.
        # Passing the same judge again rejudges kept work only in a resume or after that suspicion.
        gives_tries = request.command == "retry" and not (ended.is_judge_suspect or request.chosen)
        self._judges_again = request.has_changed_judge or (
            request.has_new_judge and not (gives_tries or request.chosen)
        )
        self._gives_extra_tries = gives_tries and not config.escalate
        if self._judges_again and request.chosen:
            raise ConfigError(
                "task: the judge has changed, so the other tasks must be judged again first",
                code="MX1009",
                hint="run `maxwell resume` with that --judge, and then retry the task",
            )
        self._provisional = dict(results.all_provisional()) if ended.provisional else {}

        # A retry by an earlier release began again at index 1, and may have stopped early.
        indexes = chain(results.all(), request.chosen)
        self._cursor.last_index = max(map(ended.turn_of, indexes), default=0)
        taken = () if config.escalate else taken_results(results, self._cursor)
        self._renewed = _renewed_tasks(self._vary, taken)
        self._plan_extent(ended, self._vary)
        for index, result in taken_results(results, self._cursor):
            self._plan_task(index, result)
        self._cursor.scores = scores_of(results.name, self._planned())
        self._cursor.earlier_successes = self._cursor.succeeded
        self._cursor.earlier_failures = self._cursor.failed
        self._plan_checks(ended)
        has_same_rows = ended.tasks_max == self._cursor.tasks_max and not request.adds_rows
        # An ended pick with the same rows and settings has `has_work` only if it wants a job.
        self._repeats_pick = ended.has_picked and has_same_rows and not self.changes_pick

    def _planned(self) -> Iterator[tuple[int, TaskResult]]:
        """Yields each result as `start` will leave it."""
        is_stored = bytearray(self._config.count + 1)
        for index, result in self._results.all().items():
            is_stored[index] = True
            yield index, self._changed.get(index, result)
        yield from ((n, self._changed[n]) for n in self._changed if not is_stored[n])

    def _plan_pick(self, ended: BatchCursor) -> None:
        cursor = self._cursor
        kept = cursor.pick
        cursor.pick = _next_pick(kept, self._request)
        cursor.is_pick_held = ended.has_picked and bool(self._request.chosen)
        self.changes_pick = cursor.pick != kept

    def _plan_checks(self, ended: BatchCursor) -> None:
        cursor = self._cursor
        if self._has_new_judge:
            cursor.has_judge_finished = False
        elif cursor.has_judge_finished is None:
            cursor.has_judge_finished = any(map(was_judged, self._results.all().values()))
        if self._judges_again:
            cursor.reset_judge_checks()
            cursor.new_judge_check = NewJudgeCheck()
        elif ended.is_judge_suspect:  # By continuing, the user overrules that suspicion.
            cursor.new_judge_check = None
        elif cursor.new_judge_check is None and not cursor.succeeded and self._awaits_new_judge():
            cursor.new_judge_check = NewJudgeCheck()  # The last one ended without these verdicts.

    def _awaits_new_judge(self) -> bool:
        waiting = (one.judged_next for one in self._changed.values() if one.outcome == "queued")
        return any(attempt and attempt.work and attempt.work.replaced for attempt in waiting)

    def _plan_extent(self, ended: BatchCursor, vary: Vary) -> None:
        """Sets the last turn to start: that of a pilot, or for chosen tasks the last so far."""
        cursor, request, count = self._cursor, self._request, self._config.count
        started = original_task(vary, cursor.last_index)
        tasks_max = request.tasks_max
        keeps_pilot = request.command == "retry" or request.has_new_judge
        if tasks_max is None and keeps_pilot and ended.tasks_max is not None:
            tasks_max = max(original_task(vary, ended.tasks_max), started)
        if tasks_max is not None and tasks_max < started:
            raise ConfigError(
                f"tasks_max: {started:,} tasks have already started",
                code="MX1009",
                hint="it counts from the start of the list, so pass at least that number",
            )
        cursor.limit_to_pilot(pilot_rows(vary, tasks_max), count)
        if request.chosen and not cursor.is_pick_held:
            cursor.index_max = cursor.last_index
            cursor.omitted = count - cursor.last_index

    def _plan_task(self, index: int, old: TaskResult) -> None:
        cursor = self._cursor
        if (provisional := self._provisional.get(index)) is None:
            new = self._next_result(index, completed(old))
            cursor.count(index, None, new)
        elif self._judges_again or index in self._request.chosen:
            raise NodeError(
                f"the outcome of task {self._results.name(index)!r} is unknown: a node is down",
                code="MX2031",
                hint="start the nodes that `maxwell node ls` shows as down, or remove them with "
                "`maxwell node rm`",
            )
        else:
            new = old
            cursor.count(index, provisional.counted, new)
        is_left_to_pick = cursor.pick is not None and is_unstarted(new)
        if new != old or (new.outcome == "queued" and not is_left_to_pick):
            self._changed.add(index, new)
            cursor.change_steps(old, new)

    def _next_result(self, index: int, result: TaskResult) -> TaskResult:
        """Queues a task if it is chosen, or else needs the new judge, or else is `continued`."""
        request = self._request
        if self._has_new_judge and result.judged_next is not None:
            result = replace(result, history=tuple(map(for_new_judge, result.history)))
        elif request.has_changed_agent:
            result = _without_crashed_answer(result)
        if index in request.chosen:
            if result.solution is not None or result.outcome == "succeeded":
                name = self._results.name(index)
                hint = "to judge it again, use `maxwell resume --judge`"
                raise ConfigError(f"task {name!r} has succeeded", code="MX1009", hint=hint)
            return _restarted(result)
        if request.chosen and self._cursor.is_pick_held:
            return result
        if request.chosen:
            return cancelled(result, OMITTED) if result.outcome == "queued" else result
        if self._judges_again:
            gets_try = self._gives_extra_tries and result.score != "unscored"
            result = _without_unused_try(result)
            result = replace(result, history=tuple(map(withdrawn, result.history)))
            if result.judged_next is not None:
                result = _with_extra_try(result) if gets_try else result
                return replace(without_interruptions(result), outcome="queued")
        if request.lost_pids and not self._config.judge:
            result = without_lost_answer(result, request.lost_pids)
        if index in self._renewed:
            result = replace(result, first_extra=result.next_attempt)  # A pick counts it.
        return continued(self._config, result, request.command)

    def kept_results(self) -> Iterator[tuple[int, TaskResult]]:
        """Yields the results before `start`, without the answers that a repaired agent replaces."""
        is_repaired = self._request.has_changed_agent and not self._has_new_judge
        for index, result in self._results.all().items():
            yield index, _without_crashed_answer(result) if is_repaired else result

    @property
    def task_count(self) -> int:
        """The number of tasks that it would queue."""
        return self._cursor.unstarted(self._config.count)

    @property
    def may_run_command(self) -> bool:
        """Returns False if it would only judge kept attempts."""
        if self._config.escalate or self._gives_extra_tries:
            return True
        return any(
            result.judged_next is None or _needs_attempt(self._results.get(index) or NOT_RUN)
            for index, result in self.queued()
        )

    @property
    def has_work(self) -> bool:
        """Whether it would start any job, or apply a pick to other rows or with other settings."""
        if self._repeats_pick and not self._has_job(self._agenda()):
            return False
        return self.task_count > 0

    def _agenda(self) -> Agenda:
        if self._cursor.pick is None:
            return Agenda(self._cursor, self._results, self._changed.items())
        picks = PickQueue(self._cursor, self._vary, self._config.count)
        return Agenda(self._cursor, self._results, self._planned(), picks)

    def _has_job(self, agenda: Agenda) -> bool:
        return agenda.has_judge or agenda.has_attempt(self._config.count)

    def queued(self) -> Iterator[tuple[int, TaskResult]]:
        """Yields the index and the planned result of each task that it would continue or start."""
        cursor = self._cursor
        yield from (item for item in self._changed.items() if item[1].outcome == "queued")
        for turn in range(cursor.last_index + 1, (cursor.index_max or self._config.count) + 1):
            yield cursor.index_at(turn), NOT_RUN

    def shortfall(self) -> str | None:
        """Explains why the total has no room for any job, or returns None. Requires `has_work`."""
        agenda = self._agenda()
        if self._cursor.pick is not None and not self._has_job(agenda):
            return None
        spending = Spending(self._cursor.total_spent_microusd)
        if agenda.has_room(self._config, spending):
            return None
        cost = agenda.describe_cost(self._config, spending)
        return describe_shortfall(repr(self._config.name), self._config, spending, cost)

    def start(self) -> BatchCursor:
        """Queues the tasks, and returns the cursor from which the batch continues."""
        self._results.set_all(self._changed)
        command = None if self._request.chosen else self._request.command
        for index in self._provisional:
            if (provisional := self._results.provisional(index)) is not None:
                self._results.set_provisional(index, replace(provisional, continued_by=command))
        return self._cursor
