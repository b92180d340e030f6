"""The scores of tasks that ran several times: pass@k, and the share solved every time."""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection

_USUAL_K: Final = (*range(1, 11), 16, 20, 32, 50, 64, 100, 1_000)


def pass_at_k(solved_by_task: Collection[int], repetitions: int) -> dict[int, float]:
    """Returns the estimate of Chen et al. (2021) for the usual k, and for all repetitions.

    >>> pass_at_k([0, 1, 4, 4], repetitions=4)
    {1: 0.5625, 2: 0.625, 3: 0.6875, 4: 0.75}
    """
    tasks_by_failures = Counter(repetitions - solved for solved in solved_by_task)
    shares: dict[int, float] = {}
    for k in [*(k for k in _USUAL_K if k < repetitions), repetitions]:
        draws = math.comb(repetitions, k) * len(solved_by_task)
        failed_draws = sum(
            tasks * math.comb(failures, k) for failures, tasks in tasks_by_failures.items()
        )
        shares[k] = (draws - failed_draws) / draws
    return shares


def share_always_solved(solved_by_task: Collection[int], repetitions: int) -> float:
    return sum(solved == repetitions for solved in solved_by_task) / len(solved_by_task)
