"""Turns the options of `retry` and `resume` into the submission of a batch's next run."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, Literal, cast

from msgspec.structs import replace

from maxwell.client import requests
from maxwell.client.handle import always_warn
from maxwell.client.retry import RetryTerms, has_tasks_left, missing_grant, retry_submission
from maxwell.config.job_names import has_grant_suffix
from maxwell.config.job_options import JUDGE_KEYS
from maxwell.config.variants import without_repeat
from maxwell.errors import ConfigError, NodeError, choices_hint
from maxwell.market.grants.token import grant_of
from maxwell.records.pick_options import check_pick_values
from maxwell.records.task_results import TaskList

if TYPE_CHECKING:
    import os
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.records.api.models import BatchProgress, Process, Submission
    from maxwell.records.api.node_address import Address
    from maxwell.records.task_results import Command

    _Tasks = str | os.PathLike[str] | Iterable[str | Mapping[str, object]] | TaskList


class ResumeTerms(RetryTerms, total=False):
    """The options of a batch's `resume`. Any for the judge judges the kept attempts again."""

    tasks: str | os.PathLike[str] | Iterable[str | Mapping[str, object]] | TaskList | None
    """A list whose new rows are added to the batch. With a `judge`, it may also correct the
    `judge_only` values of earlier rows. Any other change is refused."""
    tasks_max: int | None
    """Runs only this many tasks from the start of the list; by default all, unless a
    `judge` is given to a pilot."""
    solved_min: str | None
    """Replaces the share of tasks that the batch must solve, if there is anything to run."""
    pick: Literal["best", "cheapest", "none"] | None
    """Replaces the goal of the batch's pick. `none` runs the skipped rows."""
    pick_margin: float | None
    """Replaces the margin of `cheapest`."""


_OPTIONS: Final = {
    "retry": RetryTerms.__optional_keys__ | {"task"},
    "resume": ResumeTerms.__optional_keys__,
}


def lacks_grant(status: Process, address: Address) -> bool:
    """Returns whether a batch is a grant's, so that this client can only pause and unpause it."""
    return bool(grant_of(status.account)) and not address.grant


def check_takes_options(status: Process, address: Address, options: Sequence[str]) -> None:
    """Refuses the named options of a `resume`, unless it submits a finished batch's next run."""
    if not options:
        return
    name, listed = status.name, ", ".join(options)
    if not status.batch:
        raise ConfigError(
            f"{listed}: only for a batch, but {name!r} is a single job",
            code="MX1009",
            hint="`maxwell fund` raises its limits; to change anything else, submit it again",
        )
    if status.outcome is None:
        pause = "" if status.paused_by_user else f"`maxwell pause {name}` and "
        raise NodeError(
            f"{listed}: cannot be applied while batch {name!r} is still running",
            code="MX2005",
            hint=f"run {pause}`maxwell wait {name}` first; `maxwell fund` raises its total at once",
        )
    if lacks_grant(status, address):
        raise missing_grant(name)


