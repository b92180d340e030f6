"""Makes relative paths in an attempt's directory lead to the project's files that it may read.

Only `--dir` and the paths that a script spells out need a link, so most directories stay empty.

For example, a judge reads `expected/1.txt`. Before it starts, all links into the project are
removed, and `expected` is linked to the project's directory of that name. If the job has created
an `expected`, that becomes `expected~`. The command's links never displace an existing entry.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.judge_only import real
from maxwell.runtimes.command.own_files.file_sets import (
    TOP_LEVEL,
    directories_of,
    matching,
    members,
)
from maxwell.runtimes.command.own_files.named_paths import NamedPaths, paths_of_code, shape
from maxwell.runtimes.command.own_files.ownership import TEST_RUNNER
from maxwell.runtimes.command.own_files.views import batch_files, judge_secrets, top_names

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.runtimes.command.own_files.ownership import Ownership

_NOT_PYTHON: Final = re.compile(r"(?!.*\.py$)")


def link_project_files(files: Ownership, words: Sequence[str], *, is_judge: bool) -> None:
    """Replaces the links for the command, or the judge, that is about to start as `words`.

    Whatever the attempt has left under the name of one of its judge's files is renamed.
    """
    home = files.judge_home if is_judge else files.project
    own = _judge_names(files, words) if is_judge else _script_names(files, words)
    for entry in files.folder.iterdir():  # The job may also have linked its answer to the key.
        if entry.is_symlink() and home in Path(os.path.normpath(entry.readlink())).parents:
            entry.unlink()
    given = {name: files.project / name for name in _given_names(files)}
    for name, target in (given | {name: home / name for name in own}).items():
        link = files.folder / name
        if is_judge and name in own and os.path.lexists(link):
            _set_aside(link)
        with suppress(FileExistsError):
            link.symlink_to(target)


def _script_names(files: Ownership, words: Sequence[str]) -> set[str]:
    """Returns the entries that hold the code which the command's shell scripts start."""
    named = NamedPaths(words, matching(files.command_code, files.project, _NOT_PYTHON)).read
    paths = {files.project / name for name in named if not os.path.isabs(name)}
    return top_names(paths & members(files.command_code), files.project)


def _judge_names(files: Ownership, words: Sequence[str]) -> set[str]:
    """Returns the top-level entries with the judge's code or data that its paths start with."""
    home = files.judge_home
    # These sets hold top-level names: `tops` as the judge spells them, the rest as they exist.
    tops = {*_tops(NamedPaths(words)), *_tops_of_code(paths_of_code(files.judge_code))}
    entries = (*directories_of(files.judge_code), *matching(files.judge_code, home, TOP_LEVEL))
    code, data, tests = (top_names(one, home) for one in (entries, files.judge_data, files.tests))
    # A test runner or a wildcard can reach data that no path spells out.
    if TEST_RUNNER.search(files.job.judge) or any("*" in top for top in tops):
        tops |= (data - code) | (data & tests)
    return tops & (code | data)


def _tops(paths: NamedPaths) -> set[str]:
    """Returns the first parts of the paths that a program may read."""
    return {shape(name).partition("/")[0] for name in paths.read}


_tops_of_code: Final = lru_cache(maxsize=32)(_tops)


def _given_names(files: Ownership) -> set[str]:
    """Returns the entries of the project that lead to what `--dir` shows at its own path."""
    given = [real(entry.host) for entry in files.job.dirs if Path(entry.guest) == entry.host]
    if files.project in given:
        hidden = judge_secrets(files) | batch_files(files, ())
        given = [path for path in files.project.iterdir() if path not in hidden]
        given = [path for path in given if path.name not in {".git", *files.work}]
    return top_names(given, files.project)


def _set_aside(path: Path) -> None:
    free = path
    while os.path.lexists(free):
        free = free.with_name(f"{free.name}~")
    path.rename(free)
