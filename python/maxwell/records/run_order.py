"""The random order in which a batch with `--shuffle` starts its tasks."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Sequence

SEED_MAX: Final = 2**53 - 1
"""The largest integer that every JSON parser reads exactly."""
_CACHED_ORDERS_MAX: Final = 64
"""The order of the longest list takes 8 MB."""


class Shuffle(msgspec.Struct, frozen=True):
    """Tasks start in ascending order of the SHA-256 of `SEED:TASK`, with tasks numbered from 1.

    A row's turn is its place in that order, starting at 1. The rows of one task take consecutive
    turns, and the rows that a resume adds come last.
    """

    seed: int
    tasks: int
    """The number of tasks at submission, without their variants and repetitions."""
    rows_per_task: int = 1

    def index_at(self, turn: int) -> int:
        """Returns the index of the row that has a turn.

        >>> [Shuffle(seed=1, tasks=3, rows_per_task=2).index_at(turn) for turn in range(1, 8)]
        [3, 4, 5, 6, 1, 2, 7]
        """
        order, _ = _permutations(self.seed, self.tasks)
        return self._moved(turn, order)

    def turn_of(self, index: int) -> int:
        """Reverses `index_at`."""
        _, places = _permutations(self.seed, self.tasks)
        return self._moved(index, places)

    def _moved(self, row: int, permutation: Sequence[int]) -> int:
        task, variant = divmod(row - 1, self.rows_per_task)
        if not 0 <= task < self.tasks:
            return row
        return permutation[task] * self.rows_per_task + variant + 1


@lru_cache(maxsize=_CACHED_ORDERS_MAX)
def _permutations(seed: int, tasks: int) -> tuple[Sequence[int], Sequence[int]]:
    """Returns the order and its inverse, from 0. `random.shuffle` may change with Python."""
    from array import array
    from hashlib import sha256

    order = sorted(range(tasks), key=lambda task: sha256(b"%d:%d" % (seed, task + 1)).digest())
    places = sorted(range(tasks), key=order.__getitem__)
    return array("I", order), array("I", places)
