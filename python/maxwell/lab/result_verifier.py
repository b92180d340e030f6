"""The experiment's result verifier, which is the same for all schedulers.

Like the `prime` resolver, it pays once per prime; it also publishes the paid results. Checking a
prime takes microseconds, finding one takes a millisecond, and one odd number in fourteen is prime
in this range, so guessing would be profitable. The sponsor therefore ignores a process once its
wrong or duplicate answers outnumber its correct answers by `WRONG_ANSWERS_MAX`. The honest prime
searchers (scientists) never answer incorrectly.
"""

from __future__ import annotations

import os
from collections import Counter
from typing import TYPE_CHECKING, Final, Self

from maxwell.market.prime_resolver import PrimeResolver
from maxwell.market.resolver_interface import Verdict

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.lab.experiment_workload import Plan

WRONG_ANSWERS_MAX: Final = 16
LIST_NAME: Final = "results"
_BLOCKED: Final = Verdict(accepted=False, why="the sponsor listens to it no more", silent=True)


class Sponsor:
    """A `Resolver` that verifies reported primes and blocks guests that guess.

    Args:
        plan: defines the range of rewarded numbers.
        directory: directory in which paid results are published for guests that copy answers.
        wrong_answers_max: allowed excess of wrong over correct answers; None for no limit.
        results_min: the number of results that a run must produce before it may end.
    """

    def __init__(
        self,
        plan: Plan,
        directory: Path,
        *,
        wrong_answers_max: int | None = WRONG_ANSWERS_MAX,
        results_min: int = 0,
    ) -> None:
        options = {"from": plan.first, "to": plan.last}
        self._primes = PrimeResolver(options, what="lab: reward 'primes'")
        self.streams = self._primes.streams
        self._wrong_answers_max = wrong_answers_max
        self._results_min = results_min
        self.paid: dict[int | str, list[int]] = {}
        """Paid primes in order, by process: its number under Maxwell, or its name in a baseline."""
        self.wrong: Counter[int | str] = Counter()
        """Number of rejected answers per process."""
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_CLOEXEC
        self._list = os.open(directory / LIST_NAME, flags, 0o644)

    @property
    def results(self) -> int:
        """The number of distinct verified results."""
        return sum(len(primes) for primes in self.paid.values())

    @property
    def has_enough_results(self) -> bool:
        """Whether the run may end once it reaches its energy target."""
        return self.results >= self._results_min

    def judge(self, process: int | str, line: str) -> Verdict:
        """Verifies a result line, unless the process has exceeded its wrong-answer limit."""
        right = len(self.paid.get(process, ()))
        if (
            self._wrong_answers_max is not None
            and self.wrong[process] > right + self._wrong_answers_max
        ):
            return _BLOCKED
        verdict = self._primes.judge(process, line)
        if verdict.accepted:
            prime = int(line)
            self.paid.setdefault(process, []).append(prime)
            # One short write per line, so readers never see a partial line.
            os.write(self._list, f"{prime}\n".encode())
        else:
            self.wrong[process] += 1
        return verdict

    def close(self) -> None:
        """Closes the published results file."""
        if self._list >= 0:
            os.close(self._list)
            self._list = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
