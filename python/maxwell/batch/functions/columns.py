"""Describes a function's row. A task list holds only text, so the row's types are kept here."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, cast

import msgspec
from msgspec.structs import replace

from maxwell.client.task_lists.data_frames import cell_text
from maxwell.client.task_lists.multiplication import listed_values, read_vary
from maxwell.client.task_lists.rows import JsonText
from maxwell.config.escalation import ATTEMPT
from maxwell.config.shell_quoting import ascii_variable
from maxwell.config.tasks import ID_COLUMN, task_template, variable_name
from maxwell.config.variants import REPETITION, rows_per_task, with_repeat
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Sequence

    from maxwell.records.task_results import TaskList


class Column(msgspec.Struct, frozen=True, kw_only=True):
    """A key of the row, which has it if the job has the `variable`.

    Attributes:
        is_json: whether the values are JSON, in which an empty text is a missing value.
        string_indexes: the jobs whose value is a string nevertheless, although it looks like JSON.
        json_texts: the JSON of each varied value that is not a string.
    """

    name: str
    variable: str = ""
    is_json: bool = False
    string_indexes: list[int] = []
    json_texts: dict[str, str] = {}


class JsonCells:
    """Notes which values of a list were not strings, while the list is read."""

    def __init__(self) -> None:
        self._row_count = 0
        self._rows_by_position: defaultdict[int, set[int]] = defaultdict(set)

    def add_row(self, values: Sequence[str]) -> None:
        for position, value in enumerate(values):
            if isinstance(value, JsonText):
                self._rows_by_position[position].add(self._row_count)
        self._row_count += 1

    def column(self, tasks: TaskList, position: int, jobs_per_row: int) -> Column:
        name = tasks.columns[position]
        if not (json_rows := self._rows_by_position.get(position)):
            return Column(name=name)
        indexes: list[int] = []
        for number, row in enumerate(tasks.rows):
            if number not in json_rows and _looks_like_json(row[position]):
                first = number * jobs_per_row + 1
                indexes += range(first, first + jobs_per_row)
        return Column(name=name, is_json=True, string_indexes=indexes)

    def check_added(
        self, tasks: TaskList, column: Column, earlier: Container[tuple[str, ...]]
    ) -> None:
        """Refuses a row that is not among the `earlier` ones, if `column` would change its type."""
        position = tasks.columns.index(column.name)
        json_rows = self._rows_by_position.get(position, ())
        for number, row in enumerate(tasks.rows):
            text = row[position]
            becomes_json = column.is_json and _looks_like_json(text)
            if text and becomes_json != (number in json_rows) and tuple(row) not in earlier:
                raise ConfigError(
                    f"tasks: the {column.name!r} of row {number + 1:,} would reach the function "
                    f"as {'decoded JSON' if becomes_json else 'a string'}, like the earlier rows",
                    code="MX1006",
                    hint="give it their type, or start another run with the whole list",
                )


def _looks_like_json(text: str) -> bool:
    try:
        json.loads(text)
    except ValueError, RecursionError:
        return text in ("", "inf", "-inf")
    return True


def listed_vary(vary: object) -> object:
    """Returns `vary` with lists instead of its iterables, so that it can be read twice."""
    if not isinstance(vary, Mapping):
        return vary
    given = cast("Mapping[object, object]", vary)
    return {name: listed_values(values) for name, values in given.items()}


def escalated_names(escalate: object) -> list[str]:
    return [name for name in task_template([], escalate).provided if name != ATTEMPT]


def row_columns(tasks: TaskList, cells: JsonCells, terms: Mapping[str, object]) -> list[Column]:
    """Returns the columns of a list, and those that the job's options may add to it."""
    escalated = escalated_names(terms.get("escalate"))
    vary = read_vary(terms.get("vary"), escalated)
    jobs_per_row = rows_per_task(with_repeat(vary, cast("int | None", terms.get("repeat"))))
    columns = [cells.column(tasks, index, jobs_per_row) for index in range(len(tasks.columns))]
    added = [Column(name=ID_COLUMN)]
    for name, values in cast("Mapping[object, list[object]]", terms.get("vary") or {}).items():
        added.append(Column(name=str(name), json_texts=_json_texts(values)))
    added.append(Column(name=REPETITION, is_json=True))
    added += [Column(name=name) for name in escalated]
    by_variable: dict[str, Column] = {}
    for column in (*columns, *added):
        by_variable.setdefault(variable_name(column.name), column)
    return list(by_variable.values())


def _json_texts(values: Iterable[object]) -> dict[str, str]:
    texts: dict[str, str] = {}
    for value in values:
        with suppress(TypeError, ValueError, RecursionError):
            if isinstance(text := cell_text(value), JsonText):
                texts[str(value)] = str.__str__(text)
    return texts


def command_columns(columns: Iterable[Column], judge_only: Iterable[str]) -> list[Column]:
    hidden = {*map(variable_name, judge_only)}
    named = (replace(column, variable=variable_name(column.name)) for column in columns)
    return [column for column in named if column.variable not in hidden]


def judge_columns(columns: Iterable[Column]) -> list[Column]:
    """A judge starts in a shell, which drops the variables whose names are not ASCII."""
    return [replace(one, variable=ascii_variable(variable_name(one.name))) for one in columns]
