"""Refuses a confined batch whose code would load a `.env` file that its sandbox does not show.

A loader ignores a missing file, so every task would be paid for and scored with default settings,
such as another model. Showing the file is no remedy, because it may hold secrets of any kind.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.core.versions import ENV_FILE
from maxwell.batch.loaded_settings import loads_settings, paths_of_function, settings_in
from maxwell.errors import ConfigError
from maxwell.gateway.engine.bypass.bypass_detection import join_names, printable
from maxwell.records.function_command import function_of
from maxwell.runtimes.command.judge_only import real
from maxwell.runtimes.command.own_files.file_sets import directories_of
from maxwell.runtimes.command.own_files.views import command_view, judge_view
from maxwell.util.path_text import is_within

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from maxwell.runtimes.command.confine.project_view import ProjectView
    from maxwell.runtimes.command.own_files.ownership import Ownership


def check_hidden_settings(files: Ownership) -> None:
    """Raises `ConfigError` (MX1060) if the command or the judge would lack settings of a file.

    Secrets do not count. They are withheld on purpose, and a program that lacks one fails visibly.
    """
    given = dict(files.job.env).keys()
    for subject, program, paths, code, view_of in (
        ("command", files.job.command, files.command_paths, files.command_code, command_view),
        ("judge", files.job.judge, files.judge_paths, files.judge_code, judge_view),
    ):
        sources = function.sources() if (function := function_of(program)) else None
        if not loads_settings(paths_of_function(sources) if sources else paths):
            continue
        view = view_of(files)
        if sources:
            places = {files.project, *(real(file).parent for file in sources.files)}
        else:
            places = {
                view.home,
                *(one for one in directories_of(code) if is_within(one, view.home)),
            }
        for path in _hidden_files(files, places, view):
            if missing := settings_in(path).keys() - given:
                raise ConfigError(
                    f"the {subject} loads {printable(str(path))}, which its sandbox hides, so it "
                    f"would run without {join_names(missing)}",
                    code="MX1060",
                    hint="pass that file with --env-file, or only these settings with --env; "
                    "pass `--env NAME=` for one that is not needed",
                )


def _hidden_files(files: Ownership, places: set[Path], view: ProjectView) -> Iterator[Path]:
    """Yields the paths at which a loader finds nothing. It looks beside the code and at the top."""
    shown = (*view.shown, *(real(entry.host) for entry in files.job.dirs))
    for directory in sorted(places):
        path = directory / ENV_FILE
        is_shown = files.is_writable(path) or any(is_within(path, root) for root in shown)
        if not is_shown:
            yield path
