"""Matches relative paths against patterns with gitignore syntax.

Libraries such as `pathspec` build regular expressions that take exponential time on a pattern like
`*a*a*a*a*b`. Here, every wildcard but the last is an atomic group, so a match costs at most the
length of the pattern times that of the path. As in git, matching is by bytes and case-sensitive.

`parse_pattern` turns a line into a regular expression: `_split` cuts it at slashes and asterisks,
and `_translate` joins the pieces with wildcards. `IgnoreRules` keeps the patterns in reverse order,
so the first `_Group` that matches decides.
"""

from __future__ import annotations

import itertools
import os
import re
import stat
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

IGNORE_FILE: Final = ".maxwellignore"
_CLASSES: Final = {
    b"alnum": b"0-9A-Za-z", b"alpha": b"A-Za-z", b"blank": rb" \t", b"cntrl": rb"\x00-\x1f\x7f",
    b"digit": b"0-9", b"graph": b"!-~", b"lower": b"a-z", b"print": b" -~",
    b"punct": rb"!-/:-@\[-`{-~", b"space": rb" \t\n\r", b"upper": b"A-Z", b"xdigit": b"0-9A-Fa-f",
}  # fmt: skip
_SPECIAL: Final = frozenset(b"*?[\\")


class Pattern(NamedTuple):
    """A parsed line."""

    glob: bytes
    regex: bytes
    is_negated: bool
    is_anchored: bool
    """Whether it matches the whole path instead of the last name."""
    needs_directory: bool


class IgnoreRules:
    """A list of patterns, of which the last matching one decides.

    >>> rules = IgnoreRules(["*.log", "!keep.log"])
    >>> [rules.matches(path, is_directory=False) for path in ("a/b.log", "a/keep.log")]
    [True, False]
    """

    def __init__(self, patterns: Iterable[str] = ()) -> None:
        parsed = [parse_pattern(pattern) for pattern in patterns][::-1]
        # The patterns after the last negation, which no later one can undo.
        self._final = list(itertools.takewhile(lambda pattern: not pattern.is_negated, parsed))
        self._for_directories = _groups(parsed)
        self._for_files = _groups(pattern for pattern in parsed if not pattern.needs_directory)
        self._matches_parent = lru_cache(1_024)(self.matches)

    def find(self, path: str, *, is_directory: bool) -> str:
        """Returns the outermost excluded entry on a path, or an empty string."""
        if not self._for_directories:
            return ""
        for parent in itertools.accumulate(path.split("/")[:-1], "{}/{}".format):
            if self._matches_parent(parent, is_directory=True):
                return parent
        return path if self.matches(path, is_directory=is_directory) else ""

    def matches(self, path: str, *, is_directory: bool) -> bool:
        """Returns whether a path is excluded, given that none of its parents is."""
        groups = self._for_directories if is_directory else self._for_files
        if groups and "/.git/" not in f"/{path}":  # A pattern such as `*.pack` would corrupt it.
            encoded = os.fsencode(path)
            name = encoded.rpartition(b"/")[2]
            for group in groups:
                if group.matches(encoded, name):
                    return not group.is_negated
        return False

    def is_excluded(self, entry: TreeEntry) -> bool:
        """Selects the entries that `walk` prunes."""
        return self.matches(entry.path, is_directory=stat.S_ISDIR(entry.status.st_mode))

    def literal_directories(self) -> list[str]:
        """Returns directories that are certainly excluded, as `NAME` at any depth or as `/PATH`."""
        literal = (p for p in self._final if p.glob and _SPECIAL.isdisjoint(p.glob))
        return ["/" * p.is_anchored + os.fsdecode(p.glob) for p in literal]


class _Group:
    """Adjacent patterns with the same effect. The common forms need no regular expression."""

    def __init__(self, patterns: Sequence[Pattern]) -> None:
        self.is_negated = patterns[0].is_negated
        self._names, self._paths = set[bytes](), set[bytes]()
        suffixes, names, paths = list[bytes](), list[bytes](), list[bytes]()
        for glob, regex, _, is_anchored, _ in patterns:
            if _SPECIAL.isdisjoint(glob):
                (self._paths if is_anchored else self._names).add(glob)
            elif not is_anchored and glob.startswith(b"*") and _SPECIAL.isdisjoint(glob[1:]):
                suffixes.append(glob[1:])
            else:
                (paths if is_anchored else names).append(regex)
        self._suffixes = tuple(suffixes)
        self._name_regex = re.compile(b"|".join(names)) if names else None
        self._path_regex = re.compile(b"|".join(paths)) if paths else None

    def matches(self, path: bytes, name: bytes) -> bool:
        return bool(
            name in self._names
            or path in self._paths
            or name.endswith(self._suffixes)
            or (self._name_regex and self._name_regex.fullmatch(name + b"/"))
            or (self._path_regex and self._path_regex.fullmatch(path + b"/"))
        )


def _groups(patterns: Iterable[Pattern]) -> list[_Group]:
    return [_Group(list(run)) for _, run in itertools.groupby(patterns, lambda p: p.is_negated)]


