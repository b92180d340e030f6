"""Shows a sandbox selected files of a project that is not its working directory.

The project is the directory from which a judged job was submitted. `own_files.views` builds one
`ProjectView` for the job's command and one for its judge, and `Confinement.wrap` mounts it.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.runtimes.command.confine.interpreter import find_program
from maxwell.runtimes.command.confine.mounts import is_system_path, unsafe_directory_reason
from maxwell.util.path_text import is_within

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from maxwell.runtimes.command.confine.interpreter import Program
    from maxwell.runtimes.command.confine.mounts import MountPlan

_UV_FILES: Final = ("pyproject.toml", "uv.lock", "uv.toml", ".python-version")


class ProjectView(NamedTuple):
    """The part of a project that one command may read.

    Attributes:
        home: the project's resolved directory.
        shown: the files and directories to mount read-only.
        hidden: the paths to cover wherever they would be visible.
        programs: the names of the programs that the command may start.
        cwd: the path of the working directory in the sandbox, if it is not the host's.
        has_repository: whether to show the git repository around the working directory.
        ways: the other paths by which the judge names `home`. Their symlinks are recreated.
        aliases: pairs of a path in the project and the attempt's file that it should link to, so
            that a judge finds the job's work, such as `solution.py`, beside its own script.
    """

    home: Path
    shown: tuple[Path, ...] = ()
    hidden: tuple[Path, ...] = ()
    programs: tuple[str, ...] = ()
    cwd: Path | None = None
    has_repository: bool = True
    ways: tuple[Path, ...] = ()
    aliases: tuple[tuple[Path, Path], ...] = ()


def show_project(mounts: MountPlan, view: ProjectView, environ: Mapping[str, str]) -> None:
    """Mounts the files of a view. Call it first, because it may have to cover the project."""
    # Every sandbox shows /opt and /usr, so hide a project there unless the user has mounted it.
    is_given = any(is_within(view.home, directory) for directory in mounts.directories)
    if is_system_path(view.home) and not (is_given or unsafe_directory_reason(view.home, environ)):
        mounts.conceal(view.home)
    for way in view.ways:
        mounts.follow(way)
    for path in view.shown:
        # An untrusted path is in the job's writable directories, which are mounted already.
        if mounts.is_untrusted(path) or (path.is_dir() and unsafe_directory_reason(path, environ)):
            continue
        mounts.expose(path)
        if path.is_dir():
            mounts.directories += (path,)  # These are searched for `.env` files and runs to hide.
    for link, target in view.aliases:
        if view.home == link.parent and not mounts.is_visible(link):
            mounts.link(link, target)


def view_programs(view: ProjectView, environ: Mapping[str, str]) -> Iterator[Program]:
    """Yields the installed programs that a command starts, and the interpreter of `uv run`."""
    names = [name for name in view.programs if "/" not in name or "bin/" in name]
    if uses_uv(view) and (venv := uv_environment(view.home, environ)):
        names.append(str(venv / "bin/python"))
    for name in names:
        with suppress(OSError, ValueError):
            if program := find_program(name, environ, view.home):
                yield program


def uses_uv(view: ProjectView) -> bool:
    return any(os.path.basename(name) == "uv" for name in view.programs)


def uv_projects(home: Path) -> list[Path]:
    """Returns the project that uv finds from a directory, and any workspace around it."""
    return [path for path in (home, *home.parents) if os.path.isfile(path / "pyproject.toml")]


def uv_environment(home: Path, environ: Mapping[str, str]) -> Path | None:
    """Returns the existing virtual environment that `uv run` uses in a directory."""
    name = environ.get("UV_PROJECT_ENVIRONMENT", ".venv")
    candidates = (path / name for path in uv_projects(home) or (home,))
    return next((path for path in candidates if os.path.isfile(path / "pyvenv.cfg")), None)


def show_uv_project(mounts: MountPlan, home: Path, environ: Mapping[str, str]) -> dict[str, str]:
    """Mounts a uv project's settings; returns variables that select its read-only environment."""
    if mounts.is_visible(own := mounts.cwd / "pyproject.toml") and os.path.isfile(own):
        return {}  # The job has a project of its own.
    if mounts.is_untrusted(home) or (venv := uv_environment(home, environ)) is None:
        return {}
    if not (projects := uv_projects(home)):
        return {"VIRTUAL_ENV": str(venv)}
    for path in (project / name for project in projects for name in _UV_FILES):
        mounts.expose(path)
    return {"UV_PROJECT": str(projects[0]), "UV_PROJECT_ENVIRONMENT": str(venv), "UV_NO_SYNC": "1"}
