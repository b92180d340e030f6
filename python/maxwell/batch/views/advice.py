"""Advises how to go on with a batch: `resume` for unscored tasks, and `retry` for extra tries.

A *pilot* runs only the first `tasks_max` tasks, a *pick* only those that help to choose a variant,
and the *total* is `--total-spend-max`. A judge is *suspect* if the batch stopped because that judge
kept crashing, or rejected all that an earlier one had accepted.

`next_step` chooses the advice: first the cases in which neither command helps, then `resume` if a
task is unscored, and otherwise `retry` or a new judge. The details follow from the `causes` of
the unscored or unsolved tasks. Each is a `records.judging.Obstacle`, or else the cause of an exit.
"""

from __future__ import annotations

import shlex
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, Literal

from maxwell.batch.views.estimates import higher_total_microusd
from maxwell.batch.views.explanation import avoided_lines
from maxwell.batch.views.pick_text import failure_clauses
from maxwell.config.batches import member_name
from maxwell.config.variants import variants
from maxwell.records.api.batch_progress import progress_of, scores_of
from maxwell.records.model_bill import error_status, total
from maxwell.units import format_count
from maxwell.util.printable_text import escaped
from maxwell.views.limit_advice import cost_argument, cut_notice, cut_text, higher_limit
from maxwell.views.pilot_limit import pilot_option

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.model_bill import ModelBill

_REMEDIES: Final = {
    "credit": "add credit at the provider",
    "key": "export a valid key or add --env-file",
    "crash": "repair what causes the error",
    "start_failed": "remove what kept the jobs from starting",
    "host_memory": "make more memory available",
    "output_lost": "make room on the disk",
}
"""The steps that must precede `resume`, by cause."""
_OWN_LIMITS: Final = {
    "timeout": "--timeout",
    "memory_max": "--memory-max",
    "energy_max": "--energy-max",
}
"""The limits that `retry` can raise, but for which a status suggests no amount."""
_REPAIRABLE: Final = frozenset(
    {
        "exited",
        "signal",
        "trap",
        "loop",
        "output_max",
        "processes_max",
        "conversation",
        "other_limit",
    }
)
"""The causes of an unsolved task for which `retry` is advised "after a repair"."""


def ending_hint(batch: Process) -> str:
    """Says how to go on with a finished batch, unless `cut_warning` does; otherwise empty."""
    progress = progress_of(batch)
    if batch.outcome is None or not (progress.failed or progress.cancelled):
        return ""
    if _has_complete_pick(progress):
        return "; ".join(_judge_advice(batch))  # Unsolved runs are what tells variants apart.
    parts = [*failure_clauses(progress), *avoided_lines(progress)]
    if progress.omitted:
        subject = "the pilot" if progress.tasks_max else "the retry"
        parts.append(f"{subject} left out {format_count(progress.omitted, row_noun(progress))}")
    if not cut_warning(batch):
        parts.append(next_step(batch))
    return "; ".join(filter(None, parts))


def cut_warning(process: Process) -> str:
    """Reports the cut replies of a job, or of a batch's latest run; otherwise empty."""
    if not process.batch:
        return cut_notice([process])
    replies = total(process.models).truncated - process.batch.earlier_truncated
    if replies <= 0 or not (process.batch.failed and process.batch.retryable):
        return ""
    text = f"{cut_text(replies)}, and such tasks are not solved"
    advice = next_step(process) if process.outcome else ""
    return f"{text}; {advice}" if advice else text


def continue_command(
    batch: Process, command: Literal["resume", "retry"] = "resume", *, raises_total: bool = False
) -> str:
    """Returns the command line, with the files and higher dollar limits that its tasks lacked."""
    progress = progress_of(batch)
    scores = scores_of(progress)
    causes = set(scores.unscored.causes)
    tasks = _unscored_in_pilot(progress)
    line = f"maxwell {command} {shlex.quote(batch.name)}"
    if command == "retry":
        causes.update(scores.unsolved.causes)
        tasks = (progress.tasks_max or progress.count) - progress.succeeded - progress.skipped
    elif tasks or (progress.outside_pilot and progress.is_judge_suspect):
        line += pilot_option(progress)  # A plain `resume` would go on to the whole list.
    else:
        tasks = _unscored(progress)

    for file in dict.fromkeys(failure.missing_file for failure in scores.unscored.failures):
        line += f" --dir {escaped(shlex.quote(f'{file}:ro'))}" if file else ""
    if batch.spend_max_microusd is not None and "spend_max" in causes:
        line += f" --spend-max {higher_limit(batch.spend_max_microusd, total(batch.models))}"
    is_exhausted = raises_total or _is_total_exhausted(batch, causes)
    if (higher := higher_total_microusd(batch, tasks, is_exhausted=is_exhausted)) is not None:
        line += f" --total-spend-max {cost_argument(higher)}"
    return line


