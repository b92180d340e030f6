"""Compares the code, the task list and the verdicts of a replay with those of its source."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from maxwell.batch.replay.baseline import first_verdict, read_baseline
from maxwell.batch.views.scores import names_text
from maxwell.config.tasks import TaskTemplate
from maxwell.records.code_versions import have_same_prompts
from maxwell.records.list_digest import describe_tasks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.batch.runs.saved_run import SavedRun
    from maxwell.config.replay_source import ReplaySource
    from maxwell.records.api.models import BatchProgress
    from maxwell.records.code_versions import CodeVersion
    from maxwell.records.task_results import Task

_NAMES_MAX: Final = 10
_WORDS: Final = {True: "matches", False: "differs", None: "cannot be compared"}


@dataclass(frozen=True)
class ReplayOutcome:
    """How a replay differs from its source. A comparison that is impossible gives None."""

    source: ReplaySource
    has_same_agent: bool | None
    has_same_judge: bool | None
    has_same_tasks: bool | None
    same_verdicts: int
    """The number of rows whose first tries have the same verdict, and any grade, in both runs."""
    different: tuple[str, ...]
    """The rows that have another verdict or grade, by their IDs or else the names of their jobs."""
    unscored: tuple[str, ...]
    """The rows that have a verdict only in the source."""

    def __str__(self) -> str:
        compared = self.same_verdicts + len(self.different) + len(self.unscored)
        verdicts = f"{self.same_verdicts:,} of {compared:,} verdicts match"
        for label, names in (("different", self.different), ("unscored", self.unscored)):
            if names:
                listed = names_text(dict(enumerate(names[:_NAMES_MAX])), len(names))
                verdicts += f", {len(names):,} {label}{listed}"
        digests = {
            "the agent's code": self.has_same_agent,
            "the judge's code": self.has_same_judge,
            "the task list": self.has_same_tasks,
        }
        parts = ", ".join(f"{name} {_WORDS[is_same]}" for name, is_same in digests.items())
        subject = "the signed score of " if self.source.score_sha256 else ""
        return f"compared with {subject}{self.source.run!r}: {verdicts}; {parts}"


def replay_outcome(run: SavedRun) -> ReplayOutcome | None:
    """Returns None for a shared copy, or a run that replays none."""
    progress = run.status.process.batch
    if not (progress and progress.replay) or (baseline := read_baseline(run.files)) is None:
        return None
    same_verdicts = 0
    different: list[str] = []
    unscored: list[str] = []
    for task in run.tasks():
        expected = baseline.verdicts.get(task.index)
        if expected is None or task.result.is_skipped or not progress.is_listed(task):
            continue
        if (verdict := first_verdict(task.result, progress)) is None:
            unscored.append(_name_of(task, progress))
        elif verdict.matches(expected):
            same_verdicts += 1
        else:
            different.append(_name_of(task, progress))
    rows = ([row[column] for column in progress.columns] for row in run.results.rows())
    tasks_sha256 = describe_tasks(progress.columns, rows)["sha256"]
    before, now = baseline.code, progress.code
    return ReplayOutcome(
        source=progress.replay,
        has_same_agent=before and now and _is_same(before.agents, now.agents),
        has_same_judge=before and now and _is_same(before.judges[-1:], now.judges[-1:]),
        has_same_tasks=tasks_sha256 == baseline.tasks_sha256 if baseline.tasks_sha256 else None,
        same_verdicts=same_verdicts,
        different=tuple(different),
        unscored=tuple(unscored),
    )


def _is_same(before: Sequence[CodeVersion], now: Sequence[CodeVersion]) -> bool | None:
    """The digest of a function also covers its paths and its process, so it can only confirm."""
    has_same_prompts = have_same_prompts(before, now)
    if has_same_prompts is False:
        return False
    old, new = ({version.sha256 for version in versions} - {""} for versions in (before, now))
    if old and old == new:
        return has_same_prompts
    return False if any(version.file_count for version in (*before, *now)) else None


def _name_of(task: Task, progress: BatchProgress) -> str:
    columns = list(progress.columns)
    template = TaskTemplate(columns, vary=progress.vary, other_id=progress.id_column)
    (row_id,) = template.row_ids([[task.values[column] for column in columns]])
    return row_id.removeprefix(f"{progress.id_column}=") or task.name
