"""Lets a command that was written for the project's directory run in another one."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.inline_code import script_positions
from maxwell.config.shell_quoting import quoted_after
from maxwell.runtimes.command.own_files.file_sets import (
    TOP_LEVEL,
    matching,
    outside,
    relative_names,
    with_parents,
)
from maxwell.runtimes.command.own_files.named_paths import NamedPaths
from maxwell.runtimes.command.own_files.ownership import TEST_RUNNER

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

    from maxwell.runtimes.command.own_files.file_sets import Files
    from maxwell.runtimes.command.own_files.ownership import Ownership

_IMPORTS_FROM_DIRECTORY: Final = re.compile(r"\b(python[\d.]*|run)( -\S+)* (-m|-c|--module)\b")
_ENDS: Final = r"""\s'"`;|&<>()"""


class ProjectCommand(NamedTuple):
    """A command that names its scripts by absolute paths, and the variables that it needs."""

    words: tuple[str, ...]
    variables: dict[str, str]


def project_command(files: Ownership, words: Sequence[str], *, is_judge: bool) -> ProjectCommand:
    """Returns a job's command or its judge as it runs in the job's directory.

    Relative paths of the project's code become absolute, or the project joins `PYTHONPATH` for
    `python -m`. A script of the same name in the job's directory takes precedence, except for a
    confined judge, because the job could have written it.
    """
    home = files.judge_home if is_judge else files.project
    if files.folder == home:
        return ProjectCommand(tuple(words), {})
    text = " ".join(words)
    code = files.judge_code if is_judge else files.command_code
    if TEST_RUNNER.search(text):  # Tests stay relative, so that they test the job's files.
        code = outside(matching(code, home, TOP_LEVEL), frozenset(files.tests))
    programs = (name for name in NamedPaths(words).programs if re.match(r"[^/].*/bin/[^/]+$", name))
    names = [*relative_names(code, home), *map(os.path.normpath, programs)]

    def is_in_project(name: str) -> bool:
        is_replaced = not (is_judge and files.job.confine) and os.path.exists(files.folder / name)
        return os.path.exists(home / name) and not is_replaced

    needs_path = _IMPORTS_FROM_DIRECTORY.search(text) and not TEST_RUNNER.search(text)
    variables: dict[str, str] = {}
    if needs_path and any(map(is_in_project, names)):
        variables["PYTHONPATH"] = ":".join(filter(None, (str(home), files.env.get("PYTHONPATH"))))
        if is_judge:  # Otherwise a module of the attempt would replace the judge's.
            variables["PYTHONSAFEPATH"] = "1"
    elif listed := files.env.get("PYTHONPATH"):
        variables["PYTHONPATH"] = _with_project_entries(listed, home, code)
    named = [name for name in names if name in text and is_in_project(name)]
    return ProjectCommand(_with_absolute_paths(words, named, home), variables)


def _with_project_entries(listed: str, home: Path, code: Files) -> str:
    """Adds the project's version of each relative entry of PYTHONPATH that has imported code."""
    relative = (home / entry for entry in listed.split(":") if not os.path.isabs(entry))
    used = (str(one) for one in relative if one in with_parents(code))
    return ":".join([listed, *used])


def _with_absolute_paths(words: Sequence[str], names: Iterable[str], home: Path) -> tuple[str, ...]:
    result = list(words)
    for name in names:
        path = os.path.normpath(home / name)
        for script in script_positions(words):
            result[script] = _replaced_in_script(result[script], name, path)
        # Only the first is the script: a later one may be a task's value.
        if word := next((word for word in result if word in (name, f"./{name}")), None):
            result[result.index(word)] = path
    return tuple(result)


def _replaced_in_script(script: str, name: str, path: str) -> str:
    word = re.compile(rf"(?<![^{_ENDS}])(\./)?{re.escape(name)}(?![^{_ENDS}])")
    return word.sub(lambda found: quoted_after(script[: found.start()], path), script)
