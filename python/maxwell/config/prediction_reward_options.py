"""Parses the options of `stream` and `predicate` rewards, which pay for predictions.

Options are validated with the fleet file. A stream's text is loaded when the run starts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.proof_reward_options import invalid_option, text_option, unknown_option
from maxwell.errors import choices_hint
from maxwell.units import parse_duration_ns
from maxwell.util.primes import PRIME_BOUND

if TYPE_CHECKING:
    from collections.abc import Mapping

QUESTION_RESOLVERS: Final = ("stream", "predicate")
CHUNK_MAX: Final = 256
"""Maximum symbols per `observe` host call, in which the kernel settles at most two blocks."""
BYTES: Final = "bytes"
TESTS: Final = ("prime",)

_STREAM: Final = ("file", "alphabet", "chunk", "limit", "deadline")
_PREDICATE: Final = ("test", "from", "to", "deadline")


class StreamOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of a `stream` reward, which pays for predicting the next symbol of a text."""

    file: str
    """A path relative to the fleet file, or `cache:path`."""
    alphabet: bytes = b""
    """The symbols, ordered by outcome index. Empty means all 256 byte values."""
    chunk: int = 1
    """Number of symbols revealed per `observe` host call."""
    limit: int | None = None
    """Maximum number of symbols to read from the file."""
    deadline_ns: int | None = None


class PredicateOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options of a `predicate` reward, which pays for predicting a property of numbers."""

    test: str
    least: int
    most: int
    deadline_ns: int | None = None


type QuestionOptions = StreamOptions | PredicateOptions


def is_question(resolver: str) -> bool:
    """Returns whether the reward type `resolver` pays for predictions rather than results.

    Predictions are paid per bit of information.
    """
    return resolver in QUESTION_RESOLVERS


def parse_question(resolver: str, options: Mapping[str, object], *, what: str) -> QuestionOptions:
    """Parses `stream` or `predicate` options. `what` prefixes error messages.

    Raises:
        ConfigError: MX1001 for an unknown option, MX1012 for an invalid value, MX1005 or MX1006 for
            an invalid duration.
    """
    known = _STREAM if resolver == "stream" else _PREDICATE
    for key in options:
        if key not in known:
            raise unknown_option(what, key, known)
    deadline = options.get("deadline")
    deadline_ns = None
    if deadline is not None:
        if not isinstance(deadline, str | int | float):
            raise invalid_option(
                what, "deadline", deadline, 'use a duration such as deadline = "30 s"'
            )
        deadline_ns = parse_duration_ns(deadline, what=f"{what}: deadline")
    if resolver == "stream":
        return _stream(options, deadline_ns, what)
    test = options.get("test", "prime")
    if test not in TESTS:
        raise invalid_option(what, "test", test, choices_hint(str(test), TESTS))
    minimum = _integer(options, "from", 2, (2, PRIME_BOUND - 1), what)
    return PredicateOptions(
        test=str(test),
        least=minimum,
        most=_integer(options, "to", PRIME_BOUND - 1, (minimum, PRIME_BOUND - 1), what),
        deadline_ns=deadline_ns,
    )


def _stream(options: Mapping[str, object], deadline_ns: int | None, what: str) -> StreamOptions:
    hint = 'specify the text to predict, such as file = "text.txt"'
    file = text_option(options, "file", hint, what)
    limit = None
    if "limit" in options:
        limit = _integer(options, "limit", 1, (1, 1 << 26), what)
    return StreamOptions(
        file=file,
        alphabet=_alphabet(options.get("alphabet", BYTES), what),
        chunk=_integer(options, "chunk", 1, (1, CHUNK_MAX), what),
        limit=limit,
        deadline_ns=deadline_ns,
    )


def _alphabet(value: object, what: str) -> bytes:
    if value == BYTES:
        return b""
    if isinstance(value, str) and value.isascii() and len(set(value)) == len(value) >= 2:
        return value.encode()
    raise invalid_option(
        what,
        "alphabet",
        value,
        'use "bytes", or two or more distinct ASCII characters such as alphabet = "01"',
    )


def _integer(
    options: Mapping[str, object], key: str, default: int, bounds: tuple[int, int], what: str
) -> int:
    value = options.get(key, default)
    if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) <= 64:
        value = int(value)
    low, high = bounds
    if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
        raise invalid_option(what, key, value, f"use an integer from {low} to {high}")
    return value
