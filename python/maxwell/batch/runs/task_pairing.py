"""Finds the tasks, variants and repetitions that several runs share, in whatever order."""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.batch.publishing.terms import RecordedOptions
from maxwell.batch.runs.exported_tasks import all_tasks
from maxwell.batch.task_matching import comparable
from maxwell.config.tasks import variable_name
from maxwell.config.variants import REPETITION, added_columns, combinations, rows_per_task
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence

    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.config.variants import Vary
    from maxwell.records.api.models import BatchProgress
    from maxwell.records.history import HistoryEntry


class PairedList(NamedTuple):
    """The task list of one run."""

    columns: Sequence[str]
    vary: Vary
    id_column: str
    judge_only: Collection[str]
    rows: Callable[[], Iterable[Mapping[str, str]]]
    has_exact_values: bool = True

    @property
    def own_columns(self) -> list[str]:
        """The columns that `--vary` and `--repeat` have not added."""
        added = added_columns(self.vary, self.columns)
        return [column for column in self.columns if column not in added]

    def tasks(self) -> Iterable[Mapping[str, str]]:
        """Yields the first row of each task."""
        return islice(self.rows(), 0, None, rows_per_task(self.vary))


def list_of_run(
    batch: ProcessReader, progress: BatchProgress, history: Iterable[HistoryEntry]
) -> PairedList:
    """Describes the list of a batch that has been submitted."""
    options = (msgspec.convert(entry.options, RecordedOptions) for entry in history)

    def rows() -> Iterable[Mapping[str, str]]:
        tasks = all_tasks(batch.tasks(), batch.name, progress.count)
        return (task.values for task in islice(tasks, progress.count))

    return PairedList(
        columns=progress.columns,
        vary=progress.vary,
        id_column=progress.id_column,
        judge_only={column for one in options for column in one.judge_only},
        rows=rows,
        has_exact_values=progress.has_exact_values,
    )


class TaskPairing:
    """Gives the tasks of several lists keys, which are equal for the same task.

    A key is an ID, or else the values that the jobs of all runs get. Equal tasks pair in order.

    Attributes:
        id_column: one that all lists have, and in which no ID recurs; otherwise empty.
        positions: for each list, the position of each task by its key, starting at 0.

    Raises:
        ConfigError: MX1009 if a task could be mistaken for another.
    """

    def __init__(self, lists: Sequence[PairedList]) -> None:
        columns = [one.own_columns for one in lists]
        # All lists have `_columns`, and `_visible` has those of them that are not judge-only.
        self._columns = [name for name in columns[0] if all(name in own for own in columns)]
        hidden = {variable_name(name) for one in lists for name in one.judge_only}
        visible = [{name for name in own if variable_name(name) not in hidden} for own in columns]
        self._visible = [name for name in self._columns if name in visible[0]]
        self._is_exact = all(one.has_exact_values for one in lists)
        candidates = dict.fromkeys(one.id_column for one in lists if one.id_column in self._columns)
        self.id_column: Final = next((name for name in candidates if _is_unique(name, lists)), "")
        self._digests: list[list[int]] = []  # For each list, the hash of each task's `_columns`.
        self._has_equal_tasks = False  # Whether two tasks of one list differ only in position.
        self.positions: Final = [self._positions(one) for one in lists]
        has_same_columns = all(own == visible[0] for own in visible)
        is_ambiguous = self._has_equal_tasks and not has_same_columns
        if not self.id_column and (is_ambiguous or (any(columns) and not self._visible)):
            raise ConfigError(
                "cannot match the tasks: the lists have neither unique IDs nor the same columns",
                code="MX1009",
                hint="keep the earlier list's columns, or give both lists an `id` column",
            )

    def is_edited(self, positions: Sequence[int]) -> bool:
        """Returns whether a task's values differ, given its position in each list."""
        return len({own[at] for own, at in zip(self._digests, positions, strict=True)}) > 1

    def _positions(self, listed: PairedList) -> dict[Hashable, int]:
        positions: dict[Hashable, int] = {}
        seen: Counter[Hashable] = Counter()
        digests: list[int] = []
        for at, row in enumerate(listed.tasks()):
            task_id = row[self.id_column] if self.id_column else ""
            task = task_id or self._values(row, self._visible)
            positions[task, seen[task]] = at
            seen[task] += 1
            digests.append(hash(self._values(row, self._columns)))
        self._digests.append(digests)
        self._has_equal_tasks |= len(seen) < len(positions)
        return positions

    def _values(self, row: Mapping[str, str], columns: Sequence[str]) -> tuple[str, ...]:
        return comparable((row[name] for name in columns), is_exact=self._is_exact)


def row_places(vary: Vary, *, by_variant: bool = True) -> dict[Hashable, int]:
    """Returns the position of each of a task's rows, by its repetition and its variant."""
    return {
        frozenset(values.items()) if by_variant else values[REPETITION]: at
        for at, values in enumerate(combinations(vary))
    }


def shared_positions(positions: Sequence[Mapping[Hashable, int]]) -> dict[int, tuple[int, ...]]:
    """Returns the positions of each key that all have, by the first of those.

    >>> shared_positions([{"a": 0, "b": 1}, {"b": 0, "c": 1}])
    {1: (1, 0)}
    """
    return {
        first: tuple(own[key] for own in positions)
        for key, first in positions[0].items()
        if all(key in own for own in positions)
    }


def _is_unique(column: str, lists: Iterable[PairedList]) -> bool:
    for one in lists:
        ids = [row[column] for row in one.tasks() if row[column]]
        if len(set(ids)) < len(ids):
            return False
    return True
