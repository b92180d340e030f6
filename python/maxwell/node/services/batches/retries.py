"""Checks that a finished batch can be retried or resumed, before anything is spent.

A *resume* runs the tasks that have no verdict, and a *retry* also the unsolved ones.
A submission passes `checked` when it arrives, and `plan` and `next_code` once it is compiled.
"""

from __future__ import annotations

import hashlib
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Literal, cast

from msgspec.structs import replace

from maxwell.batch.code_checks import CodeChange
from maxwell.batch.code_digests import found_code
from maxwell.batch.core.rerun_plan import NextRun, RunRequest
from maxwell.batch.core.results import has_succeeded
from maxwell.batch.core.template import step_values
from maxwell.batch.judged_submission import check_judged_job
from maxwell.batch.task_matching import chosen_by_other_id, chosen_indexes, chosen_variants
from maxwell.batch.views.advice import continue_command, total_option
from maxwell.batch.views.threshold import check_takes_threshold
from maxwell.batch.withheld_variables import check_withheld
from maxwell.client.task_lists.task_values import check_values
from maxwell.config.job_names import unqualified_name
from maxwell.config.task_rows import EncodedRows
from maxwell.config.tasks import LIST_BYTES_MAX, OTHER_ID_COLUMNS, check_tasks
from maxwell.errors import ConfigError, GrantError, NodeError
from maxwell.node.services.batches.queries import missing_tasks
from maxwell.node.storage.task_store import StoredResults
from maxwell.records.function_command import OPTIONAL_GRADE, requires_grade
from maxwell.records.pick_options import NO_PICK, check_margin_unit, check_pick
from maxwell.runtimes.command.judge import check_judge
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.versions import FoundCode, TrackedCode
    from maxwell.batch.task_inputs import Rows
    from maxwell.config import AssignedJob, JobRequest, ProcessConfig
    from maxwell.config.tasks import TaskTemplate
    from maxwell.node.rpc.messages import Submit
    from maxwell.node.storage.task_store import BatchRecord, TaskStore
    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.pick import Goal


