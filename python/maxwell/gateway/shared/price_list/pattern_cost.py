"""Bounds the time in which the regular expressions of a price list match any name.

`genai-prices` matches them with `re`, which backtracks and has no timeout. A timeout would also
make a price depend on the machine's load. So the steps are bounded beforehand, from the syntax.

Each part of a parsed pattern gets a `_Cost`. A part that can match in 3 ways has the rest of the
pattern tried 3 times, so a sequence is summed from its end, and nested repetition is exponential.
"""

# ruff: noqa: ANN401 - the parser of `re` has no type information

from __future__ import annotations

import re
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from genai_prices.types import ClauseAnd, ClauseOr, ClauseRegex

from maxwell.gateway.shared.providers import NAME_LENGTH_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from genai_prices.types import MatchLogic, Provider

_STEPS_MAX: Final = 5_000_000
"""For all patterns together, which then take some tens of milliseconds."""
_LENGTH_MAX: Final = 200_000
"""For all patterns together: over twenty times their length in December 2026."""
_FALLBACKS_MAX: Final = 16
_REPEATS: Final = ("MAX_REPEAT", "MIN_REPEAT", "POSSESSIVE_REPEAT")
_CHARACTERS: Final = ("LITERAL", "NOT_LITERAL", "IN", "ANY")
_FLAGS: Final = re.compile(r"\(\?[-a-zA-Z]")

_parser: Final[Any] = import_module("re._parser")
_compiler: Final[Any] = import_module("re._compiler")


class _Cost(NamedTuple):
    """The most that a part of a pattern can take at one position of a name."""

    steps: int
    ways: int
    """How many times it can match, after each of which the rest of the pattern is tried."""


def check_patterns(providers: list[Provider]) -> None:
    """Raises `ValueError` if a list's patterns are invalid, or could delay a call."""
    patterns = [(one, text, is_search) for one in providers for text, is_search in _patterns(one)]
    if sum(len(text) + 1 for _, text, _ in patterns) > _LENGTH_MAX:
        raise ValueError(f"its patterns have more than {_LENGTH_MAX:,} characters")
    steps = 0
    for provider, text, is_search in patterns:
        try:
            steps += _steps(text, is_search=is_search)
            if steps > _STEPS_MAX:
                raise OverflowError("it could take too long to match; avoid nested repetition")
            re.compile(text)
        except (re.error, OverflowError, RecursionError) as error:
            raise ValueError(f"{provider.id[:80]!r}: the pattern {text[:80]!r}: {error}") from error


def _patterns(provider: Provider) -> Iterator[tuple[str, bool]]:
    """Yields each pattern, and whether it may match anywhere in a name."""
    fallbacks = provider.fallback_model_providers or ()  # Each has its patterns tried again.
    if len(fallbacks) > min(_FALLBACKS_MAX, len(set(fallbacks))):
        raise ValueError(f"{provider.id[:80]!r} falls back on too many providers, or on one twice")
    yield provider.api_pattern, False
    for clause in (provider.model_match, provider.provider_match):
        yield from _clause_patterns(clause)
    for model in provider.models:
        yield from _clause_patterns(model.match)


def _clause_patterns(clause: MatchLogic | None) -> Iterator[tuple[str, bool]]:
    if isinstance(clause, ClauseRegex):
        yield clause.regex, True
    elif isinstance(clause, ClauseOr | ClauseAnd):
        for part in clause.or_ if isinstance(clause, ClauseOr) else clause.and_:
            yield from _clause_patterns(part)


def _steps(text: str, *, is_search: bool) -> int:
    items = _parser.parse(re.sub(r"(?<=\w)\.\*$", "", text))  # A final `.*` runs only once.
    has_flags = _FLAGS.search(text) is not None
    is_anchored = not has_flags and items.data[:1] == [(_parser.AT, _parser.AT_BEGINNING)]
    starts = NAME_LENGTH_MAX if is_search and not is_anchored else 1
    return starts * (1 + _Estimator(has_flags=has_flags).sequence(items, None).steps)


class _Estimator:
    """Walks the tree that `re` parses. `follow` has the characters that can come next, if known."""

    def __init__(self, *, has_flags: bool) -> None:
        self._has_flags = has_flags

    def sequence(self, items: Any, follow: str | None) -> _Cost:
        steps, ways = 0, 1
        for operation, value in reversed(items.data):
            cost = self._item(operation.name, value, follow)
            steps, ways = _capped(cost.steps + cost.ways * steps, cost.ways * ways)
            follow = _first([(operation, value)], follow)
        return _Cost(steps, ways)

    def _item(self, kind: str, value: Any, follow: str | None) -> _Cost:
        if kind in _REPEATS:
            return self._repeat(*value, follow=follow)
        match kind:
            case "SUBPATTERN":
                return self.sequence(value[-1], follow)
            case "ATOMIC_GROUP":
                return _Cost(self.sequence(value, None).steps, 1)
            case "ASSERT" | "ASSERT_NOT":
                return _Cost(1 + self.sequence(value[-1], None).steps, 1)
            case "BRANCH":
                costs = [self.sequence(branch, follow) for branch in value[-1]]
                return _Cost(sum(one.steps + 1 for one in costs), sum(one.ways for one in costs))
            case "IN":  # Compiling a range visits each character in it.
                ranges = (ends for part, ends in value if part.name == "RANGE")
                return _Cost(len(value) + sum((high - low) >> 8 << 12 for low, high in ranges), 1)
            case "LITERAL" | "NOT_LITERAL" | "ANY" | "AT" | "FAILURE":
                return _Cost(1, 1)
            case _:
                raise re.error("references to a group are not supported")

    def _repeat(self, least: int, most: int, body: Any, *, follow: str | None) -> _Cost:
        most = min(most, least + NAME_LENGTH_MAX)  # No name has room for more repetitions.
        first = _first(body.data, None)
        after_body = None if first is None or follow is None else first + follow
        cost = self.sequence(body, follow if most <= 1 else after_body)
        if cost.ways > 1:  # Every repetition multiplies the ways. More powers would exceed the cap.
            tries = sum(cost.ways**count for count in range(min(most, _STEPS_MAX.bit_length()) + 1))
            return _capped(tries * (cost.steps + 1), tries)
        steps = (most + 1) * (cost.steps + 1)
        if follow is not None and self._stops_at(body, follow):
            return _capped(steps + most * len(follow), 1)
        return _capped(steps, most - least + 1)

    def _stops_at(self, body: Any, follow: str) -> bool:
        r"""Returns whether only the longest run can be continued, as in `\d+-`."""
        if self._has_flags or len(body) != 1 or body[0][0].name not in _CHARACTERS:
            return False
        return _compiler.compile(body).search(follow) is None


def _first(items: Any, follow: str | None) -> str | None:
    """Returns the characters with which a sequence can start, or None if that is not evident."""
    if not items:
        return None
    operation, value = items[0]
    if operation.name == "LITERAL":
        return chr(value)
    if operation.name == "SUBPATTERN":
        return _first(value[-1].data, None)
    if operation.name in _REPEATS and (first := _first(value[-1].data, None)) is not None:
        return first if value[0] else follow and first + follow
    return "\n" if (operation, value) == (_parser.AT, _parser.AT_END) else None


def _capped(steps: int, ways: int) -> _Cost:
    return _Cost(min(steps, _STEPS_MAX + 1), min(ways, _STEPS_MAX + 1))
