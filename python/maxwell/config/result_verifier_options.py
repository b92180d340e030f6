"""Parses the options of the `prime`, `regex` and `python:` result verifiers.

A reward's verifier, called its resolver, decides whether a submitted result is paid.
"""

from __future__ import annotations

from decimal import Decimal, InvalidOperation
from fractions import Fraction
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.config.prediction_reward_options import QUESTION_RESOLVERS
from maxwell.config.proof_reward_options import PROOF_RESOLVER
from maxwell.errors import ConfigError, choices_hint
from maxwell.util.fixed_point import ONE
from maxwell.util.primes import PRIME_BOUND

if TYPE_CHECKING:
    from collections.abc import Mapping

    import regex


type Stream = Literal["report", "stdout", "stderr"]
"""The source of a line: a `maxwell.report` call or one of the guest's output streams."""

RESOLVERS: Final = ("prime", "regex", "python:module:function", *QUESTION_RESOLVERS, PROOF_RESOLVER)
LINE_BYTES_MAX: Final = 4_096
"""Maximum length of a result line; the same limit as for `maxwell.report`."""
_NUMBER_LENGTH_MAX: Final = 64
_EXPONENT_MAX: Final = 400

_STREAMS: Final[dict[str, frozenset[Stream]]] = {
    "report": frozenset({"report"}),
    "stdout": frozenset({"stdout"}),
    "stderr": frozenset({"stderr"}),
    "both": frozenset({"stdout", "stderr"}),
}


class PrimeOptions(NamedTuple):
    """Options of a reward that pays for prime numbers. Both bounds are inclusive."""

    streams: frozenset[Stream]
    low: int
    high: int


class RegexOptions(NamedTuple):
    """Options of a reward whose results must match a regular expression.

    See `maxwell.market.regex_resolver`.
    """

    streams: frozenset[Stream]
    pattern: regex.Pattern[str]
    down: bool  # Whether a lower number is better.
    first_pays: bool  # Whether a process's first value is paid, or only sets the one to beat.
    min_step: Fraction
    baseline: str | None
    """With `score = "ratio"`, the positive decimal number that the first result must beat."""


class FunctionOptions(NamedTuple):
    """Options of a reward whose results are verified by a Python function.

    See `maxwell.market.python_resolver`.
    """

    streams: frozenset[Stream]
    base_rate: int | None  # The probability that a guess passes, in units of 2^-32.
    once_a_task: bool


def check_resolver(resolver: str, options: Mapping[str, object], *, what: str) -> None:
    """Validates a reward's result verifier and options without importing user code.

    `what` names the reward in error messages.

    Raises:
        ConfigError: MX1012 for an invalid resolver or value, MX1001 for an unknown option.
    """
    if resolver == "prime":
        parse_prime_options(options, what=what)
    elif resolver == "regex":
        parse_regex_options(options, what=what)
    elif resolver.partition(":")[0] == "python":
        split_reference(resolver, what=what)
        parse_function_options(options, what=what)
    else:
        raise ConfigError(
            f"{what}: unknown resolver: {resolver[:80]!r}",
            code="MX1012",
            hint=choices_hint(resolver, RESOLVERS),
        )


def parse_prime_options(options: Mapping[str, object], *, what: str) -> PrimeOptions:
    _check_options(options, ("from", "to", "stream"), kind="prime", what=what)
    streams = _streams(options, default="report", what=what)
    low = _integer_option(options, "from", default=2, what=what)
    high = _integer_option(options, "to", default=PRIME_BOUND - 1, what=what)
    if not 0 <= low <= high < PRIME_BOUND:
        raise ConfigError(
            f"{what}: invalid range from {low} to {high}",
            code="MX1012",
            hint=f"use 0 ≤ from ≤ to < {PRIME_BOUND}; larger primes cannot be verified",
        )
    return PrimeOptions(streams, low, high)


def parse_regex_options(options: Mapping[str, object], *, what: str) -> RegexOptions:
    known = ("pattern", "direction", "stream", "first", "min_step", "score", "baseline")
    _check_options(options, known, kind="regex", what=what)
    for key in ("pattern", "direction"):
        if key not in options:
            hint = "set both pattern and direction for a regex reward"
            raise ConfigError(f"{what}: option {key!r} is missing", code="MX1012", hint=hint)
    streams = _streams(options, default="both", what=what)
    pattern = _compile(options["pattern"], what=what)
    down = _choice_option(options, "direction", ("down", "up"), default="", what=what) == "down"
    first_pays = (
        _choice_option(options, "first", ("pays", "baseline"), default="pays", what=what) == "pays"
    )
    min_step = _step_option(options, what=what)
    score = _choice_option(options, "score", ("rank", "ratio"), default="rank", what=what)
    for key, required, hint in (
        ("first", "rank", "remove first; the first value is scored only against a baseline"),
        ("baseline", "ratio", 'set score = "ratio", or remove baseline'),
    ):
        if key in options and score != required:
            raise ConfigError(
                f'{what}: {key}: not supported with score = "{score}"', code="MX1012", hint=hint
            )
    baseline = _baseline_option(options, what=what)
    return RegexOptions(streams, pattern, down, first_pays, min_step, baseline)