class RetryChecks:
    """Plans a finished batch's next run, unless that would change what the batch is."""

    def __init__(
        self,
        finished: Mapping[str, Process],
        tasks: TaskStore,
        find_lost: Callable[[], frozenset[int]],
    ) -> None:
        self._finished = finished
        self._tasks = tasks
        self._find_lost = find_lost

    def continuable(self, batch: Process, *, retries_all: bool) -> BatchRecord:
        """Returns the record of a batch that can run again, or raises a `MaxwellError`.

        With `retries_all`, the batch must have tasks that a plain `maxwell retry` runs.
        """
        if batch.outcome is None:
            raise NodeError(
                f"batch {batch.name!r} is still running",
                code="MX2005",
                hint=f"wait for it to end with `maxwell wait {batch.name}`",
            )
        if not batch.batch:  # It is the adopted result of a single job.
            raise missing_tasks(batch)
        if retries_all:
            _check_retryable(batch.name, batch.batch)
        record = self._tasks.record(batch.name)
        if record is None or record.cursor is None:
            raise missing_tasks(batch)
        if retries_all and record.cursor.provisional >= batch.batch.retryable:
            raise _unknown_outcomes("retry", batch.name, record.cursor)
        if not record.submission:
            raise _missing_submission(batch.name, batch.batch)
        return record

    def checked(self, config: ProcessConfig, request: Submit) -> Submit:
        """Checks a request's settings, and adds the whole list's template and a judge's warnings.

        Raises:
            MaxwellError: the finished batch of that name cannot run with them.
        """
        batch, record = self._find(config, request)
        assert batch.batch, "BUG: not a batch"
        if request.changed_env is None:  # For example, the batch has only just ended.
            raise NodeError(
                f"the variables of batch {batch.name!r} could not be compared with its last run's",
                code="MX2005",
                hint="repeat the command",
            )
        has_task_directories = bool(record.tasks and record.tasks.folder)
        _check_settings(config, batch.batch, has_task_directories=has_task_directories)
        check_next_pick(config, request, batch)
        tasks = self._next_template(config, request, record.tasks)
        rows = partial(self._next_rows, config, request)
        found = code_of(config, request, tasks, rows)
        has_changed_judge = bool(config.judge) and (
            record.judge_digest not in (None, judge_digest(config))
            or CodeChange(record.code, found).has_new_judge
        )
        request = replace(request, found_code=found, has_changed_judge=has_changed_judge)
        if request.has_new_judge or has_changed_judge or config.judge_only:
            warnings = check_judged_job(config, record.tasks)
            request = replace(request, warnings=(*request.warnings, *warnings))
        else:  # An earlier release may have accepted it with fewer checks.
            check_judge(config, has_task_directories=has_task_directories)
        if tasks and (request.task_rows or request.has_new_judge):
            check_values(config.command, config.judge, config.escalate, tasks, rows())
        return replace(request, tasks=tasks)

    def _next_rows(self, config: ProcessConfig, request: Submit) -> Iterator[list[str]]:
        kept = () if _replaces_list(config, request) else self._tasks.scan_rows(config.name)
        return chain(kept, request.task_rows)

    def _next_template(
        self, config: ProcessConfig, request: Submit, tasks: TaskTemplate | None
    ) -> TaskTemplate | None:
        """Validates a request's rows, and returns the template of the list that results."""
        rows = request.task_rows
        if tasks is None or not rows:
            return tasks
        if _replaces_list(config, request):
            return _grown(replace(tasks, size_bytes=0), rows).with_other_id(rows)
        tasks = _grown(tasks, rows)
        if any(column.lower() in OTHER_ID_COLUMNS for column in tasks.columns):
            return tasks.with_other_id(EncodedRows(self._next_rows(config, request)))
        return tasks

    def plan(self, config: ProcessConfig, request: Submit) -> NextRun | None:
        """Reads every result for a `checked` request. Returns None if there is nothing to run.

        Raises:
            MaxwellError: the results or the total do not allow it, or the batch is gone.
        """
        batch, record = self._find(config, request)
        assert record.cursor is not None, "BUG: the batch has not finished"
        change = _code_change(record, request)
        wanted = RunRequest(
            command="resume" if request.is_resume else "retry",
            has_new_judge=request.has_new_judge,
            has_changed_judge=request.has_changed_judge,
            has_changed_agent=change.has_new_agent,
            chosen=self._chosen(config.name, record, request.task_ids),
            tasks_max=request.tasks_max,
            pick=cast('Goal | Literal["none"] | None', request.pick),
            pick_margin=request.pick_margin,
            adds_rows=config.count > record.count,
            lost_pids=self._find_lost() if record.tasks else frozenset(),
        )
        results = StoredResults(self._tasks, config.name, record.submitted_s)
        vary = record.tasks.vary if record.tasks else None
        next_run = NextRun(config, record.cursor, results, wanted, vary)
        if not next_run.has_work:
            if record.cursor.provisional:
                raise _unknown_outcomes(wanted.command, batch.name, record.cursor)
            _check_nothing_is_dropped(batch.name, request, adds_rows=wanted.adds_rows)
            if next_run.changes_pick and wanted.pick != "none":
                raise ConfigError(
                    f"pick: batch {batch.name!r} has no attempt left to choose",
                    code="MX1009",
                    hint=f"`maxwell report {batch.name}` compares its variants",
                )
            return None
        check_withheld(batch.name, request.missing_env)
        if shortfall := next_run.shortfall():
            if request.task_rows or wanted != RunRequest(wanted.command):  # It has other options.
                advice = f"repeat the command with `{total_option(batch, next_run.task_count)}`"
            else:
                advice = f"run `{continue_command(batch, wanted.command, raises_total=True)}`"
            hint = f"the total includes what the batch has spent so far; {advice}"
            raise ConfigError(shortfall, code="MX1006", hint=hint)
        return next_run

    def next_code(self, request: Submit, next_run: NextRun) -> TrackedCode | None:
        """Returns the code of a planned run, or raises as `CodeChange.adopted` does."""
        record = self._tasks.record(request.processes[0].name)
        assert record is not None, "BUG: the run was not planned"
        return _code_change(record, request).adopted(
            next_run.kept_results,
            record.tasks.vary if record.tasks else {},
            runs_command=next_run.may_run_command,
            allows_new_agent=request.allows_new_agent,
        )

    def _find(self, config: ProcessConfig, request: Submit) -> tuple[Process, BatchRecord]:
        if (batch := self._finished.get(config.name)) is None:
            raise NodeError(f"no finished batch is named {config.name!r}", code="MX2002")
        record = self.continuable(batch, retries_all=not (request.is_resume or request.task_ids))
        if request.grant and record.is_held:
            raise paused_by_owner(batch.name)
        count = len(request.task_rows)
        if not _replaces_list(config, request) or count < record.count:
            count += record.count
        if not config.is_template or config.count != count:
            raise ConfigError(f"count: a retry must keep it at {count:,}", code="MX1009")
        return batch, record

    def _chosen(self, name: str, record: BatchRecord, wanted: Sequence[str]) -> frozenset[int]:
        if not wanted:
            return frozenset()
        batch, tasks = unqualified_name(name), record.tasks
        if tasks is None or tasks.id_position is None:
            return chosen_indexes(batch, record.count, [], wanted)
        if not (tasks.vary or tasks.other_id):
            ids = tasks.row_ids(self._tasks.rows(name))
            return chosen_indexes(batch, record.count, ids, wanted)
        rows = self._tasks.rows(name)
        results = StoredResults(self._tasks, name, record.submitted_s)
        choose = chosen_by_other_id if tasks.other_id else chosen_variants
        return choose(batch, tasks, rows, wanted, partial(has_succeeded, results))


