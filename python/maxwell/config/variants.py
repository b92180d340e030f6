"""The layout of a task list that `--vary` has multiplied.

Each original task becomes consecutive rows, one for each combination of values. The varied names
are the list's last columns, except that `repetition` may follow them.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import product
from typing import Final, TypeAlias

Vary: TypeAlias = Mapping[str, Sequence[str]]
"""The values of each varied name, in the given order and with any repeats."""
REPETITION: Final = "repetition"
"""The column that numbers a task's rows with the same values, starting at 1."""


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
    for values in product(*vary.values()):
        seen[values] += 1
        result.append(dict(zip(vary, values, strict=True)) | {REPETITION: str(seen[values])})
    return result
