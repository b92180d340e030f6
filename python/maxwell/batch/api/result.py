"""The result of `maxwell.run_batch` and `maxwell.open_run`."""

from __future__ import annotations

from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self

from maxwell.batch.api.display import RunDisplay
from maxwell.batch.api.keywords import read_keywords, take_env_files
from maxwell.batch.api.result_text import ShownComparison, preformatted, result_text
from maxwell.batch.api.waiting import holding, run_to_end, showing_hints
from maxwell.batch.replay.outcome import ReplayOutcome, replay_outcome
from maxwell.batch.runs.batch_run import BatchRun
from maxwell.batch.runs.column_types import ColumnTypes
from maxwell.batch.runs.idle_run import is_idle
from maxwell.batch.runs.reading import read_run
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.batch.runs.work import describe_idle, next_submission
from maxwell.batch.views.pick_text import pick_clause
from maxwell.batch.views.scores import is_unjudged, solved_text
from maxwell.batch.views.task_table import TaskTable
from maxwell.errors import ConfigError, MaxwellError, NodeError
from maxwell.records.api.batch_progress import progress_of
from maxwell.records.batch_run import read_batch_run
from maxwell.records.model_bill import total
from maxwell.records.run_directory import RunDirectory
from maxwell.units import format_cost

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping
    from pathlib import Path

    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.records.api.models import Process
    from maxwell.records.comparison import Comparison, PickSummary
    from maxwell.records.task_results import Command
    from maxwell.records.threshold import Threshold


@dataclass(frozen=True)
class BatchScore:
    """Counts a batch's tasks, once for each variant and repetition. A pilot omits the rest."""

    solved: int
    unsolved: int
    unscored: int
    """The tasks without a verdict, which `resume` continues."""
    solved_without_extra_tries: int
    skipped: int = 0
    """The runs that a pick did not need. They count in none of the others."""

    @property
    def share(self) -> float:
        """The solved share of all these tasks, from 0 to 1. Unscored tasks could still raise it."""
        return self.solved / max(1, self.solved + self.unsolved + self.unscored)


