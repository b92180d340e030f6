"""The layout of a task list that `--vary` or `--repeat` has multiplied.

Each original task becomes consecutive rows, one for each combination of values. Each varied name
adds a column, and so does `repetition` unless the list has one. `--repeat N` is stored as a last
varied name, `repetition`, with the values 1 to N. With `--vary model=a,b --repeat 2`, the task `q`
becomes the rows `q,a,1`, `q,a,2`, `q,b,1` and `q,b,2`, which are two *variants* of two rows each.
"""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import cycle, product
from typing import Final

from maxwell.config.escalation import ATTEMPT
from maxwell.errors import ConfigError

type Vary = Mapping[str, Sequence[str]]
"""The values of each varied name, in the given order and with any repeats."""
REPETITION: Final = "repetition"
"""The column that numbers a task's rows with the same values, starting at 1."""
REPEAT_MAX: Final = 1_000
"""Every status of the batch lists the numbers. Published pass@k uses up to 200 repetitions."""
VARY_LENGTH_MAX: Final = 64 << 10
"""The characters in all values, which every status of the batch repeats."""


def varied_names(vary: Vary) -> list[str]:
    """Returns the names whose values are compared."""
    return [name for name in vary if name != REPETITION]


def label_names(vary: Vary) -> list[str]:
    """Returns the names whose values tell the rows of one task apart.

    >>> label_names({"model": ["a", "b"]}), label_names({"model": ["a", "a"]})
    (['model'], ['model', 'repetition'])
    """
    names = varied_names(vary)
    return [*names, REPETITION] if has_repetitions(vary) else names


def changing_names(vary: Vary) -> list[str]:
    """Returns the `label_names` without those that have the same value in every row."""
    return [name for name in label_names(vary) if name == REPETITION or len(set(vary[name])) > 1]


def with_repeat(vary: Mapping[str, list[str]], repeat: object) -> dict[str, list[str]]:
    """Adds the repetitions of `--repeat`, if it is given, or raises `ConfigError` (MX1006)."""
    if repeat is None:
        return dict(vary)
    if type(repeat) is not int or not 1 <= repeat <= REPEAT_MAX:
        problem = f"expected a number from 1 to {REPEAT_MAX:,}, found {str(repeat)[:80]!r}"
        raise ConfigError(f"repeat: {problem}", code="MX1006")
    return {**vary, REPETITION: [str(number) for number in range(1, repeat + 1)]}


def without_repeat(vary: Mapping[str, list[str]]) -> tuple[dict[str, list[str]], int | None]:
    """Reverses `with_repeat`."""
    repeat = len(vary[REPETITION]) if REPETITION in vary else None
    return {name: vary[name] for name in varied_names(vary)}, repeat


def rows_per_task(vary: Vary) -> int:
    """Returns the number of rows that each original task has, which is 1 if nothing varies."""
    return math.prod(map(len, vary.values()))


def original_task(vary: Vary, index: int) -> int:
    """Returns the number of a row's task in the original list. Both start at 1.

    >>> [original_task({"model": ["a", "b"]}, index) for index in (1, 2, 3)]
    [1, 1, 2]
    """
    return (index - 1) // rows_per_task(vary) + 1


def combinations(vary: Vary) -> list[dict[str, str]]:
    """Returns the varied values and the repetition of each row of one task.

    >>> combinations({"model": ["a", "a"]})
    [{'model': 'a', 'repetition': '1'}, {'model': 'a', 'repetition': '2'}]
    """
    seen: Counter[tuple[str, ...]] = Counter()
    result: list[dict[str, str]] = []
    names = varied_names(vary)
    for row in product(*vary.values()):
        values = row[: len(names)]
        seen[values] += 1
        result.append(dict(zip(names, values, strict=True)) | {REPETITION: str(seen[values])})
    return result


def variants(vary: Vary) -> list[dict[str, str]]:
    """Returns each distinct combination of the varied values, in the order of a task's rows."""
    names = varied_names(vary)
    distinct = (dict.fromkeys(vary[name]) for name in names)
    return [dict(zip(names, values, strict=True)) for values in product(*distinct)]


