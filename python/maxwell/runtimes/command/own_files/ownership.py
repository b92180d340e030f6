"""Divides the files of a project between a job's command and its judge.

A file is the command's code, the judge's code or data, or *work*: what the job writes for its judge
to read. Nothing is run to find that out, so the rules go by the paths that the two programs spell.

If `python agent.py` writes `solution.py`, and the judge `python check.py key.json` imports
`solution`, then `command_code` has agent.py, `judge_code` has check.py, `judge_data` has key.json
and `work` has solution.py. `_is_work` is the central rule: it keeps a path out of the judge's sets.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.config.shell_quoting import with_variables
from maxwell.config.tasks import VARIABLE_PREFIX
from maxwell.records.function_command import function_of
from maxwell.runtimes.command.confine.env_secret_masking import DIRECTORIES_MAX
from maxwell.runtimes.command.judge_only import real, without_judge_columns
from maxwell.runtimes.command.named_code import named_code
from maxwell.runtimes.command.own_files.file_sets import (
    directories_of,
    matching,
    members,
    outside,
    with_parents,
)
from maxwell.runtimes.command.own_files.named_paths import (
    FILE_NAME,
    UNKNOWN,
    NamedPaths,
    is_answer_key,
    shape,
    without_base,
)
from maxwell.util.path_text import is_within, parents_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from maxwell.config.schema import ProcessConfig
    from maxwell.runtimes.command.own_files.file_sets import Files

TEST_RUNNER: Final = re.compile(r"\b(pytest|unittest)\b")
_TESTS: Final = re.compile(r"tests?|(test_.*|.*_test|conftest)\.py|pytest\.ini")
WORK_NAME: Final = re.compile(r"(solution|submission|out(put)?|result|program|prediction)s?\b")
_JUDGE_NAME: Final = re.compile(r"test|check|judge|grade|eval|expect|key|gold|truth|answers")
_JUDGE_WORD: Final = re.compile(rf"(?<![a-z])({_JUDGE_NAME.pattern})(s|ed)?(?![a-z])")
_VALUE_LENGTH_MAX: Final = 128


class Ownership:
    """The files that one job and its judge name, as absolute paths in resolved directories.

    Attributes:
        project: the directory from which the command's relative scripts are found.
        judge_home: the same for the judge, which `resume --judge` may have set elsewhere.
        folder: the job's working directory.
    """

    def __init__(self, job: ProcessConfig) -> None:
        assert job.judge_folder is not None, "BUG: the job has no judge"
        assert job.folder is not None, "BUG: the job has no directory"
        self.job: Final = job
        self.project: Final = real(job.project_folder or job.judge_folder)
        self.judge_home: Final = real(job.judge_folder)
        self.folder: Final = real(job.folder)
        self.env: Final = dict(job.env) if job.env_only else {**os.environ, **dict(job.env)}
        self.judge_command: Final = ("sh", "-c", with_variables(job.judge, self.env))

    @cached_property
    def command_code(self) -> Files:
        return self._code(self.job.command, self.project)

    @cached_property
    def command_paths(self) -> NamedPaths:
        return NamedPaths(self.job.command, self.command_code)

    @cached_property
    def judge_code(self) -> Files:
        code = self._all_judge_code
        work = filter(self._is_work, matching(code, self.judge_home, WORK_NAME))
        return outside(code, frozenset(work))

    @cached_property
    def own_judge_code(self) -> Files:
        """Leaves out the code that the judge shares with the command."""
        return self.judge_code and outside(self.judge_code, members(self.command_code))

    @cached_property
    def judge_paths(self) -> NamedPaths:
        return NamedPaths(self.judge_command, self.own_judge_code)

    @cached_property
    def work(self) -> set[str]:
        """The relative paths in the judge's code that refer to the attempt's own files.

        The project may have a file of that name too, left by an earlier run of the command.
        """
        modules = self.judge_paths.modules - sys.stdlib_module_names
        names = {*self.judge_paths.read, *(f"{name}.py" for name in modules)}
        names = {os.path.normpath(one) for name in names for one in self._filled(name)}
        return {name for name in names if name[0] != "/" and self._is_work(self.judge_home / name)}

    @cached_property
    def written(self) -> set[str]:
        """The paths that the command visibly writes for this task."""
        names = self.command_paths.written
        return {os.path.normpath(one) for name in names for one in self._filled(name, is_cut=False)}

    @cached_property
    def named_by_judge(self) -> set[Path]:
        """The paths, and parts of paths, that the judge spells for this task."""
        paths = self.judge_paths
        modules = (f"{name}.py" for name in paths.modules - sys.stdlib_module_names)
        read = (*strings_of(self.job.judge, paths.read | paths.built), *modules)
        return {Path(one) for spelled in read for one in self._filled(spelled, is_cut=False)}

    @cached_property
    def tests(self) -> set[Path]:
        return tests_in(self.judge_home)

    @cached_property
    def judge_data(self) -> set[Path]:
        """The other existing files and directories of the project that the judge names."""
        home = self.judge_home
        directories = directories_of(self.own_judge_code)
        found = set(self.tests) if TEST_RUNNER.search(self.job.judge) else set[Path]()
        for name in (one for read in self.judge_paths.read for one in self._filled(read)):
            bases = [home, *directories, *([self.folder] if name.startswith("../") else [])]
            paths = (real(base / name) for base in bases if os.path.exists(base / name))
            found.update(path for path in paths if home in path.parents)
        return {path for path in found if not (self._is_work(path) or self.is_writable(path))}

    def is_writable(self, path: Path) -> bool:
        """Returns whether a sandboxed job can change a path."""
        return any(is_within(path, root) for root in self._writable_roots)

    @cached_property
    def _writable_roots(self) -> list[Path]:
        given = (real(entry.host) for entry in self.job.dirs if not entry.read_only)
        return [self.folder, *given] if self.job.confine else []

    def is_asked_for(self, name: str) -> bool:
        """Returns whether the job is to write a relative path, which is no input and no test."""
        if not self._is_work(self.judge_home / name):
            return False
        if name in self.written or WORK_NAME.match(name):
            return True
        if _JUDGE_WORD.search(name) or name in map(os.path.normpath, self.command_paths.read):
            return False
        return os.path.basename(name) not in self._given_names()

    def is_judges_key(self, name: str, in_project: Path) -> bool:
        """Returns whether a path is an answer key that the judge names for this task."""
        is_key = is_answer_key(name) and not self._is_work(in_project)
        return is_key and self.is_named_by_judge(Path(name))

    def is_named_by_judge(self, path: Path) -> bool:
        """Returns whether the judge spells a path, or its end, for this task."""
        named = self.named_by_judge
        if path in named or any(f"/{path}".endswith(f"/{one}") for one in named if one.parts[1:]):
            return True
        # Code may also join the parts, as in `HERE / "expected" / (name + ".txt")`.
        homes = {self.folder, self.project, self.judge_home, *directories_of(self.judge_code)}
        if path.parent in homes or path.parent.name in self._values:
            return Path(path.name) in named
        is_file_named = Path(path.name) in named or path.stem in self._values
        return is_file_named and path.parent.name in map(os.path.basename, map(str, named))

    def _given_names(self) -> Iterator[str]:
        """Yields the names of the files in the project and in `--dir`, but not in any attempt."""
        ways = {self.folder, *self.folder.parents}
        for root in (self.project, *(real(entry.host) for entry in self.job.dirs)):
            yield root.name
            for directory, below, names in islice(os.walk(root), DIRECTORIES_MAX):
                below[:] = (n for n in below if n[0] != "." and Path(directory, n) not in ways)
                yield from names

    @cached_property
    def _all_judge_code(self) -> Files:
        return self._code(self.judge_command, self.judge_home)

    def _code(self, command: Sequence[str], home: Path) -> Files:
        files = _in_real_directories(named_code(command, home, self.env))
        if not with_parents(files).isdisjoint(self._writable_roots):
            # A job can edit this code to import any host file, so keep only files inside `home`.
            files = tuple(file for file in files if home in real(file).parents)
        if any("../" in word for word in command):  # It may be relative to the job's directory.
            above = _in_real_directories(named_code(command, self.folder, self.env))
            files += tuple(f for f in above if home in real(f).parents and not self.is_writable(f))
        return files

    def _is_work(self, path: Path) -> bool:
        """Returns whether a path in the project stands for a file that the job writes.

        If it is missing or named like an output, a mention by the command or its task is enough.
        Otherwise the command must visibly write it, and it must not look like the judge's, so that
        a job cannot replace a file of its judge just by naming it.
        """
        if self.judge_home not in path.parents or path in members(self.command_code):
            return False
        name = str(path.relative_to(self.judge_home))
        if WORK_NAME.match(name) or not os.path.lexists(path):
            return name in self.written or name in self._mentioned
        is_judges = path in members(self._all_judge_code) or _JUDGE_NAME.search(name)
        return name in self.written and not is_judges

    @cached_property
    def _mentioned(self) -> set[str]:
        """The files that the command, its code or its task names, also in a sentence."""
        env = without_judge_columns(self.job).env
        values = " ".join(value for name, value in env if name.startswith(VARIABLE_PREFIX))
        return {*map(os.path.normpath, (*self.command_paths.mentioned, *FILE_NAME.findall(values)))}

    def _filled(self, name: str, *, is_cut: bool = True) -> Iterator[str]:
        """Yields the paths that a name with unknown parts may stand for.

        With `is_cut`, `expected/{id}.txt` gives `expected`. Otherwise, or without a directory, the
        unknown part is replaced with each of the task's values.
        """
        name = without_base(name)
        if not UNKNOWN.search(name):
            yield name
        elif is_cut and (directory := os.path.dirname(shape(name).partition("*")[0])):
            yield directory
        elif shape(name) != "*" or VARIABLE_PREFIX in name:
            yield from (shape(name).replace("*", value) for value in self._values)

    @cached_property
    def _values(self) -> set[str]:
        values = (value for name, value in self.job.env if name.startswith(VARIABLE_PREFIX))
        return {one for one in values if 0 < len(one) <= _VALUE_LENGTH_MAX and one.isprintable()}


def strings_of(program: str | Sequence[str], of_command: Collection[str]) -> Collection[str]:
    """Returns the possible paths of a function, or `of_command` for any other program."""
    return function.sources().strings if (function := function_of(program)) else of_command


def tests_in(directory: Path) -> set[Path]:
    with suppress(OSError):
        return {directory / name for name in os.listdir(directory) if _TESTS.fullmatch(name)}
    return set()


def _in_real_directories(files: Sequence[Path]) -> Files:
    directories = {one: real(one) for one in directories_of(tuple(files))}
    if all(one == resolved for one, resolved in directories.items()):
        return tuple(files)
    return tuple(directories[file.parent] / file.name for file in files)


def outermost(paths: Iterable[Path]) -> list[Path]:
    """Sorts paths, and drops those that are inside another."""
    given = {str(path): path for path in paths}
    return sorted(path for name, path in given.items() if given.keys().isdisjoint(parents_of(name)))