def total_option(batch: Process, tasks: int) -> str:
    """Returns the option that raises an exhausted total, so that it covers `tasks` more tasks."""
    higher = higher_total_microusd(batch, tasks, is_exhausted=True)
    return f"--total-spend-max {'COST' if higher is None else cost_argument(higher)}"


def is_clean_pilot(progress: BatchProgress) -> bool:
    """Returns whether a pilot has no failures other than wrong answers, which its score names."""
    wrong_answers = scores_of(progress).unsolved.causes.get("wrong_answer", 0)
    return progress.succeeded + wrong_answers + progress.skipped == progress.tasks_max


def row_noun(progress: BatchProgress) -> str:
    """Returns the word for a row. With `--vary`, each task has several, which are called runs."""
    return "run" if progress.vary else "task"


def _unscored(progress: BatchProgress) -> int:
    """Counts the rows without a verdict, including those outside a pilot, but not skipped ones."""
    scored = progress.succeeded + scores_of(progress).unsolved.count
    return progress.count - progress.skipped - scored


def _has_complete_pick(progress: BatchProgress) -> bool:
    """Returns whether a batch picks a variant, and a plain `resume` would start no run."""
    if progress.pick is None:
        return False
    if progress.pick.is_decided and not progress.is_judge_suspect:
        return _unscored(progress) == progress.outside_pilot
    return not _unscored(progress)


def _unscored_in_pilot(progress: BatchProgress) -> int:
    if progress.tasks_max is None:
        return 0
    return _unscored(progress) - progress.outside_pilot


def _is_total_exhausted(batch: Process, causes: Collection[str]) -> bool:
    if (limit := progress_of(batch).total_spend_max_microusd) is None:
        return False
    if "total" in causes or (batch.cause == "spend_max" and "daily" not in causes):
        return True
    # While most of the total is left, it was another limit, such as the account's energy.
    return "other_limit" in causes and 2 * total(batch.models).cost_microusd >= limit


def next_step(batch: Process) -> str:
    """Says how to go on with a finished batch, and what to repair first; empty if nothing helps."""
    progress = progress_of(batch)
    if batch.outcome == "lost" and batch.cause == "node_lost":
        node = f"node {batch.node}" if batch.node else "its node"
        return f"start {node}; if it is gone, submit the batch again, with --carry"
    if not progress.can_run_again:
        return ""
    if batch.cause == "grant_ended":
        return "submit the other tasks with a new grant"
    if set(scores_of(progress).unscored.causes) == {"conflict"} and not progress.cancelled:
        return "next time, give each task a directory, such as --workdir 'runs/{id}/{attempt}'"
    if _unscored(progress) > progress.outside_pilot or (
        progress.outside_pilot and progress.is_judge_suspect
    ):
        return _resume_advice(batch)
    if progress.outside_pilot and not _has_complete_pick(progress):
        return "; ".join([*_judge_advice(batch), _resume_advice(batch)])
    return "; ".join(filter(None, [_extra_try_advice(batch), *_judge_advice(batch)]))


def _judge_advice(batch: Process) -> list[str]:
    """Says how to check and replace a judge that may be broken, if all answers have a verdict."""
    progress = progress_of(batch)
    parts: list[str] = []
    if "judge_limit" in scores_of(progress).unsolved.causes:
        name = shlex.quote(batch.name)
        parts.append(
            f"if the judge needs more time, run `maxwell resume {name} --judge-timeout TIME`; "
            f"add any other limit to `{_new_judge_command(batch)}`"
        )
    rejects_all = not progress.succeeded and "wrong_answer" in scores_of(progress).unsolved.causes
    if rejects_all and not progress.judge_error:
        job = _typical_unsolved_job(batch)
        parts.append(f"the judge accepted no answer, so check one with `maxwell logs {job}`")
    if progress.judge_error or rejects_all:
        command = _new_judge_command(batch)
        parts.append(f"if the judge is broken, `{command}` judges the kept attempts again")
    return parts


def _new_judge_command(batch: Process) -> str:
    return f"maxwell resume {shlex.quote(batch.name)} --judge COMMAND"


