"""Resolvers, which decide whether a line of guest output earns a reward.

The host verifies results and never trusts a guest's own valuation. Each resolver guarantees:

- `prime`: the line is provably a prime in the sponsor's range that has not been paid for yet.
- `regex`: the line matches the sponsor's pattern, and its number improves on the process's best.
  The number itself is not verified, so use this only for programs that the sponsor chose, such as a
  placer that prints its wire length.
- `python:module:function`: the sponsor's function accepts the line.

A resolver that knows a result's prior probability also scores it in bits
(`maxwell.market.result_scoring`). Payments, escrows and eligibility are handled by
`maxwell.market.rewards`.
"""

from __future__ import annotations

import hashlib
from decimal import Decimal, InvalidOperation
from fractions import Fraction
from typing import TYPE_CHECKING, Final, Literal, Protocol, TypeAlias, cast

import msgspec

from maxwell.config.proof_options import PROOF_RESOLVER
from maxwell.config.question_options import QUESTION_RESOLVERS
from maxwell.errors import ConfigError, LedgerError, choices_hint
from maxwell.market.log_score import prime_prior
from maxwell.market.resolver_import import import_function, split_reference
from maxwell.market.result_scoring import (
    REPORTED_BITS_MAX,
    ResultScore,
    SuccessRates,
    reported_bits_q32,
)
from maxwell.util.fixed_point import ONE
from maxwell.util.primes import PRIME_BOUND, is_prime

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping
    from pathlib import Path

    import regex

Stream: TypeAlias = Literal["report", "stdout", "stderr"]
"""The source of a line: a `maxwell.report` call or one of the guest's output streams."""

RESOLVERS: Final = ("prime", "regex", "python:module:function", *QUESTION_RESOLVERS, PROOF_RESOLVER)
"""The resolver names that a reward can use."""
LINE_BYTES_MAX: Final = 4_096
"""Maximum length of a result line; the same limit as for `maxwell.report`."""
DISTINCT_MAX: Final = 1 << 20
"""Maximum number of results stored per reward for deduplication (about 100 MB).

A reward stops paying when it reaches this limit.
"""
REGEX_SECONDS_MAX: Final = 0.05
"""Timeout for one regex search. A line that times out earns nothing."""
REGEX_SECONDS_DETERMINISTIC: Final = 5.0
"""Timeout for one regex search in deterministic mode, where a timeout fails the run."""
_DIGITS_MAX: Final = 25
_RESULT_LENGTH_MAX: Final = 64
"""Results longer than this are deduplicated by hash."""
_NUMBER_LENGTH_MAX: Final = 64
_EXPONENT_MAX: Final = 400

_STREAMS: Final[dict[str, frozenset[Stream]]] = {
    "report": frozenset({"report"}),
    "stdout": frozenset({"stdout"}),
    "stderr": frozenset({"stderr"}),
    "both": frozenset({"stdout", "stderr"}),
}


class Verdict(msgspec.Struct, frozen=True):
    """A resolver's decision about one line.

    An `accepted` line is paid; otherwise `why` gives the reason. `silent` marks ordinary output
    that was not meant as a result, so no rejection is logged.
    """

    accepted: bool
    why: str = ""
    silent: bool = False
    unjudged: bool = False
    """Whether verification timed out, so the line may have been valid."""
    worth: ResultScore | None = None
    """The information value of an accepted line; None if its prior probability is unknown."""


ACCEPTED: Final = Verdict(accepted=True)
_NO_RESULT: Final = Verdict(accepted=False, why="not a result", silent=True)


class Resolver(Protocol):
    """Verifies result lines. Stateful: each result is accepted only once."""

    @property
    def streams(self) -> frozenset[Stream]:
        """The streams that this resolver reads."""
        ...

    def judge(self, process: int | str, line: str) -> Verdict:
        """Verifies one line of at most `LINE_BYTES_MAX` bytes, without its terminator."""
        ...


