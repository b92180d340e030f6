"""Suggests what to exclude from a directory that is over a limit."""

from __future__ import annotations

import itertools
import re
import shlex
import stat
from collections import Counter
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from maxwell.util.file_trees.archive.directory_walk import open_directory, walk
from maxwell.util.file_trees.archive.ignore_rules import IGNORE_FILE

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

_ENTRIES_MAX: Final = 400_000
"""Twice as many entries as any job can receive. The rest of a larger tree is not counted."""
_DEPTH_MAX: Final = 4
_ENTRY_BYTES: Final = 2_048
"""The weight of an entry besides its content, as in an archive."""


def exclusion_hint(
    root: Path | str, is_excluded: Callable[[TreeEntry], bool] | None, *, by_count: bool = False
) -> str:
    """Names the largest entry of a directory, or the subdirectory that makes up most of that."""
    weights, directories = Counter[str](), set[str]()
    with (
        suppress(OSError),
        open_directory(root) as fd,
        closing(walk(fd, lambda _path, _error: None, is_excluded=is_excluded)) as entries,
    ):
        for entry in itertools.islice(entries, _ENTRIES_MAX):
            names = entry.path.split("/")
            size = entry.status.st_size if stat.S_ISREG(entry.status.st_mode) else 0
            parents = list(itertools.accumulate(names[:-1][:_DEPTH_MAX], "{}/{}".format))
            directories.update(parents)
            for path in parents or names:
                weights[path] += 1 if by_count else _ENTRY_BYTES + size
    if not weights:
        return f"leave files out with --exclude or {IGNORE_FILE}"
    ((top, weight),) = weights.most_common(1)
    inner = (p for p in directories if p.startswith(f"{top}/") and weights[p] * 10 >= weight * 9)
    largest = max(inner, key=len, default=top)
    pattern = "/" + re.sub(r"[*?\[\\]| $", r"\\\g<0>", largest)
    pattern = "".join(c if c.isprintable() else "*" for c in pattern)
    return (
        f"the largest {'directory' if largest in directories else 'file'} is {largest!r} "
        f"({100 * weights[largest] // sum(n for p, n in weights.items() if '/' not in p)}%); "
        f"leave it out with --exclude {shlex.quote(pattern)}, or list it in {IGNORE_FILE}"
    )