def _code_change(record: BatchRecord, request: Submit) -> CodeChange:
    assert request.changed_env is not None, "BUG: the request was not checked"
    return CodeChange(record.code, request.found_code, request.changed_env)


def judge_digest(config: JobRequest) -> str:
    """Returns the value of `BatchRecord.judge_digest`."""
    return hashlib.sha256("\0".join(config.judge_terms).encode()).hexdigest()


def paused_by_owner(name: str) -> GrantError:
    """Returns the error for a grant's holder who tries to continue a batch that `is_held`."""
    return GrantError(
        f"cannot continue batch {name!r}: the node's owner has paused it",
        hint="ask the owner to resume it, with MAXWELL_GRANT unset",
    )


def _check_retryable(name: str, ended: BatchProgress) -> None:
    if ended.succeeded == ended.count:
        raise ConfigError(f"every task of {name!r} has succeeded", code="MX1009")
    if ended.succeeded + ended.skipped == ended.count:
        raise ConfigError(
            f"every task of {name!r} has succeeded or was skipped",
            code="MX1009",
            hint=f"`maxwell resume {name} --pick none` runs the skipped ones",
        )
    if not ended.retryable:
        raise ConfigError(
            f"every unsolved task of {name!r} has failed the last step of --escalate",
            code="MX1009",
            hint=f"`maxwell report {name}` lists them; after a repair, start one again from the "
            f"first step with `maxwell retry {name} --task ID`",
        )


def _check_settings(
    config: AssignedJob, ended: BatchProgress, *, has_task_directories: bool
) -> None:
    if has_task_directories and (config.is_tenant or config.directory_id):
        raise ConfigError(
            "tasks: a working directory that is copied cannot have placeholders", code="MX1009"
        )
    has_same_name = config.escalate.partition("=")[0] == ended.escalate
    has_same_values = step_values(config) == tuple(step.value for step in ended.steps)
    if not (has_same_name and has_same_values):
        raise ConfigError("escalate: a retry cannot change it", code="MX1009")


def _replaces_list(config: JobRequest, request: Submit) -> bool:
    """Returns whether a resume has all rows, because it corrects some; see `Submit.task_rows`."""
    return len(request.task_rows) == config.count