class ResolverState:
    """Base class for persistent resolver state, such as paid results and best values.

    The daemon stores this state and restores it after a restart.
    """

    def __init__(self) -> None:
        self._changes: dict[str, str | None] | None = None

    def track(self) -> None:
        """Starts tracking changes for `take_news`."""
        self._changes = {}

    def take_news(self) -> dict[str, str | None]:
        """Returns the entries modified since the last call; None marks a deletion."""
        changes, self._changes = self._changes or {}, {}
        return changes

    def _record_change(self, key: object, value: object) -> None:
        if self._changes is not None:
            self._changes[str(key)] = None if value is None else str(value)

    def recall(self, known: Mapping[str, str]) -> None:
        """Restores persisted state."""
        raise NotImplementedError

    def keep_only(self, processes: Collection[int]) -> None:
        """Discards the state of every process that is not in `processes`."""

    def succeed(self, process: int | str, successor: int | str) -> None:
        """Transfers state to a restarted process, so that its results are not paid twice."""

    def forget(self, process: int | str) -> None:
        """Discards the state of a process that will not restart."""


class PrimeResolver(ResolverState):
    """Accepts each prime in a range once, from the first process that reports it.

    Options: `from` (default 2) and `to` (inclusive; default and maximum 3.3 · 10^24), as integers
    or decimal strings; `stream` (default `report`).

    Results are scored in bits against 1 / ln n, the density of primes at the middle of the range.
    """

    def __init__(self, options: Mapping[str, object], *, what: str) -> None:
        _check_options(options, ("from", "to", "stream"), kind="prime", what=what)
        self.streams = _streams(options, default="report", what=what)
        self._min = _integer_option(options, "from", default=2, what=what)
        self._max = _integer_option(options, "to", default=PRIME_BOUND - 1, what=what)
        if not 0 <= self._min <= self._max < PRIME_BOUND:
            raise ConfigError(
                f"{what}: from {self._min} to {self._max} is not a range below {PRIME_BOUND}",
                code="MX1012",
                hint="from ≤ to; larger primes cannot be verified without a proof",
            )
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


