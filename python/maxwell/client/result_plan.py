"""Lists the results that a cluster keeps of a job or batch, and reports the missing ones."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

from maxwell.client.requests import directory_path
from maxwell.errors import ConfigError, NodeError
from maxwell.records.task_results import EMPTY_RESULT, RESULT_DAYS
from maxwell.util.file_trees.write_back.report import PROTECTED, RENAMED

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.records.api.models import Process
    from maxwell.records.task_results import Task

_UNWRITTEN: Final = "some files could not be written"
_REFUSED: Final = "some paths are protected"
_HINTS: Final = {
    RENAMED: "download to an empty directory, and give each task its own --workdir",
    _UNWRITTEN: "see the warnings, and download to an empty, writable directory with free space",
    _REFUSED: "a download never writes a .venv or changes your repository; submit with "
    "`--exclude .venv`, or have the job use another name for the paths in the warnings",
}
_ABSENT_HINT: Final = (
    f"results are kept for {RESULT_DAYS} days; if `maxwell node ls` shows a node as down, "
    "start it and download again"
)


class ResultPlan:
    """Plans a download. Raises `ConfigError` (MX1009) if there is nothing to download.

    Attributes:
        is_kept: whether the results are the cluster's, and not those of an uploaded directory.
        archives: job names and URL paths. Final attempts are first, so they win a name conflict.
        missing: why results are missing, by job name.
    """

    def __init__(self, status: Process, tasks: list[Task]) -> None:
        self.missing: dict[str, str] = {}
        # Each is (age, job, number, result ID). A task's final attempt has the age 0.
        attempts = [(0, status.name, 1, status.result_id or "")]
        for task in tasks:
            history = task.result.history[::-1]
            attempts += [(n, task.name, one.number, one.result_id) for n, one in enumerate(history)]
            if not (history and history[0].result_id) or task.result.outcome == "active":
                self.missing[task.name] = "no result was stored"
        self.is_kept = any(result_id for *_, result_id in attempts)
        self.archives: list[tuple[str, str]] = []
        self._must_not_conflict: set[str] = set()  # In these, a renamed file counts as missing.
        for age, name, number, result_id in sorted(attempts, key=lambda attempt: attempt[0]):
            path = f"{directory_path(name)}?{urlencode({'result': result_id, 'attempt': number})}"
            if result_id not in ("", EMPTY_RESULT):
                self.archives.append((name, path))
            if tasks and tasks[0].values and not age:
                self._must_not_conflict.add(path)
        if not (self.is_kept or status.directory_id):
            raise ConfigError(
                f"{status.name!r} has no uploaded directory and no stored results to download",
                code="MX1009",
                hint="only a remote node's VMs and a cluster's portable jobs that ran to their "
                "exit have them; other jobs write their files in place",
            )

    def on_written(self, job: str, path: str, warnings: list[str], is_complete: bool) -> None:
        """Takes in what `write_results` has returned for one of `archives`."""
        if not is_complete:
            self.missing[job] = _REFUSED if any(PROTECTED in w for w in warnings) else _UNWRITTEN
        elif path in self._must_not_conflict and any(w.startswith(RENAMED) for w in warnings):
            self.missing[job] = RENAMED

    @contextmanager
    def collecting_errors(self, job: str) -> Generator[None]:
        """Lets a download continue after a result that the cluster cannot provide."""
        try:
            yield
        except NodeError as error:
            is_gone = error.code == "MX2032"
            self.missing[job] = "expired, or on no node that is up" if is_gone else error.message

    def check(self) -> None:
        """Raises `NodeError` (MX2032), naming each job, if results are missing."""
        jobs: dict[str, list[str]] = {}
        for job, reason in self.missing.items():
            jobs.setdefault(reason, []).append(job)
        if jobs:
            groups = (f"{', '.join(names)} ({reason})" for reason, names in jobs.items())
            raise NodeError(
                f"results are missing for {'; '.join(groups)}",
                code="MX2032",
                hint="; ".join(dict.fromkeys(_HINTS.get(why, _ABSENT_HINT) for why in jobs)),
            )
