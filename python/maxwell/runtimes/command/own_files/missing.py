"""Recognises a failure for lack of a file: one that a sandbox hid, an answer key or work."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.records.directory_use import ATTEMPT_PATH
from maxwell.runtimes.command.judge_only import find_records, real
from maxwell.runtimes.command.own_files.views import (
    batch_files,
    command_view,
    judge_secrets,
    judge_view,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.runtimes.command.own_files.ownership import Ownership

_ABSENCE: Final = re.compile(
    r"(?i)no such file|not ?found|does not exist|cannot (open|find)|can't open|no .{0,40} found"
    r"|no module named|ENOENT"
)
NO_SUCH_FILE: Final = re.compile(r"No such file|ENOENT|file or directory not found")
_MODULE: Final = re.compile(r"No module named '?([\w.]+)")
_PATH: Final = re.compile(r"""(?<!\w)'([^']+)'|"([^"]+)"|([^\s'"`:,()]+)""")
_FRAME: Final = re.compile(r'^ *File "([^"\n]+)", line \d', re.MULTILINE)
_LIBRARY_FRAME: Final = re.compile(r"<frozen |.*/lib(64)?/python[\d.]+t?/|.*/dist-packages/")


class MissingFile(NamedTuple):
    """A path relative to the project, and whether it is hidden on purpose."""

    path: Path
    is_hidden: bool


def missing_file(
    files: Ownership, error: str, output: str, *, is_judge: bool
) -> MissingFile | None:
    """Returns the file of the project that an error names, unless an answer's code asked for it.

    Args:
        files: the job.
        error: the line with which its command or its judge has failed.
        output: the end of the output that has this line.
        is_judge: whether it comes from the judge.
    """
    if files.job.vm or not _ABSENCE.search(error) or files.is_writable(files.project):
        return None
    code = {*files.command_code, *(files.judge_code if is_judge else ())}
    frames = [name for name in _FRAME.findall(output) if not _LIBRARY_FRAME.match(name)]
    # Any frame of the traceback that is neither a library's nor the user's may be an answer's.
    is_own = (Path(name) in code or _is_shown_code(name, files) for name in frames)
    if not all(is_own) or (is_judge and not frames):
        return None
    view = judge_view(files) if is_judge else command_view(files)
    given = [real(entry.host) for entry in files.job.dirs]
    hidden = batch_files(files, ()) | {files.project / ".git", *find_records(files.project)}
    hidden |= set[Path]() if is_judge else judge_secrets(files)
    work = {files.project / name for name in files.work}
    for path in _candidates(error, files):
        if files.project not in path.parents or not os.path.exists(path):
            continue
        is_hidden = any(map(path.is_relative_to, hidden))
        if is_hidden or not any(map(path.is_relative_to, (*view.shown, *given, *work))):
            return MissingFile(path.relative_to(files.project), is_hidden)
    return None


def skipped_file(files: Ownership, errors: str) -> MissingFile | None:
    """Returns a file that a command has reported as missing, and has gone on without.

    Its code must spell the path, because an agent's tools may look for any file.
    """
    if not (lines := [*filter(_ABSENCE.search, errors.splitlines())]):
        return None
    named = {_in_project(name, files) for name in files.command_paths.read if " " not in name}
    for line in dict.fromkeys(lines):
        if named.isdisjoint(_candidates(line, files)):
            continue
        if (missing := missing_file(files, line, "", is_judge=False)) and not missing.is_hidden:
            return missing
    return None


def lacks_work(files: Ownership, error: str) -> bool:
    """Returns whether a judge's error is about a file that the job was to write, and has not."""
    if not _ABSENCE.search(error):
        return False
    paths = (path for path in _candidates(error, files) if files.project in path.parents)
    names = {str(path.relative_to(files.project)) for path in paths}
    return any(files.is_asked_for(one) and not os.path.exists(files.folder / one) for one in names)


def missing_key(files: Ownership, error: str) -> str:
    """Returns the answer key that a judge's error reports as missing, or an empty string."""
    for name in _names(error) if NO_SUCH_FILE.search(error) else ():
        if files.is_judges_key(name, _in_project(name, files)):
            return name
    return ""


def _is_shown_code(name: str, files: Ownership) -> bool:
    """A sandbox cannot write to the project, so a frame there is the user's."""
    path = Path(name)
    return files.project in path.parents and not files.is_writable(path)


def _candidates(error: str, files: Ownership) -> Iterator[Path]:
    if module := _MODULE.search(error):
        name = module[1].replace(".", "/")
        roots = {files.project, files.project / "src", *(f.parent for f in files.command_code[:1])}
        yield from (root / f"{name}{end}" for root in sorted(roots) for end in (".py", ""))
    else:
        yield from (_in_project(name, files) for name in _names(error))


def _names(error: str) -> Iterator[str]:
    for found in _PATH.finditer(error):
        name = found[1] or found[2] or found[3].rstrip(".")
        # Take quoted text, and a bare word only if it has `.` or `/` or precedes a colon.
        if found[3] is None or re.search(r"[./]", name) or error.startswith(":", found.end()):
            yield name


def _in_project(name: str, files: Ownership) -> Path:
    """Returns what a path would have meant if the job had run in the project."""
    path = Path(os.path.normpath(name))
    for directory in (ATTEMPT_PATH, files.folder):
        if path.is_relative_to(directory):
            path = path.relative_to(directory)
    return Path(os.path.normpath(files.project / path))
