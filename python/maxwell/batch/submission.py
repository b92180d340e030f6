"""Reads the task list of a submission, and derives the submissions that a batch stores."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from msgspec.structs import replace

from maxwell.config.batches import COUNT_MAX
from maxwell.config.escalation import parse_escalation
from maxwell.config.job_options import JUDGE_KEYS
from maxwell.config.job_rules import runs_command
from maxwell.config.redaction import SECRET_NAME, SECRET_VALUE
from maxwell.config.tasks import (
    TaskTemplate,
    check_tasks,
    has_unfilled_id,
    split_folder,
    task_template,
    unfilled_id_error,
)
from maxwell.config.variants import check_vary, rows_per_task, with_repeat
from maxwell.errors import ConfigError
from maxwell.gateway.shared.environment import is_provider_variable
from maxwell.gateway.shared.providers import server_variables
from maxwell.records.function_command import OPTIONAL_GRADE
from maxwell.records.pick_options import check_margin_unit, check_pick, check_pick_values
from maxwell.records.run_order import SEED_MAX
from maxwell.records.threshold import parse_solved_min
from maxwell.units import format_cost, parse_cost_microusd

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.batch.core.template import BatchTemplate
    from maxwell.records.api.models import Submission

_COLUMN: Final = re.compile(r"\{([\w .-]+)\}")


def read_tasks(body: Submission) -> tuple[Submission, TaskTemplate | None]:
    """Returns a submission as that of a batch with one job for each task, if it has tasks.

    Raises:
        ConfigError: MX1006 for an invalid list, MX1009 for a conflict with another setting.
    """
    _check_run_options(body)
    if body.tasks is None or body.is_retry:  # The engine checks the rows that a resume adds.
        return body, None
    if body.process is None:
        raise _conflict("tasks: cannot be used with a fleet file")
    process = dict(body.process)
    count = len(body.tasks.rows)
    check_vary(body.tasks.vary)
    vary = with_repeat(body.tasks.vary, body.tasks.repeat)
    template = task_template(body.tasks.columns, process.get("escalate"))
    template = replace(template, variables=body.tasks.variables, vary=vary, has_exact_values=True)
    below = ""  # The part of the working directory that starts at its first placeholder.
    if isinstance(folder := process.get("folder"), str):
        base, below = split_folder(template, folder)
        process["folder"] = base or "."
    if below and body.directory:
        raise _conflict("tasks: a working directory that is uploaded cannot have placeholders")
    program = _items(process.get("command"))[:1]
    if any(
        isinstance(word, str) and template.is_in(word) for word in (*program, process.get("module"))
    ):
        raise _conflict(
            "tasks: the program cannot have placeholders",
            "to run each value as a script, use sh -c 'eval {task}'",
        )
    template = check_tasks(replace(template, folder=below), body.tasks.rows)
    template = template.with_other_id(body.tasks.rows)
    if isinstance(folder, str) and has_unfilled_id(template, folder):
        raise unfilled_id_error(template)
    if isinstance(escalate := process.get("escalate"), str):
        first_task = body.tasks.rows[: rows_per_task(template.vary)]
        for step in range(len(parse_escalation(escalate).values)):
            check_tasks(template.for_attempt(escalate, 1, step), first_task)
    _check_placeholders(process, template, body.tasks.rows)
    if process.setdefault("count", count) != count:
        raise _conflict(f"count: must be omitted or equal the number of tasks, {count:,}")
    is_default = body.has_default_parallel or ("parallel" not in process and "command" in process)
    process.setdefault("parallel", min(count, COUNT_MAX))
    return replace(body, process=process, has_default_parallel=is_default), template


def with_transcripts_decided(body: Submission) -> Submission:
    """States whether a batch of commands has `transcripts`, so that its later runs keep that.

    A retry without the key continues a batch that has none.
    """
    process = body.process or {}
    if not runs_command(process) or (body.tasks is None and "parallel" not in process):
        return body
    return replace(body, process={"transcripts": not body.is_retry} | process)


def _check_placeholders(
    process: Mapping[str, object], tasks: TaskTemplate, rows: Sequence[list[str]]
) -> None:
    from maxwell.client.task_lists.task_values import check_values
    from maxwell.client.task_lists.unknown_names import check_command, check_settings

    words = [str(word) for key in ("command", "args") for word in _items(process.get(key))]
    check_command(words, tasks)
    env = cast("dict[str, object]", env) if isinstance(env := process.get("env"), dict) else {}
    names = env.keys() if tasks.variables is None else env.keys() & tasks.variables
    check_settings({f"env: {name}": str(env[name]) for name in names}, tasks)
    judge, escalate = (str(process.get(key) or "") for key in ("judge", "escalate"))
    check_values(words, judge, escalate, tasks, rows)


def _items(value: object) -> list[object]:
    """The process is parsed later, so its values may still have any type."""
    return cast("list[object]", value) if isinstance(value, list) else []


def _check_run_options(body: Submission) -> None:
    process = body.process or {}
    if body.is_retry and "name" not in process:  # `is_retry` is also set for a resume.
        raise _conflict("is_retry: requires the name of a batch, whose tasks the node has")
    for field in ("is_resume", "has_new_judge", "allows_new_agent", "task_ids"):
        if getattr(body, field) and not body.is_retry:
            raise _conflict(f"{field}: requires is_retry")
    if body.is_retry and body.tasks is not None and not body.is_resume:
        raise _conflict("is_retry: cannot add tasks without is_resume")
    if body.task_ids and body.is_resume:
        raise _conflict("task_ids: cannot be used with is_resume, which gives no extra tries")
    if body.has_new_judge and "judge" not in process:
        key = next((key for key in JUDGE_KEYS if key in process), "has_new_judge")
        raise _conflict(f"{key}: requires a judge")
    if body.tasks_max is not None and body.tasks_max < 1:
        raise ConfigError("tasks_max: must be at least 1", code="MX1006")
    if body.shuffle is not None:
        if not 0 <= body.shuffle <= SEED_MAX:
            raise ConfigError(f"shuffle: the seed must be from 0 to {SEED_MAX}", code="MX1006")
        if body.is_retry:
            raise _conflict("shuffle: a batch keeps the order that it was submitted with")
    if body.solved_min is not None:
        parse_solved_min(body.solved_min)
    _check_pick(body)
    is_batch = body.tasks is not None or "parallel" in process
    for field in ("tasks_max", "shuffle", "solved_min"):
        if getattr(body, field) is not None and not is_batch:
            raise _conflict(f"{field}: requires a batch", "pass --tasks FILE or --count N")


def _check_pick(body: Submission) -> None:
    """Leaves a resume to the engine, which has the batch's earlier settings."""
    check_pick_values(body.pick, body.pick_margin)
    if body.pick is None and body.pick_margin is None:
        return
    if body.is_retry and not body.is_resume:
        raise _conflict("pick: a retry cannot change it", "pass it to `maxwell resume`")
    if body.is_retry:
        return
    process = body.process or {}
    check_pick(
        body.pick,
        body.pick_margin,
        {} if body.tasks is None else body.tasks.vary,
        escalates=bool(process.get("escalate")),
        has_threshold=body.solved_min is not None,
    )
    grade = process.get("grade")
    has_grades = None if grade == OPTIONAL_GRADE else bool(grade)
    check_margin_unit(body.pick, body.pick_margin, has_grades=has_grades)


