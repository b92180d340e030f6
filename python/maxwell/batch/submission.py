"""Reads the task list of a submission, and derives the submissions that a batch stores."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from msgspec.structs import replace

from maxwell.config.batches import COUNT_MAX
from maxwell.config.escalation import parse_escalation
from maxwell.config.tasks import TaskTemplate, check_tasks, split_folder, task_template
from maxwell.errors import ConfigError
from maxwell.gateway.shared.environment import is_provider_variable
from maxwell.gateway.shared.providers import server_variables
from maxwell.units import format_cost, parse_cost_microusd

if TYPE_CHECKING:
    from maxwell.api.models import Submission
    from maxwell.batch.core.template import BatchTemplate

_SECRET_NAME: Final = re.compile(
    r"(?i)(?:(?:^|_)(?:keys?|(?:ssh)?pass|auth|grant|cookie|pat|headers|dsn|webhook)"
    r"|_pwd|apikeys?|token|secrets?|pass(?:word|wd|phrase)|credentials?)(?:_|$)"
)
_SECRET_VALUE: Final = re.compile(
    r"://[^/\s]*@|^sk-|PRIVATE KEY-----|(?i:(?:password|accountkey|accesskey)=)"
)
"""Matches a URL or a connection string with credentials, and most providers' and private keys."""
_COLUMN: Final = re.compile(r"\{([\w .-]+)\}")


def read_tasks(body: Submission) -> tuple[Submission, TaskTemplate | None]:
    """Returns a submission as that of a batch with one job for each task, if it has tasks.

    Raises:
        ConfigError: MX1006 for an invalid list, MX1009 for a conflict with another setting.
    """
    if body.is_retry and (body.tasks is not None or "name" not in (body.process or {})):
        raise _conflict("is_retry: requires the name of a batch, whose tasks the node has")
    if body.tasks is None:
        return body, None
    if body.process is None:
        raise _conflict("tasks: cannot be used with a fleet file")
    process = dict(body.process)
    count = len(body.tasks.rows)
    template = task_template(body.tasks.columns, process.get("escalate"))
    template = replace(template, variables=body.tasks.variables)
    below = ""
    if isinstance(folder := process.get("folder"), str):
        base, below = split_folder(template, folder)
        process["folder"] = base or "."
    if below and body.directory:
        raise _conflict("tasks: a working directory that is uploaded cannot have placeholders")
    command = process.get("command")
    program = cast("list[object]", command)[:1] if isinstance(command, list) else []
    if any(
        isinstance(word, str) and template.is_in(word) for word in (*program, process.get("module"))
    ):
        raise _conflict(
            "tasks: the program cannot have placeholders",
            "to run each value as a script, use sh -c 'eval \"$MAXWELL_TASK_TASK\"'",
        )
    template = check_tasks(replace(template, folder=below), body.tasks.rows)
    if isinstance(escalate := process.get("escalate"), str):
        for step in range(len(parse_escalation(escalate).values)):
            check_tasks(template.for_attempt(escalate, 1, step), body.tasks.rows[:1])
    if process.setdefault("count", count) != count:
        raise _conflict(f"count: must be omitted or equal the number of tasks, {count:,}")
    is_default = body.has_default_parallel or ("parallel" not in process and "command" in process)
    process.setdefault("parallel", min(count, COUNT_MAX))
    return replace(body, process=process, has_default_parallel=is_default), template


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
    kept = replace(body, id="", process=process, tasks=None, is_retry=True, withheld_env=withheld)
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
    if name in body.withheld_env:
        return True
    if body.is_retry:  # Only the engine has the columns.
        tasks = TaskTemplate(_COLUMN.findall(value))
    elif tasks is not None and tasks.variables is not None and name not in tasks.variables:
        tasks = None
    if tasks is not None and tasks.is_in(value) and not _SECRET_VALUE.search(value):
        return False
    return bool(
        name in servers
        or is_provider_variable(name)
        or _SECRET_NAME.search(name)
        or _SECRET_VALUE.search(value)
    )


def _conflict(text: str, hint: str | None = None) -> ConfigError:
    return ConfigError(text, code="MX1009", hint=hint)
