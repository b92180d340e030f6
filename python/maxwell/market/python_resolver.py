"""The `python:` resolver, which rewards results that a sponsor's function accepts."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final

from maxwell.config.result_verifier_options import Stream, parse_function_options
from maxwell.market.resolver_interface import ACCEPTED, DISTINCT_MAX, ResolverState, Verdict
from maxwell.market.result_scoring import (
    REPORTED_BITS_MAX,
    ResultScore,
    SuccessRates,
    reported_bits_q32,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


_RESULT_LENGTH_MAX: Final = 64
"""Results longer than this are deduplicated by hash."""


class FunctionFailed(Exception):
    """Raised by `VerifierProcess` with the reason for rejecting a line.

    Attributes:
        unjudged: whether the function gave no answer, so the line may have been valid.
    """

    def __init__(self, why: str, *, unjudged: bool) -> None:
        super().__init__(why)
        self.unjudged = unjudged


class CallableResolver(ResolverState):
    """Accepts each distinct line that a sponsor's Python function approves.

    The function takes the line and returns a bool, or the line's value in bits (accepted if
    positive). An exception rejects the line, with the exception as the reason, and never fails the
    run. The function is trusted and runs in the control plane without a timeout, so it must return
    in well under an epoch. In deterministic mode it must depend only on the lines.

    Args:
        streams: the streams to read; `report` by default.
        base_rate: the expected pass rate, in units of 2^-32. If set, True gains bits and False
            loses bits; otherwise True scores none.
        once_a_task: treat the first word of a line as a task ID, and pay each task once.
    """

    def __init__(
        self,
        function: Callable[[str], object],
        *,
        streams: frozenset[Stream] = frozenset({"report"}),
        base_rate: int | None = None,
        once_a_task: bool = False,
    ) -> None:
        self.streams = streams
        self._function = function
        self._base_rate = base_rate
        self._once_a_task = once_a_task
        super().__init__()
        self._paid: set[str] = set()
        self._success_rates = SuccessRates()

    def fresh(self) -> CallableResolver:
        """Returns a copy of this resolver with an empty payment history."""
        return CallableResolver(
            self._function,
            streams=self.streams,
            base_rate=self._base_rate,
            once_a_task=self._once_a_task,
        )

    def recall(self, known: Mapping[str, str]) -> None:
        self._paid.update(known)

    def succeed(self, process: int | str, successor: int | str) -> None:
        self._success_rates.transfer(process, successor)

    def forget(self, process: int | str) -> None:
        self._success_rates.forget(process)

    def judge(self, process: int | str, line: str) -> Verdict:
        text = line.strip()
        result = text.split(None, 1)[0] if self._once_a_task and text else text
        if len(result) > _RESULT_LENGTH_MAX:
            result = hashlib.sha256(result.encode()).hexdigest()
        if result in self._paid:
            return Verdict(accepted=False, why="paid already")
        if len(self._paid) >= DISTINCT_MAX:
            return Verdict(accepted=False, why=f"this reward has paid {DISTINCT_MAX} results")
        try:
            value = self._function(line)
        except FunctionFailed as failure:
            if failure.unjudged:
                return Verdict(accepted=False, why=str(failure), unjudged=True)
            return self._refuse(process, _shorten(str(failure)))
        except Exception as error:
            # The sponsor's function may raise anything; treat that as a rejection.
            return self._refuse(process, _shorten(f"{type(error).__name__}: {error}"))
        if isinstance(value, bool):
            reported_bits = None
        else:
            reported_bits = reported_bits_q32(value)
            if reported_bits is None:
                return Verdict(accepted=False, why=invalid_return_reason(value))
        if not value:
            return self._refuse(process, "refused by the function")
        self._paid.add(result)
        self._record_change(result, "")
        if reported_bits is not None:
            return Verdict(accepted=True, worth=ResultScore(bits_q32=reported_bits))
        if self._base_rate is None:
            return ACCEPTED
        return Verdict(
            accepted=True, worth=self._success_rates.record_success(process, self._base_rate)
        )

    def _refuse(self, process: int | str, why: str) -> Verdict:
        if self._base_rate is not None:
            self._success_rates.record_failure(process, self._base_rate)
        return Verdict(accepted=False, why=why)


def function_resolver(
    function: Callable[[str], object], options: Mapping[str, object], *, what: str
) -> CallableResolver:
    """Wraps a function in a resolver configured from a reward's options.

    Raises:
        ConfigError: MX1012 for an invalid value, MX1001 for an unknown option.
    """
    streams, base_rate, once_a_task = parse_function_options(options, what=what)
    return CallableResolver(function, streams=streams, base_rate=base_rate, once_a_task=once_a_task)


def invalid_return_reason(value: object) -> str:
    kind = type(value).__name__
    return f"the function returned {kind}, not a bool or 0 to {REPORTED_BITS_MAX} bits"


def _shorten(text: str) -> str:
    flat = " ".join(text.split())
    return flat if len(flat) <= 200 else flat[:200] + "…"
