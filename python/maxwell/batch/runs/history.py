"""Records the settings of a batch's first run, and of each resume and retry, for people to read.

The original is part of the run's signed settings, and `history.json` is a copy.
"""

from __future__ import annotations

import json
import os
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, cast

from maxwell.batch.functions.store import RunFunctions, functions_of
from maxwell.batch.publishing.terms import record_terms
from maxwell.client.sync import SyncNode
from maxwell.config.job_options import JOB_OPTIONS, LIMITS
from maxwell.config.redaction import Redactor
from maxwell.config.replay_source import is_offline
from maxwell.errors import MaxwellError
from maxwell.records.list_digest import describe_tasks
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.batch.runs.node_state import RunNodeState
    from maxwell.client.sync import SyncProcess
    from maxwell.records.api.models import Submission

_SCHEMA: Final = "maxwell.batch-history/1"
_LIMITS: Final = frozenset(
    {option.key for option in JOB_OPTIONS if option.flag and option.flag.heading == LIMITS}
    | {"total_spend_max", "funds", "parallel", "failures_max", "tasks_max"}
)
_OMITTED: Final = frozenset({"name", "count", "env", "env_only", "replay"})


class RecordingNode(SyncNode):
    """A client of a run's private node that passes the history to `store` for each submission."""

    def __init__(self, state: RunNodeState, history: str, store: Callable[[str], None]) -> None:
        super().__init__(state.address)
        self._runs: list[dict[str, Any]] = json.loads(history)["runs"] if history else []
        self._store = store
        self._run = state.path.parent
        self.functions = RunFunctions(state.path, self)

    @property
    def has_variants(self) -> bool:
        """Whether the batch has been submitted with `vary` or `repeat`."""
        return any({"vary", "repeat"} & run["options"].keys() for run in self._runs)

    def send(self, work: Submission) -> list[SyncProcess]:
        """Records a run before its first job can start, and takes that back if none will."""
        work = self.functions.attach(work)
        record_terms(self._run, work)
        if is_offline(work.process or {}):
            from maxwell.batch.replay.offline import with_placeholders

            work = with_placeholders(work, self._run)
        earlier = self._runs
        self._record([*earlier, describe_run(work) | {"tasks": self._tasks(work)}])
        try:
            processes = super().send(work)
        except MaxwellError as error:
            if error.code != "MX2001":  # A node that has crashed may have accepted it.
                self._record(earlier)
            raise
        if not processes:
            self._record(earlier)
        return processes

    def _tasks(self, work: Submission) -> dict[str, object] | None:
        if work.tasks is not None:
            return describe_tasks(work.tasks.columns, work.tasks.rows)
        if not (work.is_retry or work.is_resume):
            return None  # A single job.
        if self._runs and self._runs[0]["action"] == "run":
            first, *later = (run["tasks"] for run in self._runs)
            if all(tasks == first for tasks in later):  # Then the list has never changed.
                return first
        batch = self.process(str((work.process or {})["name"]))
        progress = batch.info().batch
        columns = progress.columns if progress else ()
        rows = ([task.values[column] for column in columns] for task in batch.tasks())
        return describe_tasks(columns, rows)

    def _record(self, runs: list[dict[str, Any]]) -> None:
        self._store(history_text(runs))
        self._runs = runs


def history_text(runs: list[dict[str, Any]]) -> str:
    """Returns the content of `history.json`."""
    text = json.dumps({"schema": _SCHEMA, "runs": runs}, indent=2, ensure_ascii=False)
    return f"{text}\n".encode(errors="backslashreplace").decode()


def describe_run(work: Submission) -> dict[str, object]:
    """Returns the entry of a submission, except for its task list."""
    options = _redacted_options(work)
    command = options.pop("command", None)
    if command is None:
        command = [options.pop("module", ""), *options.pop("args", ())]
    judge = options.pop("judge", None)
    steps = options.pop("escalate", None)
    entry: dict[str, object] = {
        "action": _action(work),
        "started_at": datetime.now(UTC).isoformat(timespec="seconds"),
        "version": __version__,
        "command": command,
        "judge": judge,
        "steps": steps,
        "limits": {key: value for key, value in options.items() if key in _LIMITS},
        "options": {key: value for key, value in options.items() if key not in _LIMITS},
    }
    if functions := functions_of(work.process or {}):
        entry["functions"] = {
            role: {"name": function.name, "sha256": function.sha256}
            for role, function in functions.items()
        }
    return entry


def _action(work: Submission) -> str:
    if work.is_resume:
        return "resume"
    return "retry" if work.is_retry else "run"


def _redacted_options(work: Submission) -> dict[str, Any]:
    process = work.process or {}
    env = cast("Mapping[str, str]", process.get("env", {}))
    redactor = Redactor([*os.environ.items(), *env.items()])
    options = {key: _redacted(process[key], redactor) for key in sorted(process.keys() - _OMITTED)}
    if work.has_default_parallel:
        options.pop("parallel", None)
    for field in ("tasks_max", "shuffle", "solved_min", "pick", "pick_margin"):
        if (value := getattr(work, field)) is not None:
            options[field] = value
    if work.tasks is not None and work.tasks.repeat is not None:
        options["repeat"] = work.tasks.repeat
    if work.tasks is not None and work.tasks.vary:
        vary = work.tasks.vary
        options["vary"] = {name: _redacted(values, redactor) for name, values in vary.items()}
    if work.task_ids:  # The IDs are values of the list.
        options["chosen_tasks"] = len(work.task_ids)
    if work.has_new_judge:
        options["has_new_judge"] = True
    if work.allows_new_agent:
        options["allow_new_agent"] = True
    return options


def _redacted(value: object, redactor: Redactor) -> object:
    if isinstance(value, int | float | None):
        return value
    if isinstance(value, list | tuple):
        return redactor.words(map(str, cast("Sequence[object]", value)))
    return redactor.text(str(value))
