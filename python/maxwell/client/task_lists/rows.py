"""Types and helpers shared by the readers of task files."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import count, islice
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.config.tasks import COLUMNS_MAX, LIST_BYTES_MAX, ROW_BYTES_MAX
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

TEXT_COLUMN: Final = "task"
LINE_LENGTH_MAX: Final = 8 * ROW_BYTES_MAX
"""Leaves room for the escapes of the largest row."""


class JsonText(str):
    """The JSON of a value that is not a string; empty for a missing value."""

    __slots__ = ()


class Row(NamedTuple):
    """The names of the columns, or the values of a task."""

    place: str
    """Where it is, such as `tasks.csv:3`."""
    values: list[str]


class Reading(msgspec.Struct):
    """Resolves doubts about a list by the columns that its job names.

    Attributes:
        is_used: whether the job names a column, perhaps in another case.
        is_used_exactly: whether it does so in the same spelling.
        provided: the names that have values without being columns.
        is_new: False if a batch exists already, whose list must be read as it was then.
        is_exact: False for a batch of a release up to 0.6.0, which ignored the formats of numbers.
    """

    is_used: Callable[[str], bool]
    is_used_exactly: Callable[[str], bool]
    warn: Callable[[str], None]
    provided: list[str]
    is_new: bool
    is_exact: bool
    _optional: set[str] = set()  # The columns that some task has already been allowed to lack.

    def allow_missing(self, place: str, columns: Iterable[str]) -> None:
        """Warns about the first missing value, or raises `ConfigError` if the job names one."""
        for column in sorted(set(columns) - self._optional):
            problem = f"the task has no value for {column[:80]!r}"
            if self.is_used(column):
                hint = 'add a value, or "" for an empty one'
                raise task_error(place, f"{problem}, which the job uses", hint)
            if not self._optional:
                self.warn(f"{place}: {problem}; missing values are empty")
            self._optional.add(column)


def task_error(place: str, text: str, hint: str | None = None) -> ConfigError:
    return ConfigError(f"{place}: {text}", code="MX1006", hint=hint)


def size_error(place: str) -> ConfigError:
    limits = f"{BATCH_COUNT_MAX:,} tasks and {LIST_BYTES_MAX >> 20} MiB"
    return task_error(place, f"a list is limited to {limits}", "split it into batches")


def check_length(place: str, length: int, hint: str | None = None) -> None:
    if length > LINE_LENGTH_MAX:
        raise task_error(place, f"the task exceeds {ROW_BYTES_MAX >> 10} KiB", hint)


def check_count(place: str, tasks: Iterable[object]) -> None:
    """Refuses too many tasks, several times sooner than reading each of them would."""
    for _ in islice(tasks, BATCH_COUNT_MAX, None):
        raise size_error(place)


def check_array_count(
    place: str, array: memoryview | msgspec.Raw, *, has_arrays: bool = False
) -> None:
    """Does the same for a JSON array of objects or arrays. It leaves other faults to its reader."""
    numbers = count(1)

    class Task(msgspec.Struct, array_like=has_arrays, gc=False):
        def __post_init__(self) -> None:
            if next(numbers) > BATCH_COUNT_MAX:
                raise size_error(place)

    with suppress(msgspec.DecodeError, RecursionError):
        msgspec.json.decode(array, type=list[Task])


def object_rows(
    objects: Iterable[tuple[str, Mapping[str, str]]], reading: Reading
) -> Iterator[Row]:
    """Yields a header, and then the values of each object. Later keys extend that header."""
    header: Row | None = None
    for place, values in objects:
        if not 1 <= len(values) <= COLUMNS_MAX:
            raise task_error(place, f"expected 1 to {COLUMNS_MAX} columns, found {len(values):,}")
        if header is None:
            header = Row(place, list(values))
            yield header
        known = set(header.values)
        if set(values) != known:
            if known.isdisjoint(values):
                raise task_error(place, "the task shares no key with the earlier ones")
            reading.allow_missing(place, known - values.keys())
            reading.allow_missing(header.place, values.keys() - known)
            header.values.extend(key for key in values if key not in known)
        yield Row(place, [values.get(key, "") for key in header.values])
