"""Lists what the sandbox of a judged job shows of its project, and what that of its judge shows.

With the command `python agent.py` and the judge `python check.py key.json`, the command sees
`agent.py` and its imports. A batch's judge sees those too, with `check.py` and `key.json`.
A `hidden` path is covered even inside a `shown` directory or a `--dir`.
"""

from __future__ import annotations

import glob
import re
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.records.directory_use import ATTEMPT_PATH
from maxwell.runtimes.command.confine.project_view import ProjectView
from maxwell.runtimes.command.javascript_modules import JAVASCRIPT_SUFFIXES
from maxwell.runtimes.command.judge_only import (
    find_records,
    has_git_entry,
    list_files,
    real,
    tracking_repositories,
)
from maxwell.runtimes.command.own_files.file_sets import (
    directories_of,
    matching,
    members,
    outside,
    with_parents,
)
from maxwell.runtimes.command.own_files.named_paths import NamedPaths
from maxwell.runtimes.command.own_files.ownership import TEST_RUNNER, outermost, tests_in
from maxwell.util.path_text import is_within, parents_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.runtimes.command.own_files.file_sets import Files
    from maxwell.runtimes.command.own_files.ownership import Ownership

_JAVASCRIPT_FILE: Final = re.compile(rf".*({'|'.join(map(re.escape, JAVASCRIPT_SUFFIXES))})$")
_PACKAGE_FILE: Final = re.compile(r"(.*/)?__init__\.py$")


def shown_code(files: Ownership) -> set[Path]:
    """Returns the files and packages of the project that a job's command sees."""
    return _with_packages(files.command_code, files.project)


def command_view(files: Ownership) -> ProjectView:
    """Returns the view of a job's command: its code, and nothing that belongs to its judge."""
    shown = shown_code(files)
    hidden = judge_secrets(files)
    hidden |= tracking_repositories(hidden)
    hidden |= batch_files(files, shown)
    return ProjectView(
        home=files.project,
        shown=tuple(outermost(shown)),
        hidden=tuple(outermost(hidden)),
        programs=_programs(files.command_paths),
        cwd=ATTEMPT_PATH if files.job.attempts_folder else None,
        has_repository=_needs_repository(files),
    )


def judge_view(files: Ownership) -> ProjectView:
    """Returns the view of a job's judge: its own files and the command's code."""
    home = files.judge_home
    shown = files.judge_data | _with_packages(files.own_judge_code + files.command_code, home)
    shown |= {one for one in directories_of(files.judge_code) if home in one.parents}
    if TEST_RUNNER.search(files.job.judge):
        shown.add(home / "pyproject.toml")
    named = NamedPaths(files.judge_command).read
    if not files.job.batch or any(real(name) == home for name in named if name[0] == "/"):
        shown.add(home)  # A single job's judge, or one that names the project, gets all of it.
    # `ways` are other paths to `home`, because the submitter's $PWD may lead through a link.
    ways = {one for name in named if name[0] == "/" for one in (Path(name), *Path(name).parents)}
    cwd = ATTEMPT_PATH if files.job.attempts_folder else None
    # The judge keeps its own files, but not the task list, even if it names that.
    own = {home, *files.judge_data, *members(files.judge_code)}
    own -= {*map(real, list_files(files.job))}
    hidden = batch_files(files, shown) - own if files.job.batch else set[Path]()
    return ProjectView(
        home=home,
        shown=tuple(outermost(shown)),
        hidden=tuple(outermost(hidden)),
        programs=_programs(files.judge_paths),
        cwd=cwd,
        has_repository=_needs_repository(files),
        ways=tuple(sorted(way for way in ways if real(way) == home)),
        aliases=tuple((home / name, (cwd or files.folder) / name) for name in sorted(files.work)),
    )


def _needs_repository(files: Ownership) -> bool:
    """Returns whether to show the git repository around an attempt's directory.

    The project's own repository would reveal every file of the project. An attempt inside the
    project therefore sees one only if it has a nearer repository, or its directory is tracked.
    """
    folder = str(files.folder)
    if not files.job.batch or (project := str(files.project)) not in parents_of(folder):
        return True
    below = takewhile(lambda path: path != project, (folder, *parents_of(folder)))
    has_own_repository = any(map(has_git_entry, below))
    return not files.job.attempts_folder and (
        has_own_repository or bool(tracking_repositories([files.folder]))
    )


def judge_secrets(files: Ownership) -> set[Path]:
    """Returns the judge's files and the tests, apart from those that the job is meant to have."""
    given = [real(entry.host) for entry in files.job.dirs]
    # A `--dir` that contains the whole project does not give the job its judge's files.
    given = [path for path in given if not is_within(files.project, path)]
    packages = directories_of(matching(files.command_code, files.project, _PACKAGE_FILE))
    tests = files.tests.union(*map(tests_in, packages))
    data = (p for p in files.judge_data | tests if not any(is_within(p, one) for one in given))
    needed = with_parents(files.command_code + tuple(given))  # Hiding these would break the job.
    secrets = {*data, *files.own_judge_code} - needed
    for source in [path for path in secrets if path.suffix == ".py"]:
        secrets.update(source.parent.glob(f"__pycache__/{glob.escape(source.stem)}.*.pyc"))
    return {path for path in secrets if not files.is_writable(path)}


def top_names(paths: Iterable[Path], home: Path) -> set[str]:
    below = (path for path in paths if path != home and is_within(path, home))
    return {path.parts[len(home.parts)] for path in below}


def _with_packages(code: Files, home: Path) -> set[Path]:
    """Replaces each module with its whole package, which may load any of its other files."""
    packages: set[Path] = set()
    for directory in directories_of(code):
        inside = takewhile(lambda one: not is_within(home, one), (directory, *directory.parents))
        packages.update(takewhile(lambda one: (one / "__init__.py").is_file(), inside))
    found = {*packages, *outside(code, frozenset(packages))}
    if matching(code, home, _JAVASCRIPT_FILE):
        found.update((home / "node_modules", home / "package.json"))
    return found


def batch_files(files: Ownership, shown: Iterable[Path]) -> set[Path]:
    """Returns what to hide of batches: the task list, saved runs and other attempts' files."""
    job = files.job
    given = [real(entry.host) for entry in job.dirs]
    found = {*map(real, job.judge_only_files)}
    found |= tracking_repositories(found)
    for root in outermost([*shown, *given]):
        found.update(find_records(root) if root.is_dir() else ())
    if job.batch:  # Hide the entry that holds the tasks' directories, unless it has needed files.
        for name in top_names([files.folder], files.project):
            needed = files.command_code, files.judge_code, (*files.judge_data, *given)
            if not any(files.project / name in with_parents(paths) for paths in needed):
                found.add(files.project / name)
    return found - {files.folder}


def _programs(paths: NamedPaths) -> tuple[str, ...]:
    """Returns the programs to mount. `uv` also counts as an argument, as in `timeout 5 uv run`."""
    return tuple(sorted(paths.programs | (paths.read & {"uv"})))