class RegexResolver(ResolverState):
    """Accepts lines containing a number that improves on the process's previous best.

    The options are:

    - `pattern`: an unanchored regex with exactly one group, which captures a decimal number.
    - `direction`: `down` or `up`.
    - `stream`: `stdout`, `stderr`, `report` or `both`. The default is both output streams, because
      compilers and solvers log to either.
    - `first`: `pays` (default) rewards the first number; `baseline` only records it.
    - `min_step`: the minimum improvement; by default any improvement counts.

    This uses `regex` instead of `re` for its timeout support. A search that exceeds 50 ms pays
    nothing and is reported. The timeout is wall-clock time, so it depends on machine load. In
    deterministic mode the timeout is 5 s and fails the run, so that no verdict depends on load.

    The last of n randomly ordered numbers is the best with probability 1 / n, so a new best across
    all processes is scored in bits against 1 / n. A number that beats only the process's own best
    is paid but scores no bits.
    """

    def __init__(
        self, options: Mapping[str, object], *, what: str, deterministic: bool = False
    ) -> None:
        self._what = what
        self._deterministic = deterministic
        _check_options(
            options,
            ("pattern", "direction", "stream", "first", "min_step"),
            kind="regex",
            required=("pattern", "direction"),
            what=what,
        )
        self.streams = _streams(options, default="both", what=what)
        self._pattern = _compile(options["pattern"], what=what)
        self._down = (
            _choice_option(options, "direction", ("down", "up"), default="", what=what) == "down"
        )
        self._first_pays = (
            _choice_option(options, "first", ("pays", "baseline"), default="pays", what=what)
            == "pays"
        )
        self._min_step = _step_option(options, what=what)
        super().__init__()
        self._best: dict[int | str, Fraction] = {}
        self._seen = 0
        """Count of numbers seen across all processes."""
        self._overall_best: Fraction | None = None
        self._success_rates = SuccessRates()

    def recall(self, known: Mapping[str, str]) -> None:
        """Restores the best value of each process, keyed by process ID."""
        for process, best in known.items():
            self._best[int(process)] = Fraction(best)
            self._observe(int(process), Fraction(best), is_result=False)

    def keep_only(self, processes: Collection[int]) -> None:
        for process in set(self._best).difference(processes):
            self.forget(process)

    def succeed(self, process: int | str, successor: int | str) -> None:
        """Carries a process's best value and success rate over to its restarted successor."""
        self._success_rates.transfer(process, successor)
        best = self._best.get(process)
        if best is not None:
            self._set_best(successor, best)

    def forget(self, process: int | str) -> None:
        self._success_rates.forget(process)
        if self._best.pop(process, None) is not None:
            self._record_change(process, None)

    def _set_best(self, process: int | str, best: Fraction) -> None:
        self._best[process] = best
        self._record_change(process, best)

    def _improves(self, value: Fraction, best: Fraction) -> bool:
        gain = best - value if self._down else value - best
        return gain > 0 and gain >= self._min_step

    def _observe(
        self, process: int | str, value: Fraction, *, is_result: bool
    ) -> ResultScore | None:
        """Records a value; returns its score if it is a result and a new overall best."""
        self._seen += 1
        best, public = self._overall_best, ONE // self._seen
        if best is None:
            self._overall_best = value
            return None  # the first value is trivially the best
        if not self._improves(value, best):
            self._success_rates.record_failure(process, public)
            return None
        self._overall_best = value
        return self._success_rates.record_success(process, public) if is_result else None

    def judge(self, process: int | str, line: str) -> Verdict:
        """Accepts a line whose number improves on the process's own best by `min_step`."""
        limit_s = REGEX_SECONDS_DETERMINISTIC if self._deterministic else REGEX_SECONDS_MAX
        try:
            match = self._pattern.search(line, timeout=limit_s)
        except TimeoutError as error:
            if self._deterministic:
                raise LedgerError(
                    f"{self._what}: the pattern took longer than {limit_s} s on a line of process "
                    f"{process!r}: {line[:80]!r}",
                    code="MX1305",
                    hint="write a pattern that does not backtrack, or run without --deterministic",
                ) from error
            why = f"the pattern took longer than {REGEX_SECONDS_MAX} s"
            return Verdict(accepted=False, why=why, unjudged=True)
        if match is None:
            return _NO_RESULT
        text = cast("str | None", match.group(1))
        value = None if text is None else _number(text)
        if value is None:
            return Verdict(accepted=False, why=f"not a decimal number: {(text or '')[:64]!r}")
        best = self._best.get(process)
        is_result = self._first_pays if best is None else self._improves(value, best)
        worth = self._observe(process, value, is_result=is_result)
        if best is None or is_result:
            self._set_best(process, value)
        return Verdict(accepted=True, worth=worth) if is_result else _NO_RESULT


