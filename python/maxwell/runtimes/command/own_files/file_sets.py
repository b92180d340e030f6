"""Facts that follow from the names of a program's files alone.

All tasks of a batch ask for the same ones, about up to thousands of files, so they are cached.
"""

from __future__ import annotations

import os
import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

type Files = tuple[Path, ...]
TOP_LEVEL: Final = re.compile(r"[^/]+$")
_cached: Final = lru_cache(maxsize=64)
"""A batch needs a few entries for each of its programs."""


@_cached
def members(files: Files) -> frozenset[Path]:
    return frozenset(files)


@_cached
def directories_of(files: Files) -> frozenset[Path]:
    return frozenset(file.parent for file in files)


@_cached
def with_parents(files: Files) -> frozenset[Path]:
    """Returns the files, and every directory above one."""
    return frozenset(one for file in files for one in (file, *file.parents))


@_cached
def outside(files: Files, others: frozenset[Path]) -> Files:
    """Returns the files that are neither among `others` nor below one."""
    return tuple(file for file in files if others.isdisjoint((file, *file.parents)))


@_cached
def relative_names(files: Files, home: Path) -> tuple[str, ...]:
    return tuple(os.path.relpath(file, home) for file in files)


@_cached
def matching(files: Files, home: Path, pattern: re.Pattern[str]) -> Files:
    """Returns the files whose paths from `home` start with a pattern."""
    return tuple(file for file in files if pattern.match(os.path.relpath(file, home)))
