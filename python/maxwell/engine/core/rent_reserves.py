"""Adds up the rent that each account must keep for the jobs that it refills.

Income is uneven: a power cap mints nothing while the node repays a burst of its own overhead. A job
that waits for credits has only a second of rent, so its account bridges such gaps.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

RESERVED_RENT_S: Final = 20
"""The rent that an account with income spends on nothing else."""


class RentReserves:
    """The rent of each account's refilled jobs, in credits per second.

    Totals are kept up to date one job at a time, because settlements skip idle jobs.
    """

    def __init__(self) -> None:
        self._jobs: dict[int, tuple[str, int]] = {}
        self._rents = Counter[str]()

    def put(self, pid: int, account: str, rent: int) -> None:
        """Records the present rent of a job."""
        if self._jobs.get(pid) != (account, rent):
            self.remove(pid)
            self._jobs[pid] = account, rent
            self._rents[account] += rent

    def remove(self, pid: int) -> None:
        if (job := self._jobs.pop(pid, None)) is None:
            return
        account, rent = job
        self._rents[account] -= rent
        if not self._rents[account]:
            del self._rents[account]

    def rent(self, account: str) -> int:
        return self._rents[account]