class NextRunRequest:
    """A `retry` of a finished batch's unsolved tasks, or a `resume` of its unfinished ones.

    A client first calls `may_have_work`. If that is true, it asks the node for `kept_submission()`,
    passes the answer to `submission`, and sends the result. A resume also judges the kept attempts
    again if the judge's options, or its files (`has_judge_files`), have changed.

    Raises:
        ConfigError: MX1001 for an unknown option, MX1006 for an empty judge or choice of tasks.
    """

    def __init__(self, command: Command, status: Process, terms: Mapping[str, Any]) -> None:
        for word in sorted(terms.keys() - _OPTIONS[command]):
            hint = choices_hint(word, _OPTIONS[command])
            raise ConfigError(f"a {command} has no option {word!r}", code="MX1001", hint=hint)
        batch = status.batch
        # A retry of a fully solved batch acts as a resume, in case the judge's files were edited.
        may_only_judge = bool(batch and batch.succeeded == batch.count and batch.has_judge_files)
        self._is_resume = command == "resume" or (may_only_judge and not terms.get("task"))
        self._status = status
        # The options taken out here become fields of the submission. The rest change the job.
        self._terms = dict(terms)
        self._task_ids = _task_ids(self._terms.pop("task", None))
        self._tasks = self._terms.pop("tasks", None)
        self._tasks_max: int | None = self._terms.pop("tasks_max", None)
        self._solved_min: str | None = self._terms.pop("solved_min", None)
        self._pick: str | None = self._terms.pop("pick", None)
        self._pick_margin: float | None = self._terms.pop("pick_margin", None)
        check_pick_values(self._pick, self._pick_margin)
        self._judge: str | None = terms.get("judge")
        self._has_new_judge = bool(self._judge) or any(
            terms.get(key) is not None for key in JUDGE_KEYS
        )
        if self._is_resume and self._judge == "":
            raise ConfigError("judge: the command is empty", code="MX1006")

    def may_have_work(self) -> bool:
        """Returns False if the status alone shows that nothing would run; see `has_tasks_left`."""
        batch = self._status.batch
        if not batch or not (self._is_resume or self._task_ids):
            return has_tasks_left(self._status)
        if has_grant_suffix(self._status.name):  # The grant's holder would not see the suffix.
            raise missing_grant(self._status.name)
        is_changed = bool(self._task_ids) or self._has_new_judge or self._tasks is not None
        has_new_pick = self._pick is not None or self._pick_margin is not None
        # Only the node knows whether `--pick` needs more rows, and it refuses `solved_min` for one.
        affects_pick = batch.pick is not None and bool(self._solved_min or self._tasks_max)
        may_be_open = batch.has_unfinished or batch.has_judge_files
        return is_changed or has_new_pick or affects_pick or may_be_open

    def kept_submission(self) -> requests.ApiRequest[Submission]:
        """Requests what the node kept of the last run's submission, which `submission` takes."""
        # Chosen tasks can run even if a plain retry would have none, so ask as for a resume.
        resume = self._is_resume or bool(self._task_ids)
        return requests.retry_submission(self._status.name, resume=resume)

    def submission(
        self,
        kept: Submission,
        address: Address,
        on_warning: Callable[[str], None],
        *,
        inherits: bool | None = None,
    ) -> Submission:
        """Reads any task list, and returns the submission; see `retry_submission`."""
        batch = self._status.batch
        assert batch, "BUG: not a batch"
        terms = cast("RetryTerms", dict(self._terms))
        if batch.columns and (env := terms.get("env")):
            terms["env"] = _respelled_variables(env, batch.columns)
        work = retry_submission(kept, terms, address, inherits=inherits)
        process = work.process or {}
        tasks = None
        if self._tasks is not None:
            tasks = _read_tasks(process, batch, self._tasks, on_warning, batch.vary)
            process = _with_hidden_list(process, self._tasks)
        elif self._judge and batch.columns:  # An empty list suffices to check the judge.
            _read_tasks(process, batch, TaskList(list(batch.columns)), on_warning)
        if self._is_resume and batch.tasks_max is not None and (notice := self._pilot_notice()):
            always_warn(on_warning, [notice])
        return replace(
            work,
            process=process,
            is_resume=self._is_resume,
            has_new_judge=self._has_new_judge,
            task_ids=self._task_ids,
            tasks=tasks,
            tasks_max=self._tasks_max,
            solved_min=self._solved_min,
            pick=self._pick,
            pick_margin=self._pick_margin,
        )

    def _pilot_notice(self) -> str:
        """Warns that resuming an unfinished pilot also runs the tasks beyond it."""
        from maxwell.views.pilot_limit import lifted_limit_notice

        if self._has_new_judge or self._tasks_max is not None:
            return ""
        return lifted_limit_notice(self._status, ends_pick=self._pick == "none")


def _respelled_variables(
    env: Mapping[str, str], columns: Sequence[str]
) -> Mapping[str, str] | None:
    from maxwell.client.task_lists.reader import TaskTerms, respelled_job

    _, terms = respelled_job([], TaskTerms(env=env), TaskList(list(columns), variables=list(env)))
    return terms.get("env")


def _read_tasks(
    job: Mapping[str, Any],
    batch: BatchProgress,
    source: _Tasks,
    on_warning: Callable[[str], None],
    layout: Mapping[str, list[str]] | None = None,
) -> TaskList:
    """Reads a list, and checks a job's placeholders against it, as at submission."""
    from maxwell.client.task_lists.reader import TaskTerms, read_task_list

    # As `cwd`, the directory would get a warning about the batch's own files.
    words = [*job.get("command", ()), *job.get("args", ()), batch.task_folder]
    vary, repeat = without_repeat(layout or {})
    terms = TaskTerms(
        tasks=source,
        vary=vary,
        repeat=repeat,
        env=job.get("env"),
        image=job.get("image"),
        judge=job.get("judge"),
        escalate=job.get("escalate"),
    )
    return read_task_list(words, terms, on_warning, is_new=False, is_exact=batch.has_exact_values)


def _with_hidden_list(job: dict[str, object], source: _Tasks) -> dict[str, object]:
    """Hides a further list from the jobs of a judged batch, like its first."""
    from maxwell.client.task_lists.reader import TaskTerms, judge_only_files

    files = judge_only_files(cast("TaskTerms", job | {"tasks": source}))
    return job | {"judge_only_files": files} if files else job


def _task_ids(chosen: str | int | Iterable[str | int] | None) -> list[str]:
    if chosen is None:
        return []
    if isinstance(chosen, str) or not isinstance(chosen, Iterable):
        return [str(chosen)]
    ids = [str(one) for one in chosen]
    if not ids:  # It must not stand for all tasks.
        raise ConfigError("task: expected at least one task", code="MX1006")
    return ids
