"""Measures a user's regular expression before `regex` compiles it.

That library copies the body of a repetition once for each required match, and has no limit of its
own, so 30 characters can take gigabytes. Only its private parser reads its whole syntax.
"""

# ruff: noqa: ANN401 - the parser has no type information

from __future__ import annotations

from importlib import import_module
from typing import Any, Final, cast

import regex

PARTS_MAX: Final = 100_000
"""Each takes up to about 500 bytes."""
_FOLDED_SET_PARTS: Final = 300
"""With full case folding, a set becomes a choice among about a hundred short strings."""

_core: Final[Any] = import_module("regex._regex_core")


def check_pattern_size(text: str) -> None:
    """Raises `regex.error` if a pattern is invalid, recursive or too large once it is expanded."""
    if _parts(_parse(text)) > PARTS_MAX:
        raise regex.error(f"its repetitions expand to more than {PARTS_MAX:,} parts")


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
