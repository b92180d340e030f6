"""Finds the tests that a job could edit before its judge runs them with pytest or unittest.

A sandbox mounts them read-only, and a VM's changes to them are not written back.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.confine.env_secret_masking import (
    DIRECTORIES_MAX,
    DIRECTORY_ENTRIES_MAX,
    SKIPPED_DIRECTORIES,
)
from maxwell.runtimes.command.own_files.ownership import TEST_RUNNER, outermost
from maxwell.runtimes.command.python_modules import read_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.runtimes.command.own_files.ownership import Ownership

_TEST_DIRECTORIES: Final = frozenset({"test", "tests"})
_TEST_FILE: Final = re.compile(r"(tests?|test_.*|.*_test|conftest)\.py|\.?pytest\.(ini|toml)")
_SHARED_SETTINGS: Final = frozenset({"pyproject.toml", "setup.cfg", "tox.ini"})
_PYTEST_SECTION: Final = re.compile(r"^\[(tool[.:])?pytest\b", re.MULTILINE)


def writable_tests(files: Ownership, before_s: float) -> list[Path]:
    """Returns the tests and pytest's settings in the job's directory and in a writable project.

    A directory such as `tests` stands for all that it holds, which includes the tests' data. Files
    that have changed since the Unix time `before_s` are the work of earlier attempts.
    """
    if files.job.attempts_folder or not TEST_RUNNER.search(files.job.judge):
        return []
    found: set[Path] = set()
    for root in outermost(filter(files.is_writable, (files.folder, files.judge_home))):
        for path in _test_files(root, before_s):
            parents = path.relative_to(root).parents
            holders = [root / one for one in parents if one.name in _TEST_DIRECTORIES]
            found.add(holders[-1] if holders else path)
    return sorted(found)


def _test_files(root: Path, before_s: float) -> Iterator[Path]:
    """Searches breadth first, because a bounded search must reach the project's own `tests`."""
    queue = [str(root)]  # It grows as subdirectories are found.
    for directory in islice(queue, DIRECTORIES_MAX):
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in islice(entries, DIRECTORY_ENTRIES_MAX):
                if entry.is_dir(follow_symlinks=False):
                    if entry.name[0] != "." and entry.name not in SKIPPED_DIRECTORIES:
                        queue.append(entry.path)
                elif _is_test(entry) and entry.stat(follow_symlinks=False).st_ctime < before_s:
                    yield Path(entry.path)


def _is_test(entry: os.DirEntry[str]) -> bool:
    if entry.name in _SHARED_SETTINGS:
        return bool(_PYTEST_SECTION.search(read_text(Path(entry.path))))
    return bool(_TEST_FILE.fullmatch(entry.name))