def variant_numbers(vary: Vary) -> list[int]:
    """Returns the position in `variants` of each row of one task.

    >>> variant_numbers({"model": ["a", "b", "a"], "repetition": ["1", "2"]})
    [0, 0, 1, 1, 0, 0]
    """
    width = len(varied_names(vary))
    numbers: dict[tuple[str, ...], int] = {}
    return [numbers.setdefault(row[:width], len(numbers)) for row in product(*vary.values())]


def variant_of(numbers: Sequence[int], index: int) -> int:
    """Returns the variant of the row at a position that starts at 1, given `variant_numbers`."""
    return numbers[(index - 1) % len(numbers)]


def has_repetitions(vary: Vary) -> bool:
    return REPETITION in vary or any(len(set(values)) < len(values) for values in vary.values())


def pilot_rows(vary: Vary, tasks_max: int | None) -> int | None:
    """Converts `--tasks-max`, which counts original tasks, to rows."""
    return None if tasks_max is None else tasks_max * rows_per_task(vary)


def added_columns(vary: Vary, columns: Sequence[str]) -> list[str]:
    """Returns the columns of a multiplied list that the original lacks."""
    start = next((n for n, column in enumerate(columns) if column in vary), len(columns))
    return list(columns[start:])


def multiplied_rows(
    vary: Vary, added: Sequence[str], rows: Iterable[Sequence[str]]
) -> Iterator[list[str]]:
    """Yields each original row with each combination's values for the `added` columns."""
    endings = [[values[name] for name in added] for values in combinations(vary)]
    for row in rows:
        for ending in endings:
            yield [*row, *ending]


def check_vary(vary: Vary) -> None:
    for name, values in vary.items():
        if name.lower() in ("id", ATTEMPT, REPETITION):
            hint = "choose another name; for repetitions, use --repeat N"
            raise vary_error(f"the name {name!r} is reserved", hint)
        if not (values and all(values)):
            raise vary_error(f"{name[:80]!r} needs at least one value, and no empty one")
    if sum(len(value) + 1 for values in vary.values() for value in values) > VARY_LENGTH_MAX:
        raise vary_error(
            f"the values exceed {VARY_LENGTH_MAX:,} characters",
            "vary fewer values, or the names of files that hold them",
        )


def check_layout(vary: Vary, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Raises `ConfigError` (MX1006) unless a non-empty list is multiplied by `vary`."""
    names = varied_names(vary)
    check_vary({name: vary[name] for name in names})
    added = added_columns(vary, columns)
    may_omit_repetition = added == names and not has_repetitions(vary)
    if added != [*names, REPETITION] and not may_omit_repetition:
        raise vary_error(f"the last columns must be the varied names, and then {REPETITION!r}")
    size = rows_per_task(vary)
    if len(rows) % size:
        raise vary_error("each task must have one row for each combination")
    originals = (row[: -len(added)] for row in rows[::size])
    for position, expected in enumerate(multiplied_rows(vary, added, originals)):
        if list(rows[position]) != expected:
            raise vary_error(f"row {position + 1} is not the next combination of its task")


def check_separate_directories(vary: Vary, paths: Iterable[str]) -> None:
    """Raises `ConfigError` (MX1009) if two combinations share one of the rows' directories."""
    users: dict[str, dict[str, str]] = {}
    for path, values in zip(paths, cycle(combinations(vary))):
        if users.setdefault(os.path.normpath(path), values) != values:
            placeholders = "/".join(f"{{{name}}}" for name in changing_names(vary))
            raise ConfigError(
                f"vary: variants or repetitions would share the working directory {path[:80]!r}",
                code="MX1009",
                hint=f"put {placeholders} in --workdir",
            )


def vary_error(text: str, hint: str | None = None) -> ConfigError:
    return ConfigError(f"vary: {text}", code="MX1006", hint=hint)
