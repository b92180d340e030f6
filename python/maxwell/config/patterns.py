"""Compiles a user's regular expression, after measuring it.

`regex` copies the body of a repetition once for each required match, and has no limit of its own,
so 30 characters can take gigabytes. Only its private parser reads its whole syntax.
"""

# ruff: noqa: ANN401 - the parser has no type information

from __future__ import annotations

from functools import lru_cache
from importlib import import_module
from typing import Any, Final, cast

import regex

from maxwell.errors import ConfigError

_LENGTH_MAX: Final = 4_096
PARTS_MAX: Final = 100_000
"""Each takes up to about 500 bytes."""
_FOLDED_SET_PARTS: Final = 300
"""With full case folding, a set becomes a choice among about a hundred short strings."""

_core: Final[Any] = import_module("regex._regex_core")


@lru_cache(maxsize=16)  # Each judge of a batch needs the same one.
def compile_capturing_pattern(
    text: str, *, what: str, code: str, hint: str | None = None
) -> regex.Pattern[str]:
    """Compiles a pattern with exactly one group, or raises `ConfigError` with `code` and `hint`."""
    if len(text) > _LENGTH_MAX:
        raise ConfigError(f"{what}: the pattern is longer than 4 KiB", code=code)
    try:
        if _parts(_parse(text)) > PARTS_MAX:
            raise regex.error(f"its repetitions expand to more than {PARTS_MAX:,} parts")
        pattern = regex.compile(text)
    except (regex.error, RecursionError, OverflowError, ValueError, KeyError) as error:
        message = f"{what}: invalid pattern {text[:80]!r}: {error}"
        raise ConfigError(message, code=code, hint=hint) from error
    if pattern.groups != 1:
        message = f"{what}: pattern has {pattern.groups} capture groups: {text[:80]!r}"
        raise ConfigError(message, code=code, hint=hint)
    return pattern


def _parse(text: str) -> Any:
    flags = 0
    while True:  # A global flag restarts the parser, once for each such flag.
        source = _core.Source(text)
        info = _core.Info(flags, source.char_type, {})
        info.guess_encoding = regex.UNICODE
        source.ignore_space = bool(info.flags & regex.VERBOSE)
        try:
            return _core._parse_pattern(source, info)
        except _core._UnscopedFlagSet:
            flags = info.global_flags


def _parts(node: Any) -> int:
    if isinstance(node, list | tuple):
        return sum(map(_parts, cast("list[object]", node)))
    if not isinstance(node, _core.RegexBase):
        return 0
    if isinstance(node, _core.CallGroup):
        raise regex.error("recursion and calls of a group are not supported")
    fields = cast("dict[str, object]", vars(node))
    parts = 1 + sum(_parts(value) for name, value in fields.items() if name != "_key")
    if isinstance(node, _core.GreedyRepeat):  # The base of all repetitions.
        return parts * (node.min_count + 1)
    is_set = isinstance(node, _core.SetBase | _core.Range)
    if is_set and node.case_flags == _core.FULLIGNORECASE:
        return parts + _FOLDED_SET_PARTS
    return parts