def without_run_options(body: Submission) -> Submission:
    """Omits the fields that apply to one request, and not to a batch's jobs or later runs."""
    return replace(
        body,
        id="",
        tasks=None,
        tasks_max=None,
        shuffle=None,
        solved_min=None,
        pick=None,
        pick_margin=None,
        is_resume=False,
        has_new_judge=False,
        allows_new_agent=False,
        task_ids=[],
    )


def retry_submission(body: Submission, tasks: TaskTemplate | None) -> str:
    """Returns the JSON that a node keeps for a retry, which has no tasks and no secrets."""
    if body.process is None:
        return ""
    process = dict(body.process)
    env = cast("dict[str, object]", process.get("env", {}))
    servers = server_variables({name: str(value) for name, value in env.items()})
    withheld = [
        name for name, value in env.items() if _is_secret(name, str(value), body, tasks, servers)
    ]
    if withheld:
        process["env"] = {name: env[name] for name in env.keys() - withheld}
    kept = replace(without_run_options(body), process=process, is_retry=True, withheld_env=withheld)
    return msgspec.json.encode(kept).decode()


def has_job_limit(template: BatchTemplate, submission: str) -> bool:
    """Returns whether a batch was given a `spend_max`, which may equal its total by chance."""
    if template.config.own_spend_max_microusd is not None:
        return True
    if template.is_portable:  # Its submission may be encrypted.
        submission = msgspec.json.decode(template.cluster_job)["work"]
    return bool(submission) and "spend_max" in msgspec.json.decode(submission)["process"]


def with_total(submission: str, microusd: int | None) -> str:
    """Returns the JSON of a batch's submission with its total, which may have been raised since."""
    if microusd is None:
        return submission
    work: dict[str, Any] = msgspec.json.decode(submission)
    if parse_cost_microusd(work["process"]["total_spend_max"], what="total_spend_max") == microusd:
        return submission
    work["process"]["total_spend_max"] = format_cost(microusd, exact=True)
    return msgspec.json.encode(work).decode()


def cluster_job_of(template: BatchTemplate) -> str:
    """Returns the JSON of the row from which the cluster derives a portable batch's jobs."""
    if not template.is_portable or template.config.total_spend_max_microusd is None:
        return template.cluster_job
    row: dict[str, Any] = msgspec.json.decode(template.cluster_job)
    row["work"] = with_total(row["work"], template.config.total_spend_max_microusd)
    return msgspec.json.encode(row).decode()


def _is_secret(
    name: str, value: str, body: Submission, tasks: TaskTemplate | None, servers: frozenset[str]
) -> bool:
    """A variable with a placeholder, such as `SORT_KEY={column}`, is no secret by name alone."""
    if name in body.withheld_env:
        return True
    if body.is_retry:  # Only the engine has the columns, so any `{name}` counts as a placeholder.
        tasks = TaskTemplate(_COLUMN.findall(value))
    elif tasks is not None and tasks.variables is not None and name not in tasks.variables:
        tasks = None  # The placeholders of this variable are not filled.
    if tasks is not None and tasks.is_in(value) and not SECRET_VALUE.search(value):
        return False
    return _looks_secret(name, value, servers)


def without_secrets(env: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that a node may keep after their jobs have ended."""
    servers = server_variables(env)
    return {name: value for name, value in env.items() if not _looks_secret(name, value, servers)}


def _looks_secret(name: str, value: str, servers: frozenset[str]) -> bool:
    return bool(
        name in servers
        or is_provider_variable(name)
        or SECRET_NAME.search(name)
        or SECRET_VALUE.search(value)
    )


def _conflict(text: str, hint: str | None = None) -> ConfigError:
    return ConfigError(text, code="MX1009", hint=hint)
