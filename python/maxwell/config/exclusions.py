"""Reads and validates the patterns of `exclude` and `.maxwellignore`."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from maxwell.config.job_options import PROCESS_KEYS
from maxwell.config.table_reader import Source, Table
from maxwell.config.text_file import read_text
from maxwell.errors import ConfigError
from maxwell.util.file_trees.archive.ignore_rules import IGNORE_FILE, parse_pattern, without_repeats

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

PATTERNS_MAX: Final = 1_000
CHARACTERS_MAX: Final = 16_000
"""Limit on the total length of the patterns, which a cluster stores in the job's row."""
_SYNTAX_HINT: Final = (
    "use gitignore syntax, relative to the working directory, such as /build, data/ or '*.log'"
)
_SIZE_HINT: Final = "exclude whole directories, or use wildcards"


def read_exclude(table: Table, key: str) -> tuple[str, ...]:
    """Parses the `exclude` key."""
    patterns = table.texts(key)
    if problem := _size_problem(patterns):
        table.reject(key, problem, hint=_SIZE_HINT)
        return ()
    for problem in filter(None, map(_syntax_problem, patterns)):
        table.reject(key, problem, hint=_SYNTAX_HINT)
    return patterns


def requested_patterns(process: Mapping[str, object] | None) -> tuple[str, ...]:
    """Returns `exclude` of an unparsed process; raises `ConfigError` if it is invalid."""
    data = {"exclude": (process or {}).get("exclude", ())}
    return read_exclude(Table(data, source=Source("job"), path="", known=PROCESS_KEYS), "exclude")


def directory_patterns(directory: Path, exclude: Sequence[str] = ()) -> tuple[str, ...]:
    """Returns the patterns of a directory's ignore file, followed by `exclude`.

    Passing the result as `exclude` for a copy of the directory gives the same result.

    Raises:
        ConfigError: MX1002 if the file is unreadable, MX1006 if it is invalid.
    """
    file, found = directory / IGNORE_FILE, numbered_patterns(directory)
    if not found:
        return tuple(exclude)
    patterns = without_repeats([*found, *exclude])
    if problem := _size_problem(patterns):
        raise ConfigError(f"{file}: {problem}", code="MX1006", hint=_SIZE_HINT)
    for line, number in found.items():
        if problem := _syntax_problem(line):
            raise ConfigError(f"{file}:{number}: {problem}", code="MX1006", hint=_SYNTAX_HINT)
    return patterns


def numbered_patterns(directory: Path) -> dict[str, int]:
    """Returns each unvalidated pattern of a directory's ignore file, in order of its last line."""
    file = directory / IGNORE_FILE
    if not os.path.lexists(file):
        return {}
    if file.is_symlink():  # A job could rewrite the target, and later jobs would receive more.
        raise ConfigError(
            f"{file} must not be a symlink",
            code="MX1002",
            hint="replace it with a copy of its target",
        )
    text = read_text(file, what="ignore file", such_as=IGNORE_FILE, too_long=_SIZE_HINT)
    found: dict[str, int] = {}
    for number, line in enumerate(text.split("\n"), 1):
        if line.strip(" ") and not line.startswith("#"):
            found.pop(line, None)
            found[line] = number
    return found


def _size_problem(patterns: Sequence[str]) -> str:
    if len(patterns) > PATTERNS_MAX or sum(map(len, patterns)) > CHARACTERS_MAX:
        return f"over the limit of {PATTERNS_MAX:,} patterns or {CHARACTERS_MAX:,} characters"
    return ""


def _syntax_problem(pattern: str) -> str:
    """Detects patterns that match nothing. Git accepts them, but here they could leak files."""
    try:
        names = parse_pattern(pattern).glob.split(b"/")
    except ValueError as error:
        return f"invalid pattern {pattern[:80]!r}: {error}"
    if not {b"", b".", b".."}.isdisjoint(names):
        return f"invalid pattern {pattern[:80]!r}: an empty name, '.' or '..' matches nothing"
    return ""