def is_ratio_scored(resolver: str, options: Mapping[str, object]) -> bool:
    """Returns whether a reward pays per bit of improvement over the best of all processes."""
    return resolver == "regex" and options.get("score") == "ratio"


def parse_function_options(options: Mapping[str, object], *, what: str) -> FunctionOptions:
    _check_options(options, ("stream", "base_rate", "once_a_task"), kind="python", what=what)
    return FunctionOptions(
        streams=_streams(options, default="report", what=what),
        base_rate=_rate_option(options, what=what),
        once_a_task=_flag_option(options, "once_a_task", what=what),
    )


def split_reference(reference: str, *, what: str) -> tuple[str, str]:
    """Splits `python:module:function` into the module and function names.

    Raises:
        ConfigError: MX1012 if the reference is malformed.
    """
    parts = reference.split(":")
    if (
        len(parts) != 3
        or parts[0] != "python"
        or not all(name.isidentifier() for name in parts[1].split("."))
        or not parts[2].isidentifier()
    ):
        raise ConfigError(
            f"{what}: invalid function reference {reference[:120]!r}",
            code="MX1012",
            hint="write python:module:function, such as python:checks:is_prime",
        )
    return parts[1], parts[2]


def _check_options(
    options: Mapping[str, object], known: tuple[str, ...], *, kind: str, what: str
) -> None:
    for key in options:
        if key not in known:
            raise ConfigError(
                f"{what}: unknown option {key!r} for a {kind} resolver",
                code="MX1001",
                hint=choices_hint(key, known),
            )


def _choice_option(
    options: Mapping[str, object], key: str, choices: tuple[str, ...], *, default: str, what: str
) -> str:
    value = options.get(key, default)
    if not isinstance(value, str) or value not in choices:
        raise ConfigError(
            f"{what}: {key}: invalid value {value!r}",
            code="MX1012",
            hint=f"use one of {', '.join(choices)}",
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
        f"{what}: {key}: expected an integer, got {str(value)[:64]!r}",
        code="MX1012",
        hint=f'use a value such as {key} = 1000000 or {key} = "1000000"',
    )


def _flag_option(options: Mapping[str, object], key: str, *, what: str) -> bool:
    value = options.get(key, False)
    if not isinstance(value, bool):
        raise ConfigError(
            f"{what}: {key}: expected true or false, got {str(value)[:64]!r}",
            code="MX1012",
            hint=f"set {key} = true, or remove it",
        )
    return value


def _rate_option(options: Mapping[str, object], *, what: str) -> int | None:
    value = options.get("base_rate")
    if value is None:
        return None
    text = str(value)
    rate = parse_decimal(text)
    if rate is None or not 0 < rate < 1:
        raise ConfigError(
            f"{what}: base_rate: expected a number between 0 and 1, got {text[:64]!r}",
            code="MX1012",
            hint="use the probability that a random guess passes, such as base_rate = 0.05",
        )
    return int(rate * ONE)


def _step_option(options: Mapping[str, object], *, what: str) -> Fraction:
    text = str(options.get("min_step", 0))
    number = parse_decimal(text)
    if number is None or number < 0:
        raise ConfigError(
            f"{what}: min_step: expected a non-negative number, got {text[:64]!r}",
            code="MX1012",
        )
    return number


def _baseline_option(options: Mapping[str, object], *, what: str) -> str | None:
    if "baseline" not in options:
        return None
    text = str(options["baseline"]).strip()
    number = parse_decimal(text)
    if number is None or number <= 0:
        raise ConfigError(
            f"{what}: baseline: expected a positive number, got {text[:64]!r}",
            code="MX1012",
            hint="use the best value known before the run, such as baseline = 2.3",
        )
    return text


def _compile(pattern: object, *, what: str) -> regex.Pattern[str]:
    from maxwell.config.patterns import compile_capturing_pattern

    if not isinstance(pattern, str) or len(pattern) > LINE_BYTES_MAX:
        raise ConfigError(f"{what}: pattern: expected a string of at most 4 KiB", code="MX1012")
    hint = (
        "capture the number in exactly one group, use (?:…) for other groups, and use single "
        "quotes in TOML to keep backslashes: pattern = 'wirelen = ([0-9]+)'"
    )
    return compile_capturing_pattern(pattern, what=what, code="MX1012", hint=hint)


def parse_decimal(text: str) -> Fraction | None:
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
