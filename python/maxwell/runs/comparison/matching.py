"""Finds the tasks, variants and repetitions that several runs share."""

from __future__ import annotations

from itertools import islice, tee
from typing import TYPE_CHECKING, Final

from maxwell.batch.task_matching import comparable, row_keys
from maxwell.config.variants import added_columns, combinations, rows_per_task, variants
from maxwell.errors import ConfigError
from maxwell.runs.exported_tasks import all_tasks

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator, Mapping, Sequence

    from maxwell.api.models import BatchProgress
    from maxwell.runs.comparison.opening import ComparedRun


class Matches:
    """The rows that all runs have. Positions start at 0, and those in the first run are the keys.

    Attributes:
        has_variants: whether any run has several. Otherwise, the varied values need not match.
        id_column: the column by which tasks match; empty if they match by their values.
        places: for each shared variant and repetition, its position in a task of each run.
        tasks: for each shared task, its position in the original list of each run.
        edited: the shared tasks whose values differ.
        unshared_count: the number of other tasks.

    Raises:
        ConfigError: MX1009 if the runs share no row.
    """

    def __init__(self, runs: Sequence[ComparedRun]) -> None:
        self._runs = runs
        self.has_variants: Final = any(len(variants(run.progress.vary)) > 1 for run in runs)
        self.places: Final = _shared([self._places(run.progress) for run in runs])
        if not self.places:
            raise _mismatch("the runs share no variant", "run them with the same --vary")
        columns = [_own_columns(run.progress) for run in runs]
        self._columns = [name for name in columns[0] if all(name in own for own in columns)]
        judge_only = {column for run in runs for column in run.judge_only}
        self._visible = [name for name in self._columns if name not in judge_only]
        self.id_column: Final = self._id_column()
        is_different = any({*own} - judge_only != {*self._visible} for own in columns)
        if not self.id_column and (is_different or (any(columns) and not self._visible)):
            raise _mismatch(
                "the runs' tasks have neither unique IDs nor the same columns",
                "give both task lists an `id` column",
            )
        self._digests: list[list[int]] = []
        positions = [self._tasks(run) for run in runs]
        self.tasks: Final = _shared(positions)
        if not self.tasks:
            raise _mismatch(
                "the runs share no task",
                "tasks match by their `id` column, or else by all values that are not judge-only",
            )
        self.unshared_count: Final = len({key for own in positions for key in own}) - len(
            self.tasks
        )
        self.edited: Final = [
            first
            for first, task in self.tasks.items()
            if len({own[at] for own, at in zip(self._digests, task, strict=True)}) > 1
        ]

    def _places(self, progress: BatchProgress) -> dict[Hashable, int]:
        keys = row_keys(combinations(progress.vary), progress.vary, "", ())
        return {key if self.has_variants else key.repetition: at for at, key in enumerate(keys)}

    def _id_column(self) -> str:
        """Returns an empty string unless all runs have one, in which no ID recurs."""
        column = self._runs[0].progress.id_column or "id"
        if column not in self._columns:
            return ""
        for run in self._runs:
            ids = [values[column] for values in _task_values(run) if values[column]]
            if len(set(ids)) < len(ids):
                return ""
        return column

    def _tasks(self, run: ComparedRun) -> dict[Hashable, int]:
        """Returns the position of each task, unless a pilot omits it, and notes its digest."""
        is_exact = all(one.progress.has_exact_values for one in self._runs)
        rows, same_rows = tee(
            dict(zip(values, comparable(values.values(), is_exact=is_exact), strict=True))
            for values in _task_values(run)
        )
        keys = row_keys(same_rows, {}, self.id_column, self._visible)
        size = rows_per_task(run.progress.vary)
        positions: dict[Hashable, int] = {}
        self._digests.append([])
        for at, (values, key) in enumerate(zip(rows, keys, strict=True)):
            self._digests[-1].append(hash(tuple(values[name] for name in self._columns)))
            if run.progress.is_in_pilot(at * size + 1):
                positions[key] = at
        return positions


def _own_columns(progress: BatchProgress) -> list[str]:
    added = added_columns(progress.vary, progress.columns)
    return [column for column in progress.columns if column not in added]


def _task_values(run: ComparedRun) -> Iterator[Mapping[str, str]]:
    rows = all_tasks(run.batch.tasks(), run.batch.name, run.progress.count)
    firsts = islice(rows, 0, run.progress.count, rows_per_task(run.progress.vary))
    return (row.values for row in firsts)


def _shared(positions: Sequence[Mapping[Hashable, int]]) -> dict[int, tuple[int, ...]]:
    return {
        first: tuple(own[key] for own in positions)
        for key, first in positions[0].items()
        if all(key in own for own in positions)
    }


def _mismatch(text: str, hint: str) -> ConfigError:
    return ConfigError(f"cannot compare: {text}", code="MX1009", hint=hint)