def _check_nothing_is_dropped(name: str, request: Submit, *, adds_rows: bool) -> None:
    """Refuses new rows or a new judge for a run that does not start, and so stores neither."""
    if adds_rows:
        raise ConfigError(
            "tasks_max: it leaves out every new row",
            code="MX1009",
            hint="it counts from the start of the batch's list, so raise it or omit it",
        )
    if request.is_resume and request.has_new_judge:
        raise ConfigError(
            f"judge: batch {name!r} has kept no attempt that can be judged again",
            code="MX1009",
            hint="submit it again with that judge",
        )


def _grown(tasks: TaskTemplate, rows: Sequence[list[str]]) -> TaskTemplate:
    """Validates the rows that are added to a list, and returns its template with its new size."""
    try:
        size_bytes = tasks.size_bytes + check_tasks(tasks, rows).size_bytes
    except ConfigError as error:
        error.message += " (counting only the new rows)"
        raise
    if size_bytes > LIST_BYTES_MAX:
        raise ConfigError(
            f"tasks: the batch's list would exceed {LIST_BYTES_MAX >> 20} MiB",
            code="MX1006",
            hint="submit the new rows as another batch",
        )
    return replace(tasks, size_bytes=size_bytes)


def _unknown_outcomes(command: str, name: str, cursor: BatchCursor) -> NodeError:
    count = format_count(cursor.provisional, "task")
    why = cursor.describe_silent(name) if cursor.silent else "a node is down"
    return NodeError(
        f"cannot {command} {name!r} until the outcome of {count} is known: {why}",
        code="MX2031",
        hint="start the nodes that `maxwell node ls` shows as down, or remove them with "
        "`maxwell node rm`",
    )


def _missing_submission(name: str, ended: BatchProgress) -> ConfigError:
    if ended.succeeded < ended.count:
        return ConfigError(
            f"batch {name!r} comes from a fleet file, and cannot be retried or resumed",
            code="MX1009",
            hint="submit batches with `maxwell submit --tasks` or `--count`",
        )
    keeper = "the earlier release that ran it" if ended.columns else "the node"
    return ConfigError(
        f"every task of {name!r} has succeeded, so {keeper} did not keep its command",
        code="MX1009",
        hint="submit a new batch for further tasks or another judge",
    )


def code_of(
    config: ProcessConfig, request: Submit, tasks: TaskTemplate | None, rows: Rows
) -> FoundCode | None:
    """Returns a submitted batch's code. Another node may have its directory, and have read it."""
    if request.cluster_job and config.folder == Path("/"):
        return request.found_code
    return found_code(config, tasks, watched_rows=None if request.cluster_job else rows)


def check_next_pick(config: JobRequest, request: Submit, batch: Process) -> None:
    """Raises `ConfigError` if a resume or retry conflicts with the pick that it would have."""
    ended = batch.batch
    assert ended, "BUG: not a batch"
    goal, margin = request.pick, request.pick_margin
    if goal is None and request.solved_min:
        check_takes_threshold(batch)
    if goal is None and ended.pick is not None:
        goal = ended.pick.goal
    gains_grades = requires_grade(config.grade) and not ended.is_graded
    is_same_goal = ended.pick is not None and goal == ended.pick.goal
    if margin is None and ended.pick is not None and is_same_goal and not gains_grades:
        margin = ended.pick.margin  # With new grades, its points would become another unit.
    has_threshold = bool(request.solved_min or ended.solved_min)
    check_pick(goal, margin, ended.vary, escalates=bool(ended.steps), has_threshold=has_threshold)
    is_new_goal = request.pick is not None and not is_same_goal
    if requires_grade(config.grade) or (ended.is_graded and is_new_goal):
        check_margin_unit(goal, margin, has_grades=True)
    elif config.grade != OPTIONAL_GRADE:
        check_margin_unit(goal, margin, has_grades=False)
    if goal not in (None, NO_PICK) and ended.shuffle is None:
        raise ConfigError(
            f"pick: batch {batch.name!r} runs its tasks in the order of their list, which may not "
            "be a fair sample",
            code="MX1009",
            hint="submit it again with --pick; a batch with --shuffle can also begin to pick later",
        )
