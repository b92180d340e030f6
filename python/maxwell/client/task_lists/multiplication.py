"""Multiplies a task list by the options `vary` and `repeat`, in the layout of `config.variants`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Final, cast

from msgspec.structs import replace

from maxwell.client.task_lists.placeholders import is_used
from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.config.task_rows import EncodedRows
from maxwell.config.tasks import LIST_BYTES_MAX, check_columns, variable_name
from maxwell.config.variants import (
    REPETITION,
    VARY_LENGTH_MAX,
    check_vary,
    has_repetitions,
    multiplied_rows,
    rows_per_task,
    varied_names,
    vary_error,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.config.variants import Vary
    from maxwell.records.task_results import TaskList

_NAME: Final = re.compile(r"[A-Za-z_][\w.-]*")
_NOT_TEXT: Final = re.compile(r"[\0\ud800-\udfff]")
_SIZE_HINT: Final = "vary fewer values, repeat less often, or split the list into batches"


def read_vary(option: object, provided: Sequence[str]) -> dict[str, list[str]]:
    """Returns the option's values as text, or raises `ConfigError` (MX1006).

    Args:
        option: the `vary` of a job, or None.
        provided: the names that have values without being columns.
    """
    if option is None:
        return {}
    if not isinstance(option, Mapping):
        raise vary_error('expected a dict such as {"model": ["a", "b"]}')
    given = cast("Mapping[object, object]", option)
    vary = {str(name): [*map(str, listed_values(values))] for name, values in given.items()}
    check_vary(vary)
    for name, values in vary.items():
        if not _NAME.fullmatch(name):
            raise vary_error(f"invalid name {name[:80]!r}", "use a name such as model or top_p")
        if variable_name(name) in map(variable_name, provided):
            raise vary_error(f"{name!r} is also the name of --escalate", "choose another name")
        if any(map(_NOT_TEXT.search, values)):
            raise vary_error(f"a value of {name!r} has a NUL character or is not valid Unicode")
    if rows_per_task(vary) > BATCH_COUNT_MAX:
        raise vary_error(f"there are over {BATCH_COUNT_MAX:,} combinations", "vary fewer values")
    return vary


def listed_values(values: object) -> list[object]:
    """As in a race, a string is one value. An endless iterator is read only past the limit."""
    if isinstance(values, str) or not isinstance(values, Iterable):
        return [values]
    return list(islice(cast("Iterable[object]", values), VARY_LENGTH_MAX))


def multiplied(tasks: TaskList, vary: dict[str, list[str]]) -> TaskList:
    """Returns a list with a row for each task and combination, or raises `ConfigError` (MX1006)."""
    added = _new_columns(tasks.columns, vary)
    columns = [*tasks.columns, *added]
    check_columns(columns, "vary")
    size = rows_per_task(vary)
    subject = f"{size:,} combinations of each task"
    if (count := len(tasks.rows) * size) > BATCH_COUNT_MAX:
        raise vary_error(f"{subject} make {count:,} rows (maximum {BATCH_COUNT_MAX:,})", _SIZE_HINT)
    rows = EncodedRows()
    for row in multiplied_rows(vary, added, tasks.rows):
        rows.append(row)
        if rows.size_bytes > LIST_BYTES_MAX:
            raise vary_error(f"{subject} exceed a list's {LIST_BYTES_MAX >> 20} MiB", _SIZE_HINT)
    return replace(tasks, columns=columns, rows=rows, vary=vary)


def _new_columns(columns: Sequence[str], vary: Vary) -> list[str]:
    taken = {*map(variable_name, columns)}
    names = varied_names(vary)
    for name in names:
        if variable_name(name) in taken:
            hint = "choose another name, or remove the column from the list"
            raise vary_error(f"{name!r} is also a column", hint)
    if variable_name(REPETITION) not in taken:
        return [*names, REPETITION]
    if has_repetitions(vary):
        problem = f"repetitions need the column {REPETITION!r}, which the list already has"
        raise vary_error(problem, "rename that column")
    return names


def unused_warnings(vary: Vary, text: str) -> Iterator[str]:
    """Warns of names that a job's text lacks. It is no error: a program can read the variable."""
    for name in varied_names(vary):
        if len(set(vary[name])) > 1 and not is_used(name, text):
            yield (
                f"--vary {name}: the job has no {{{name}}}, so its variants do the same work "
                f"unless it reads {variable_name(name)}"
            )