def patterns_below(patterns: Sequence[str], directory: str) -> tuple[str, ...]:
    """Rewrites patterns to have the same effect relative to a subdirectory.

    >>> patterns_below(["*.log", "/a/b/", "/c/d"], "a")
    ('*.log', '/b/')
    """
    for name in directory.split("/"):
        patterns = without_repeats(new for old in patterns for new in _descend(old, name))
    return tuple(patterns)


def _descend(text: str, name: str) -> list[str]:
    """Returns the patterns that stand for `text` inside the directory `name`.

    `/a/b` becomes `/b` in `a`. A leading `**` may also match no name, so it can yield several.
    """
    pattern = parse_pattern(text)
    if not pattern.is_anchored:
        return [text]
    rests, glob, start = list[bytes](), pattern.glob + b"/", 0
    for end in (slash.start() for slash in re.finditer(b"/", glob)):
        if glob[start:end].startswith(b"**") and not glob[start:end].strip(b"*"):
            rests.append(glob[start:-1])
            start = end + 1
            continue
        with suppress(ValueError):  # The slash is inside brackets.
            if re.fullmatch(_translate(glob[start : end + 1]), os.fsencode(name) + b"//"):
                rests.append(glob[end + 1 : -1])
            break
    before, after = "!" * pattern.is_negated, "/" * pattern.needs_directory
    return [f"{before}/{os.fsdecode(rest)}{after}" for rest in rests if rest]


def without_repeats(patterns: Iterable[str]) -> tuple[str, ...]:
    """Keeps only the last of equal patterns, which has the same effect."""
    return tuple(dict.fromkeys(reversed(list(patterns))))[::-1]


def parse_pattern(text: str) -> Pattern:
    """Parses a line that is not a comment. Raises `ValueError` with the reason if it is invalid."""
    line = os.fsencode(text)
    glob = line.rstrip(b" ")
    if (len(glob) - len(glob.rstrip(b"\\"))) % 2:
        glob = line[: len(glob) + 1]  # An escaped space stays.
    is_negated, needs_directory = glob.startswith(b"!"), glob.endswith(b"/")
    glob = glob.removeprefix(b"!").removesuffix(b"/")
    is_anchored = b"/" in glob
    glob = glob.removeprefix(b"/")
    return Pattern(glob, _translate(glob), is_negated, is_anchored, needs_directory)


def _translate(glob: bytes) -> bytes:
    r"""Returns a regular expression for a path with a slash appended.

    For `**/a/*.py`, that is `(?:[^/]++/)*(?>a/)(?>[^/]*\.py/)`. A *run* is the names between `**`.
    """
    names = _split(glob)
    runs = [b""]
    for number, pieces in enumerate(names, 1):
        if pieces[2:] and not any(pieces):  # `**`, which needs at least one name at the end.
            runs.append(b"[^/]++/" if number == len(names) else b"")
        else:
            runs[-1] += b"(?>%b/)" % _join(pieces, b"[^/]*")
    return _join(runs, b"(?:[^/]++/)*")


def _join(pieces: list[bytes], wildcard: bytes) -> bytes:
    """Puts a wildcard between pieces. The earliest match of an inner piece is always the best."""
    if len(pieces) == 1:
        return pieces[0]
    inner = b"".join(b"(?>%b?%b)" % (wildcard, piece) for piece in pieces[1:-1] if piece)
    return pieces[0] + inner + wildcard + pieces[-1]


def _split(glob: bytes) -> list[list[bytes]]:
    """Returns, for each name in a pattern, the regular expressions between its asterisks.

    >>> _split(b"a/**/b*c")
    [[b'a'], [b'', b'', b''], [b'b', b'c']]
    """
    names, at = [[b""]], 0
    while at < len(glob):
        raw = glob[at : at + 1]
        character, at = _read_character(glob, at)
        if character == b"/":
            names.append([b""])
        elif raw == b"*":
            names[-1].append(b"")
        elif raw == b"[":
            regex, at = _read_set(glob, at)
            names[-1][-1] += regex
        else:
            names[-1][-1] += b"[^/]" if raw == b"?" else re.escape(character)
    return names


def _read_character(glob: bytes, at: int) -> tuple[bytes, int]:
    at += glob.startswith(b"\\", at)
    if at == len(glob):
        raise ValueError("it ends with a backslash")
    return glob[at : at + 1], at + 1


def _read_set(glob: bytes, at: int) -> tuple[bytes, int]:
    """Translates the bracket expression whose content starts at `at`, and returns its end."""
    is_negated = glob.startswith((b"!", b"^"), at)
    at += is_negated
    members = previous = b""
    while (end := glob.find(b"]", at)) != at or not members:
        if end < 0:
            raise ValueError("it has a [ without a ]")
        if previous and glob.startswith(b"-", at) and end > at + 1:
            last, at = _read_character(glob, at + 1)
            members += b"-" + re.escape(last) if last > previous else b""
            previous = b""
        elif glob.startswith(b"[:", at) and glob.endswith(b":", at + 2, end):
            if (name := glob[at + 2 : end - 1]) not in _CLASSES:
                raise ValueError("it has an unknown character class")
            members, previous, at = members + _CLASSES[name], b"", end + 1
        else:
            previous, at = _read_character(glob, at)
            members += re.escape(previous)
    return b"(?!/)[%b%b]" % (b"^" * is_negated, members), at + 1