def _resume_advice(batch: Process) -> str:
    progress = progress_of(batch)
    causes = scores_of(progress).unscored.causes
    command = continue_command(batch)
    if progress.is_offline and "unrecorded" in causes:
        return (
            "`maxwell why JOB` shows where a task left the recorded replies; to pay for the "
            f"missing calls, export a key, and run `{command} --total-spend-max COST`"
        )
    if "results_missing" in causes and not progress.silent_nodes:
        return (
            "start any node that is down to receive the results, or see `maxwell why JOB` for "
            "where they are kept; to repeat the tasks instead, remove such nodes and "
            f"run `{command}`"
        )
    text = "to continue, "
    if (bill := _unknown_variant_model(batch)) is not None:
        text = f"{_misspelling_advice(progress, bill)}; otherwise, make it available, and then "
    text += "".join(f"{step}, and then " for step in _remedies(batch))
    new_judge = f"run `{command} --judge COMMAND` with a corrected judge"
    if progress.is_judge_suspect and "crash" not in causes:
        text += f"{new_judge}; if the judge is right, `{command}` overrules the stop"
    elif "no_grade" in causes:
        text += (
            f"run `{command} --grade REGEX` with a corrected pattern or --judge, or `{command}` "
            "to run the same judge again"
        )
    elif "judge_failed" in causes:
        text += f"{new_judge}, or `{command}` to run the same judge again"
    else:
        text += f"run `{command}`"
    if model := _unknown_step(batch):
        text += f"; that keeps --escalate, so if {model} is misspelt, start a new batch"
    if "memory_max" in causes:
        text += "; a job that reached the default memory limit needs a --memory-max"
    if "budget_exhausted" in causes:
        text += "; a job that ran out of credits needs more --funds"
    if "judge_declined" in causes:
        retry = f"maxwell retry {shlex.quote(batch.name)} --task ID"
        text += f"; if the judge can never score an attempt, `{retry}` gives its task an extra try"
    return text


def _unknown_step(batch: Process) -> str:
    """Returns a value of `--escalate` that names a model which has never been found."""
    values = {step.value for step in progress_of(batch).steps}
    models = (bill.model for bill in _unknown_models(batch))
    return next((escaped(model) for model in models if model in values), "")


def _unknown_variant_model(batch: Process) -> ModelBill | None:
    """Finds a model that has never been found, if it keeps only some variants out of a pick."""
    progress = progress_of(batch)
    pick = progress.pick
    if pick is None or pick.choice is None:
        return None
    all_values = variants(progress.vary)
    values = {value for failure in pick.failures for value in all_values[failure.variant].values()}
    for bill in _unknown_models(batch):
        # A value may add a provider's prefix to the name, or be only a part of it.
        if any(value in bill.model or bill.model in value for value in values):
            return bill
    return None


def _unknown_models(batch: Process) -> Iterator[ModelBill]:
    """Yields the models that never answered, and that the gateway refused or that gave a 404."""
    for bill in batch.models:
        is_unknown = bool(bill.refusal) or error_status(bill.error) == HTTPStatus.NOT_FOUND
        if is_unknown and bill.calls == bill.failed:
            yield bill


def _misspelling_advice(progress: BatchProgress, bill: ModelBill) -> str:
    """Says how to try the right model without paying again, since `resume` keeps all values."""
    pick, shuffle = progress.pick, progress.shuffle
    assert pick is not None, "BUG: the batch picks nothing"
    assert shuffle is not None, "BUG: a pick shuffles"
    text = (
        f"if {escaped(bill.model)} is misspelt, run only the right value on the pick's tasks, in a "
        f"new batch with `--shuffle {shuffle.seed} --tasks-max {pick.choice_tasks}` and no --pick"
    )
    if cause := bill.refusal.partition(". ")[0]:  # The job's warning has the rest.
        return f"its calls were refused ({escaped(cause)}); {text}"
    return text


def _remedies(batch: Process) -> list[str]:
    """Lists the steps without which `resume` would fail in the same way."""
    progress = progress_of(batch)
    causes = scores_of(progress).unscored.causes
    steps = [
        f"start node {node} or remove it with `maxwell node rm {node}`"
        for node in progress.silent_nodes
    ]
    if "daily" in causes:
        account = shlex.quote(batch.account)
        steps.append(f"wait until 00:00 UTC or run `maxwell account limit {account} COST/day`")
    elif "other_limit" in causes and not _is_total_exhausted(batch, causes):
        steps.append("raise the limit on its energy, grant or account")
    return steps + [remedy for cause, remedy in _REMEDIES.items() if cause in causes]


def _extra_try_advice(batch: Process) -> str:
    """Names `retry` if a repair or a higher limit could help. A wrong answer is just a result."""
    progress = progress_of(batch)
    causes = scores_of(progress).unsolved.causes
    if options := [option for cause, option in _OWN_LIMITS.items() if cause in causes]:
        change = f"with a higher {' or '.join(options)}"
    elif "spend_max" in causes:
        change = "with a higher limit"
    elif _REPAIRABLE.intersection(causes):
        change = "after a repair"
    else:
        return ""
    command = continue_command(batch, "retry") + (" --task ID" if progress.steps else "")
    text = f"for extra tries {change}, run `{command}`"
    if "loop" not in causes:
        return text
    return f"a loop may recur, so see `maxwell why {_typical_unsolved_job(batch)}` first; {text}"


def _typical_unsolved_job(batch: Process) -> str:
    """Names a job only if all have the same cause, since a status lists no cause by job."""
    progress = progress_of(batch)
    if len(scores_of(progress).unsolved.causes) == 1 and progress.failed_indexes:
        return shlex.quote(member_name(batch.name, progress.failed_indexes[0]))
    return "JOB"
