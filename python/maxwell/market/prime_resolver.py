"""The `prime` resolver, which rewards verified prime numbers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.result_verifier_options import parse_prime_options
from maxwell.market.fixed_point_math import prime_prior
from maxwell.market.resolver_interface import DISTINCT_MAX, ResolverState, Verdict
from maxwell.market.result_scoring import SuccessRates
from maxwell.util.primes import is_prime

if TYPE_CHECKING:
    from collections.abc import Mapping


_DIGITS_MAX: Final = 25


class PrimeResolver(ResolverState):
    """Accepts each prime in a range once, from the first process that reports it.

    Options: `from` (default 2) and `to` (inclusive; default and maximum 3.3 · 10^24), as integers
    or decimal strings; `stream` (default `report`).

    Results are scored in bits against 1 / ln n, the density of primes at the middle of the range.
    """

    def __init__(self, options: Mapping[str, object], *, what: str) -> None:
        self.streams, self._min, self._max = parse_prime_options(options, what=what)
        super().__init__()
        self._paid: set[int] = set()
        self._base_rate = prime_prior((self._min + self._max) // 2)
        self._success_rates = SuccessRates()

    def recall(self, known: Mapping[str, str]) -> None:
        """Restores the set of primes that were already paid for."""
        self._paid.update(map(int, known))

    def succeed(self, process: int | str, successor: int | str) -> None:
        self._success_rates.transfer(process, successor)

    def forget(self, process: int | str) -> None:
        self._success_rates.forget(process)

    def judge(self, process: int | str, line: str) -> Verdict:
        """Accepts a line of decimal digits that is a prime in range and new to this reward."""
        text = line.strip()
        if not text.isascii() or not text.isdigit():
            return Verdict(accepted=False, why="not a number in decimal digits")
        if len(text) > _DIGITS_MAX:
            return Verdict(accepted=False, why=f"more than {_DIGITS_MAX} digits")
        n = int(text)
        if not self._min <= n <= self._max:
            return Verdict(accepted=False, why=f"not from {self._min} to {self._max}")
        if n in self._paid:
            return Verdict(accepted=False, why="paid already")
        if len(self._paid) >= DISTINCT_MAX:
            return Verdict(accepted=False, why=f"this reward has paid {DISTINCT_MAX} results")
        if not is_prime(n):
            self._success_rates.record_failure(process, self._base_rate)
            return Verdict(accepted=False, why="not a prime")
        self._paid.add(n)
        self._record_change(n, "")
        return Verdict(
            accepted=True, worth=self._success_rates.record_success(process, self._base_rate)
        )