class BatchResult:
    """A batch in its run directory. Printing it gives the summary.

    Attributes:
        path: the run directory, as an absolute path.
        name: the batch's name.
        status: the batch's status when its directory was last read.
        score: its score at that time.
    """

    status: Process
    score: BatchScore

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        with showing_hints():
            self.name = read_batch_run(RunDirectory(self.path).batch).name
        self._refresh()

    @property
    def cost_microusd(self) -> int:
        """The cost of all model calls, including those of judges and of earlier runs."""
        return total(self.status.models).cost_microusd

    @property
    def pick(self) -> PickSummary | None:
        """The variant that `pick` has chosen, its open rivals and the saving; else None."""
        return None if progress_of(self.status).pick is None else self.compare().pick

    @property
    def replay(self) -> ReplayOutcome | None:
        """How its code, task list and verdicts compare with the run that it replays; else None."""
        with showing_hints(), read_run(self.path) as run:
            return replay_outcome(run) if isinstance(run, SavedRun) else None

    def rows(self) -> list[dict[str, Any]]:
        """Returns the rows of `maxwell report --json`, which `pandas.DataFrame` accepts.

        The columns of a list that was given to `run_batch` have their own types.
        """
        with self._reading() as batch:
            progress = progress_of(self.status)
            table = TaskTable.of(progress)
            types, titles = ColumnTypes(self.path), table.column_titles.items()
            rows = [
                table.row(task) | {title: types.value(task, name) for name, title in titles}
                for task in batch.tasks(outputs=True)
            ]
            if len(rows) < progress.count:
                raise NodeError(
                    f"the table of {self.name!r} broke off after {len(rows):,} of "
                    f"{progress.count:,} tasks",
                    code="MX2001",
                    hint="call rows() again",
                )
            return rows

    def compare(self, *columns: str) -> Comparison:
        """Compares score and cost by `columns`, by default the varied names. Prints as a table."""
        with self._reading() as batch:
            return ShownComparison.of(batch.compare(*columns))

    def threshold(self, solved_min: str | None = None) -> Threshold:
        """Checks the share of solved tasks against a percentage, by default the batch's own."""
        with self._reading() as batch:
            return batch.threshold(solved_min)

    def resume(self, **options: object) -> Self:
        """Runs whatever is unfinished, saves the run, and returns this result, updated.

        No finished attempt runs again. Keys come from this process's environment.

        Args:
            options: those of `maxwell resume`, as for `run_batch`. A `judge` judges the saved
                answers again, `tasks` adds rows, and `total_spend_max` includes what was spent.
                `pick="none"` completes a partial table.
        """
        return self._continue("resume", options)

    def retry(self, **options: object) -> Self:
        """Like `resume`, but also gives each unsolved task an extra try.

        Args:
            options: those of `maxwell retry`. `task` is one ID or a list of them.
        """
        return self._continue("retry", options)

    def __repr__(self) -> str:
        score = self.score
        progress = progress_of(self.status)
        solved = solved_text(score.solved, is_unjudged=is_unjudged(progress))
        if pick := pick_clause(progress):
            pick += ", "
        return (
            f"<BatchResult {self.name!r}: {solved}, {score.unsolved:,} unsolved, "
            f"{score.unscored:,} unscored, {format_cost(self.cost_microusd)}, "
            f"{pick}in {str(self.path)!r}>"
        )

    def __str__(self) -> str:
        progress, comparison = progress_of(self.status), None
        if progress.vary or progress.is_graded:
            with suppress(MaxwellError):  # The directory may be gone.
                comparison = self.compare()
        return result_text(self.path, self.status, comparison)

    def _repr_html_(self) -> str:
        return preformatted(str(self))

    def _refresh(self) -> None:
        with self._reading():
            pass

    @contextmanager
    def _reading(self) -> Generator[ProcessReader]:
        """Also updates the status and the score, so that they agree with what is read."""
        display = RunDisplay()
        with showing_hints(display), read_run(self.path, display) as node:
            batch = node.process(self.name)
            status = batch.info()
            if not status.batch:
                raise ConfigError(
                    f"the run in {self.path} is a single job, not a batch",
                    code="MX1009",
                    hint=f"`maxwell why {self.name}` describes it",
                )
            self.status, self.score = status, _score(status)
            yield batch

    def _continue(self, command: Command, given: Mapping[str, object]) -> Self:
        with showing_hints():
            terms = read_keywords(command, given)
            env_files = take_env_files(terms)
        display = RunDisplay(quiet=terms.pop("quiet", None), progress=terms.pop("progress", None))
        image_cache_max = terms.pop("image_cache_max", None)
        run_dir = RunDirectory(self.path)
        with holding(run_dir, display), showing_hints(display):
            if image_cache_max is None and is_idle(self.path, command, terms):
                self._refresh()
                display.note(describe_idle(command, self.status))
                return self
            run = BatchRun(run_dir, observer=display)
            with run.running(image_cache_max=image_cache_max) as node:
                status = node.process(self.name).info()
                terms = node.functions.for_next_run(terms, status)
                work = next_submission(
                    node, command, status, terms, env_files, on_warning=display.warning
                )
                if work is None or not run_to_end(node, work, self.name, display):
                    display.note(describe_idle(command, status))
        self._refresh()
        return self


def _score(status: Process) -> BatchScore:
    progress = progress_of(status)
    counts = Counter(progress.score_counts)
    scored = counts["solved"] + counts["unsolved"]
    return BatchScore(
        solved=counts["solved"],
        unsolved=counts["unsolved"],
        unscored=max(0, progress.count - progress.outside_pilot - progress.skipped - scored),
        skipped=progress.skipped,
        solved_without_extra_tries=counts["solved_without_extra_tries"],
    )
