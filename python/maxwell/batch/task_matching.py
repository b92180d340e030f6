"""Finds the tasks of a batch that a second list, or an ID on the command line, refers to."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.batches import member_name, split_member_name
from maxwell.config.tasks import ITEM_PATH, TaskTemplate, check_tasks, variable_name
from maxwell.config.variants import original_task
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from maxwell.records.task_results import TaskList

_NAMES_MAX: Final = 10
_CORRECTION_HINT: Final = "with --judge, the columns of --judge-only may change"


def corrected_list(
    batch: str,
    known: TaskList,
    given: TaskList,
    judge_only: Iterable[str],
    *,
    is_exact: bool = True,
) -> TaskList:
    """Returns a batch's list with the `judge_only` values of the rows that differ only in those.

    Raises:
        ConfigError: as for `added_rows`, and MX1009 if a row could correct several tasks.
    """
    rows = _reordered(given, known.columns)
    hidden = {*map(variable_name, judge_only)}
    id_position = TaskTemplate(known.columns).id_position
    key_positions = [  # An `outdated` row and its correction agree in these columns.
        position
        for position, column in enumerate(known.columns)
        if variable_name(column) not in hidden or position == id_position
    ]
    outdated: defaultdict[tuple[str, ...], list[int]] = defaultdict(list)
    for index, row in _unmatched(known.rows, rows, is_exact=is_exact).items():
        outdated[comparable((row[n] for n in key_positions), is_exact=is_exact)].append(index)
    corrections: defaultdict[tuple[str, ...], list[list[str]]] = defaultdict(list)
    for row in _unmatched(rows, known.rows, is_exact=is_exact).values():
        corrections[comparable((row[n] for n in key_positions), is_exact=is_exact)].append(row)

    result = list(known.rows)
    for values, new_rows in corrections.items():
        indexes = outdated.get(values, [])
        if len(new_rows) < len(indexes):
            jobs = _listed([member_name(batch, index) for index in indexes])
            raise _conflict(
                f"tasks: a row could correct any of {jobs}, which differ only for the judge",
                "pass the whole list",
            )
        for index, row in zip(indexes, new_rows, strict=False):
            result[index - 1] = row
    return replace(known, rows=result)


def added_rows(
    batch: str, known: TaskList, given: TaskList, *, is_exact: bool = True
) -> list[list[str]]:
    """Returns the rows of a list that a batch lacks, in the order of the batch's columns.

    Raises:
        ConfigError: MX1006 if the list is invalid, MX1009 if it changes a column or a task.
    """
    rows = _reordered(given, known.columns)
    added = list(_unmatched(rows, known.rows, is_exact=is_exact).values())

    position = TaskTemplate(known.columns).id_position
    if position is not None:
        known_ids = {row[position] for row in known.rows} - {""}
        if changed := [row[position] for row in added if row[position] in known_ids]:
            raise _conflict(
                f"tasks: the list changes or repeats {_listed([*dict.fromkeys(changed)])}",
                f"restore those rows, or give them new IDs; {_CORRECTION_HINT}",
            )

    # Without an ID, an edit shows as a new row and a missing one, among rows that match.
    has_unnamed = any(position is None or not row[position] for row in added)
    if has_unnamed and len(added) < len(rows):
        missing = [
            member_name(batch, index)
            for index, row in _unmatched(known.rows, rows, is_exact=is_exact).items()
            if position is None or not row[position]
        ]
        if missing:
            raise _conflict(
                f"tasks: the list changes or omits {_listed(missing)}",
                "without an `id` column, pass all earlier rows unchanged, or only the new ones; "
                + _CORRECTION_HINT,
            )
    return added


def _reordered(given: TaskList, columns: Sequence[str]) -> list[list[str]]:
    """Validates a list, and returns its rows in the order of a batch's columns."""
    check_tasks(TaskTemplate(given.columns), given.rows)
    order = _column_order(columns, given.columns)
    return [[row[position] for position in order] for row in given.rows]


def _column_order(known: Sequence[str], given: Sequence[str]) -> list[int]:
    """Finds each known column by its variable, so that case and punctuation may differ."""
    positions = {variable_name(column): position for position, column in enumerate(given)}
    variables = [variable_name(column) for column in known]
    changes: list[str] = []
    if missing := [column for column in known if variable_name(column) not in positions]:
        changes.append(f"lacks {_listed(missing)}")
    # A stored list may have no column for a placeholder such as `{turns[0]}`.
    items = {item[0] for item in map(ITEM_PATH.fullmatch, given) if item and item[1] in known}
    if extra := [c for c in given if variable_name(c) not in variables and c not in items]:
        changes.append(f"adds {_listed(extra)}")
    if changes:
        raise _conflict(
            f"tasks: the columns cannot change, but the list {' and '.join(changes)}",
            "keep the batch's columns, or submit a new batch",
        )
    return [positions[variable] for variable in variables]


def comparable(row: Iterable[str], *, is_exact: bool) -> tuple[str, ...]:
    """Returns a row's key. Unless `is_exact`, `null` is empty, as in lists stored up to 0.6.0."""
    return tuple(row if is_exact else ("" if value == "null" else value for value in row))


