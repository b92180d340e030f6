"""Rejects exclusion patterns that look mistaken and match nothing, and so could leak files.

Such patterns are valid, and git reads them in the same way. A pattern that only names an absent
file is normal, so both conditions must hold.
"""

from __future__ import annotations

import itertools
import os
import re
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.exclusions import directory_patterns, numbered_patterns
from maxwell.errors import ConfigError
from maxwell.util.file_trees.archive.directory_walk import open_directory, walk
from maxwell.util.file_trees.archive.ignore_rules import IGNORE_FILE, IgnoreRules

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

ENTRIES_MAX: Final = 200_000
"""Limit on each search for a match. It equals the number of files that a VM can receive."""
_DELIBERATE: Final = re.compile(
    r"(?<!\\)\[[^][]*\]|\\[][ #!?()]|^~?\\[$~.]|\{\{[^{},]*\}\}|^\*(\.py)?,(cover|v)$|^Icon\r+$"
    r"|^Screen ?[Ss]hot \*"
)
"""Bracket expressions, usual escapes and template fields; files of coverage.py, RCS and macOS."""
_MISTAKES: Final = (
    (r"\s#", "a comment needs a line of its own"),
    (r"^\s", "its indent is part of the pattern"),
    (r"^[\"'`‘“„]|[\"'`’”]$", "its quotes are part of the pattern"),
    (r"^([A-Za-z]:[\\/]|~/|\$\{?HOME)", "a path must be relative to the directory"),
    (r"\\", "a backslash escapes the next character, so separate directories with /"),
    (r"\{.*\}", "braces are not expanded, so give each pattern separately"),
    (r"[,;|]|\s\*|/\s|\.\w+ +[^ .]*\.\w", "lists are not split, so give each pattern separately"),
    (r"^[-+•] ", "its bullet is part of the pattern"),
)


class _Suspect(NamedTuple):
    source: str
    pattern: str
    cause: str


def check_exclusions(directory: Path, exclude: Sequence[str] = ()) -> None:
    """Checks a directory's ignore file and `exclude`. Lists files only if a pattern looks mistaken.

    Call this on the user's own directory, because a copy lacks the files that do match.

    Raises:
        ConfigError: MX1006 for such a pattern, and as `directory_patterns` does.
    """
    rules = IgnoreRules(directory_patterns(directory, exclude))
    sources = dict.fromkeys(exclude, "exclude")
    file = os.fsencode(directory / IGNORE_FILE).decode(errors="backslashreplace")
    sources |= {pattern: f"{file}:{line}" for pattern, line in numbered_patterns(directory).items()}
    suspects = [
        _Suspect(source, pattern, cause)
        for pattern, source in sources.items()
        if (cause := _likely_mistake(pattern.removeprefix("!"), directory))
    ]
    unmatched = _unmatched(directory, (suspect.pattern for suspect in suspects), rules)
    suspects = [suspect for suspect in suspects if suspect.pattern in unmatched]
    if suspects:
        source, pattern, cause = suspects[0]
        more = f" (and {len(suspects) - 1:,} more)" if suspects[1:] else ""
        raise ConfigError(
            f"{source}: pattern {pattern[:80]!r} matches nothing; {cause}{more}",
            code="MX1006",
            hint="correct it; if a name does have that character, put it in brackets, as in a[,]b",
        )


def _likely_mistake(pattern: str, directory: Path) -> str:
    if pattern.lstrip()[:1] in {"", "#"}:
        return ""  # It was not meant to match.
    if pattern.startswith(f"{directory}/"):
        return "a path must be relative to the directory"
    text = _DELIBERATE.sub("_", pattern).rstrip(" ")
    cause = next((cause for regex, cause in _MISTAKES if re.search(regex, text[:1_000])), "")
    if not (cause or text.isprintable()):
        return "it contains a tab or an invisible character"
    return cause


def _unmatched(directory: Path, patterns: Iterable[str], rules: IgnoreRules) -> set[str]:
    """Returns the patterns that match no entry, whatever the other patterns decide."""
    left = {text: re.sub("^!", r"\\!", text.removeprefix("!")) for text in patterns}
    any_left = IgnoreRules(left.values())

    def visit(entry: TreeEntry) -> bool:
        nonlocal any_left
        if any_left.is_excluded(entry):
            for text, positive in list(left.items()):
                if IgnoreRules([positive]).is_excluded(entry):
                    del left[text]
            any_left = IgnoreRules(left.values())
        return entry.name == ".git"

    def visit_copied(entry: TreeEntry) -> bool:
        return visit(entry) or rules.is_excluded(entry)

    # Excluded directories come last, because they may be too large to search.
    for is_pruned in (visit_copied, visit):
        if not left:
            break
        with (
            suppress(OSError),  # Copying the directory reports it.
            open_directory(os.path.realpath(directory)) as fd,
            closing(walk(fd, lambda _path, _error: None, is_excluded=is_pruned)) as entries,
        ):
            for _ in itertools.islice(entries, ENTRIES_MAX):
                if not left:
                    break
    return set(left)
