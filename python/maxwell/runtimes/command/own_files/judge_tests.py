"""Finds the tests that a job could edit before its judge runs them with pytest or unittest.

A sandbox mounts them read-only, and a VM's changes to them are not written back. The job can still
add tests beside them, and edit shared settings such as `pyproject.toml`.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.records.function_command import function_of
from maxwell.runtimes.command.confine.env_secret_masking import (
    DIRECTORIES_MAX,
    DIRECTORY_ENTRIES_MAX,
    SKIPPED_DIRECTORIES,
)
from maxwell.runtimes.command.judge_only import real
from maxwell.runtimes.command.own_files.ownership import TEST_RUNNER, WORK_NAME, Ownership

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.config.schema import ProcessConfig

MOUNTS_MAX: Final = 1_000
"""Bubblewrap takes quadratic time, 2 s for this many mounts, and refuses 3,000."""
_TEST_DIRECTORIES: Final = frozenset({"test", "tests"})
_PYTEST_FILE: Final = re.compile(r"(tests?|test_.*|.*_test|conftest)\.py|\.?pytest\.(ini|toml)")
_UNITTEST_FILE: Final = re.compile(rf"test.*\.py|{_PYTEST_FILE.pattern}")
_UNITTEST_NAMES: Final = re.compile(r"\bunittest((?: +(?:-[bcfqv]+\b|\w[\w./]*))*)")
"""The names of tests, up to an option that may have a value: `-k calc` names no test."""


def existing_tests(job: ProcessConfig) -> tuple[Path, ...]:
    """Returns the tests and pytest's own files in a job's directory, unless `--dir` has them."""
    if job.folder is None or job.attempts_folder or not (runners := _test_runners(job)):
        return ()
    root = real(job.folder)
    pattern = _UNITTEST_FILE if "unittest" in runners else _PYTEST_FILE
    found = {*_matching_files(root, pattern), *_named_modules(root, job.judge)}
    given = [path for entry in job.dirs if (path := real(entry.host)).is_relative_to(root)]
    tests = {path for path in found if not any(map(path.is_relative_to, given))}
    if len(tests) > MOUNTS_MAX and not job.vm:
        tests = {_test_directory(path, root) for path in tests}
    return tuple(sorted(tests))


def _test_runners(job: ProcessConfig) -> set[str]:
    """Returns those that a judge names in its command, its scripts or its function."""
    words = [job.judge]
    if function := function_of(job.judge):
        sources = function.sources()
        words += (*sources.strings, *sources.libraries)
    elif job.judge_folder is not None:
        paths = Ownership(job).judge_paths
        words += (*paths.read, *paths.modules, *paths.programs)
    return set(TEST_RUNNER.findall(" ".join(words)))


def _matching_files(root: Path, pattern: re.Pattern[str]) -> Iterator[Path]:
    """Searches breadth first, because a bounded search must reach the project's own `tests`."""
    queue = [str(root)]  # It grows as subdirectories are found.
    for directory in islice(queue, DIRECTORIES_MAX):
        with suppress(OSError), os.scandir(directory) as entries:
            for entry in islice(entries, DIRECTORY_ENTRIES_MAX):
                if entry.is_dir(follow_symlinks=False):
                    if entry.name[0] != "." and entry.name not in SKIPPED_DIRECTORIES:
                        queue.append(entry.path)
                elif pattern.fullmatch(entry.name):
                    yield Path(entry.path)


def _named_modules(root: Path, judge: str) -> Iterator[Path]:
    """Yields `lib/checks.py` for `unittest lib.checks.Class`, but not the job's `solution.py`."""
    for name in " ".join(_UNITTEST_NAMES.findall(judge)).split():
        path = root
        for part in re.findall(r"[^./]+", name):
            if os.path.isfile(module := path / f"{part}.py") and not WORK_NAME.match(part):
                yield module
            path /= part


def _test_directory(path: Path, root: Path) -> Path:
    """Returns the outermost directory of tests that holds a file, or else the file."""
    parents = reversed(path.relative_to(root).parents)
    return next((root / one for one in parents if one.name in _TEST_DIRECTORIES), path)