def _unmatched(
    rows: Iterable[list[str]], others: Iterable[list[str]], *, is_exact: bool
) -> dict[int, list[str]]:
    """Returns the rows, by number, that remain after each of `others` has matched an equal one."""
    available = Counter(comparable(row, is_exact=is_exact) for row in others)
    remaining: dict[int, list[str]] = {}
    for number, row in enumerate(rows, start=1):
        if available[values := comparable(row, is_exact=is_exact)]:
            available[values] -= 1
        else:
            remaining[number] = row
    return remaining


def chosen_indexes(
    batch: str, count: int, ids: Iterable[str], wanted: Iterable[str]
) -> frozenset[int]:
    """Returns the indexes of tasks that are given by their IDs, job names or indexes.

    Args:
        batch: the batch's name, without a grant's suffix.
        count: its number of tasks.
        ids: its `id` column, or nothing. If that has numbers, a number is never taken as an index.
        wanted: the tasks to find.

    Raises:
        ConfigError: MX1009 for a task that is unknown or ambiguous.
    """
    by_id: defaultdict[str, list[int]] = defaultdict(list)
    for index, task_id in enumerate(ids, start=1):
        if task_id:
            by_id[task_id].append(index)
    has_numbers = any(task_id.isdecimal() for task_id in by_id)
    chosen: set[int] = set()
    unknown: list[str] = []
    for text in wanted:
        matches = by_id.get(text, [])
        if len(matches) > 1:
            jobs = _listed([member_name(batch, index) for index in matches])
            raise _conflict(
                f"task: {len(matches):,} tasks have the ID {_listed([text])}",
                f"pass the name of a job instead: {jobs}",
            )
        is_index = text.isdecimal() and not has_numbers
        owner, index = split_member_name(f"{batch}-{text}" if is_index else text)
        if matches:
            chosen.update(matches)
        elif owner == batch and 1 <= index <= count:
            chosen.add(index)
        else:
            unknown.append(text)
    if unknown:
        raise _conflict(
            f"task: batch {batch!r} has no task {_listed(unknown)}",
            f"`maxwell report {batch}` lists its tasks",
        )
    return frozenset(chosen)


def chosen_variants(
    batch: str,
    tasks: TaskTemplate,
    rows: Sequence[list[str]],
    wanted: Sequence[str],
    has_succeeded: Callable[[int], bool],
) -> frozenset[int]:
    """Like `chosen_indexes`, for a list with an `id` column and several rows for each task.

    An `id` stands for its unsuccessful variants, and one of `TaskTemplate.row_ids` for that row.
    """
    position = tasks.id_position
    assert position is not None, "BUG: the list has no IDs"
    by_id: defaultdict[str, list[int]] = defaultdict(list)
    for index, (row, row_id) in enumerate(zip(rows, tasks.row_ids(rows), strict=True), start=1):
        if row_id:
            by_id[row[position]].append(index)
            by_id[row_id].append(index)
    chosen: set[int] = set()
    others: list[str] = []
    for text in wanted:
        matches = by_id.get(text, [])
        if len({original_task(tasks.vary, index) for index in matches}) == 1:
            # If all have succeeded, the retry says so.
            chosen.update([index for index in matches if not has_succeeded(index)] or matches)
        else:
            others.append(text)
    return chosen_indexes(batch, len(rows), (row[position] for row in rows), others) | chosen


def chosen_by_other_id(
    batch: str,
    tasks: TaskTemplate,
    rows: Sequence[list[str]],
    wanted: Sequence[str],
    has_succeeded: Callable[[int], bool],
) -> frozenset[int]:
    """Like `chosen_variants`, for a column such as `task_id`. A valid index wins over an ID."""
    position = tasks.columns.index(tasks.other_id)
    prefix = f"{tasks.other_id}="
    by_id: defaultdict[str, set[int]] = defaultdict(set)
    for index, (row, row_id) in enumerate(zip(rows, tasks.row_ids(rows), strict=True), start=1):
        by_id[row[position]].add(index)
        by_id[row_id.removeprefix(prefix)].add(index)
    chosen: set[int] = set()
    others: list[str] = []
    for text in wanted:
        owner, index = split_member_name(f"{batch}-{text}" if text.isdecimal() else text)
        is_position = owner == batch and 1 <= index <= len(rows)
        matches = by_id.get(text) or by_id.get(text.removeprefix(prefix))
        if matches and not is_position:
            chosen.update([index for index in matches if not has_succeeded(index)] or matches)
        else:
            others.append(text)
    return chosen_indexes(batch, len(rows), [], others) | chosen


def _listed(names: Sequence[str]) -> str:
    text = ", ".join(repr(name[:80]) for name in names[:_NAMES_MAX])
    return text if len(names) <= _NAMES_MAX else f"{text} and {len(names) - _NAMES_MAX:,} more"


def _conflict(text: str, hint: str) -> ConfigError:
    return ConfigError(text, code="MX1009", hint=hint)