class CallableResolver(ResolverState):
    """Accepts each distinct line that a sponsor's Python function approves.

    The function takes the line and returns a bool, or the line's value in bits (accepted if
    positive). An exception rejects the line, with the exception as the reason, and never fails the
    run. The function is trusted and runs in the control plane without a timeout, so it must return
    in well under an epoch. In deterministic mode it must depend only on the lines.

    Args:
        function: verifies one line.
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
        """Restores the set of results that were already paid for."""
        self._paid.update(known)

    def succeed(self, process: int | str, successor: int | str) -> None:
        self._success_rates.transfer(process, successor)

    def forget(self, process: int | str) -> None:
        self._success_rates.forget(process)

    def judge(self, process: int | str, line: str) -> Verdict:
        """Accepts a line that is new to this reward and that the function approves of."""
        text = line.strip()
        result = text.split(None, 1)[0] if self._once_a_task and text else text
        if len(result) > _RESULT_LENGTH_MAX:
            result = hashlib.sha256(result.encode()).hexdigest()
        if result in self._paid:
            return Verdict(accepted=False, why="paid already")
        if len(self._paid) >= DISTINCT_MAX:
            return Verdict(accepted=False, why=f"this reward has paid {DISTINCT_MAX} results")
        try:
            answer = self._function(line)
        except Exception as error:
            # The sponsor's function may raise anything; treat that as a rejection.
            return self._refuse(process, _shorten(f"{type(error).__name__}: {error}"))
        if isinstance(answer, bool):
            reported_bits = None
        else:
            reported_bits = reported_bits_q32(answer)
            if reported_bits is None:
                kind = type(answer).__name__
                why = f"the function returned {kind}, not a bool or 0 to {REPORTED_BITS_MAX} bits"
                return Verdict(accepted=False, why=why)
        if not answer:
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


def check_resolver(resolver: str, options: Mapping[str, object], *, what: str) -> None:
    """Validates a reward's resolver and options without importing sponsor code.

    Args:
        resolver: `prime`, `regex` or `python:module:function`.
        options: resolver-specific options.
        what: names the reward in error messages.

    Raises:
        ConfigError: MX1012 for an invalid resolver or value, MX1001 for an unknown option.
    """
    kind = resolver.partition(":")[0]
    if kind == "python":
        split_reference(resolver, what=what)
        function_resolver(bool, options, what=what)
        return
    _build_builtin(resolver, options, what=what)


def build_resolver(
    resolver: str,
    options: Mapping[str, object],
    *,
    what: str,
    base_dir: Path | None = None,
    deterministic: bool = False,
) -> Resolver:
    """Creates a reward's resolver, importing the function of a `python:` reference.

    Args:
        resolver: `prime`, `regex` or `python:module:function`.
        options: resolver-specific options.
        what: names the reward in error messages.
        base_dir: the fleet file's directory, which is searched for Python modules.
        deterministic: whether verdicts must be independent of machine speed.

    Raises:
        ConfigError: MX1012 for an invalid resolver or value or a failed import, MX1001 for an
            unknown option.
    """
    if resolver.partition(":")[0] != "python":
        return _build_builtin(resolver, options, what=what, deterministic=deterministic)
    check_resolver(resolver, options, what=what)
    function = import_function(resolver, what=what, base_dir=base_dir)
    return function_resolver(function, options, what=what)


def function_resolver(
    function: Callable[[str], object], options: Mapping[str, object], *, what: str
) -> CallableResolver:
    """Wraps a function in a resolver configured from a reward's options.

    Raises:
        ConfigError: MX1012 for an invalid value, MX1001 for an unknown option.
    """
    _check_options(options, ("stream", "base_rate", "once_a_task"), kind="python", what=what)
    return CallableResolver(
        function,
        streams=_streams(options, default="report", what=what),
        base_rate=_rate_option(options, what=what),
        once_a_task=_flag_option(options, "once_a_task", what=what),
    )


def _build_builtin(
    resolver: str, options: Mapping[str, object], *, what: str, deterministic: bool = False
) -> Resolver:
    if resolver == "prime":
        return PrimeResolver(options, what=what)
    if resolver == "regex":
        return RegexResolver(options, what=what, deterministic=deterministic)
    raise ConfigError(
        f"{what}: unknown resolver: {resolver[:80]!r}",
        code="MX1012",
        hint=choices_hint(resolver, RESOLVERS),
    )


def _check_options(
    options: Mapping[str, object],
    known: tuple[str, ...],
    *,
    kind: str,
    what: str,
    required: tuple[str, ...] = (),
) -> None:
    for key in options:
        if key not in known:
            raise ConfigError(
                f"{what}: unknown option {key!r} of a {kind} resolver",
                code="MX1001",
                hint=choices_hint(key, known),
            )
    for key in required:
        if key not in options:
            raise ConfigError(
                f"{what}: option {key!r} is missing",
                code="MX1012",
                hint="a regex reward needs pattern and direction",
            )


def _choice_option(
    options: Mapping[str, object], key: str, choices: tuple[str, ...], *, default: str, what: str
) -> str:
    value = options.get(key, default)
    if not isinstance(value, str) or value not in choices:
        raise ConfigError(
            f"{what}: {key}: {value!r}", code="MX1012", hint=f"one of {', '.join(choices)}"
        )
    return value


def _streams(options: Mapping[str, object], *, default: str, what: str) -> frozenset[Stream]:
    word = _choice_option(options, "stream", tuple(_STREAMS), default=default, what=what)
    return _STREAMS[word]


def _integer_option(options: Mapping[str, object], key: str, *, default: int, what: str) -> int:
    value = options.get(key, default)
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) <= 64:
        return int(value)
    raise ConfigError(
        f"{what}: {key}: not an integer: {str(value)[:64]!r}",
        code="MX1012",
        hint=f'such as {key} = 1000000 or {key} = "1000000"',
    )


def _flag_option(options: Mapping[str, object], key: str, *, what: str) -> bool:
    value = options.get(key, False)
    if not isinstance(value, bool):
        raise ConfigError(
            f"{what}: {key}: {str(value)[:64]!r}",
            code="MX1012",
            hint=f"{key} = true, or leave it out",
        )
    return value


def _rate_option(options: Mapping[str, object], *, what: str) -> int | None:
    """Returns the base rate in units of 2^-32."""
    value = options.get("base_rate")
    if value is None:
        return None
    text = repr(value) if isinstance(value, float) else str(value)
    rate = None if isinstance(value, bool) else _number(text)
    if rate is None or not 0 < rate < 1:
        raise ConfigError(
            f"{what}: base_rate: not a number between 0 and 1: {text[:64]!r}",
            code="MX1012",
            hint="the share of tries that would pass by guessing, such as base_rate = 0.05",
        )
    return int(rate * ONE)


def _step_option(options: Mapping[str, object], *, what: str) -> Fraction:
    value = options.get("min_step", 0)
    if isinstance(value, float):
        value = repr(value)
    number = (
        _number(str(value))
        if isinstance(value, (int, str, Decimal)) and not isinstance(value, bool)
        else None
    )
    if number is None or number < 0:
        raise ConfigError(
            f"{what}: min_step: not a number from 0 on: {str(value)[:64]!r}", code="MX1012"
        )
    return number


def _compile(pattern: object, *, what: str) -> regex.Pattern[str]:
    if not isinstance(pattern, str) or len(pattern) > LINE_BYTES_MAX:
        raise ConfigError(f"{what}: pattern: not a text up to 4 KiB", code="MX1012")
    import regex

    try:
        compiled = regex.compile(pattern)
    except (regex.error, RecursionError, OverflowError) as error:
        raise ConfigError(
            f"{what}: pattern does not compile: {pattern[:80]!r}: {error}",
            code="MX1012",
            hint="single quotes keep backslashes in TOML: pattern = 'wirelen = ([0-9]+)'",
        ) from error
    if compiled.groups != 1:
        raise ConfigError(
            f"{what}: pattern has {compiled.groups} capture groups: {pattern[:80]!r}",
            code="MX1012",
            hint="exactly one group holds the number; write (?:…) for the others",
        )
    return compiled


def _number(text: str) -> Fraction | None:
    """Returns the exact value of a finite decimal number, or None. Bounded in time and size."""
    stripped = text.strip()
    if len(stripped) > _NUMBER_LENGTH_MAX or not stripped.isascii():
        return None
    try:
        value = Decimal(stripped)
    except InvalidOperation:
        return None
    if not value.is_finite() or (value and abs(value.adjusted()) > _EXPONENT_MAX):
        return None
    return Fraction(value) if value else Fraction(0)


def _shorten(text: str) -> str:
    flat = " ".join(text.split())
    return flat if len(flat) <= 200 else flat[:200] + "…"
