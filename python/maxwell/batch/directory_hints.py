"""Says how to give jobs a directory apart from their judge's files, with all that this changes.

A job's scripts are then no longer in its working directory, and a sandbox no longer shows them.
"""

from __future__ import annotations

import os
import shlex
from typing import TYPE_CHECKING

from maxwell.config.escalation import ATTEMPT
from maxwell.config.variants import changing_names
from maxwell.executor.judge import named_script, script_words

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.config.schema import ProcessConfig
    from maxwell.config.tasks import TaskTemplate


def separation_hint(job: ProcessConfig, tasks: TaskTemplate | None) -> str:
    """Lists the options with which a job that shares its judge's directory runs elsewhere."""
    own_directory = f"give the job a directory of its own with {_workdir_option(tasks)}"
    return "; ".join([own_directory, *_judge_changes(job), *_command_changes(job)])


def command_problem(job: ProcessConfig, *, has_task_directories: bool) -> str:
    """Warns that a job will not find the script of its command; empty if it should."""
    script = _submitted_script(job)
    if script is None or job.folder is None:
        return ""
    word, path = script
    if os.path.isabs(word):
        is_found = not _needs_mount(job, path)
        is_found |= not has_task_directories and path.is_relative_to(job.folder)
    else:
        is_found = not has_task_directories and os.path.exists(job.folder / word)
    if is_found:
        return ""
    problem = f"the job's command will not find {word} from its directory"
    return "; ".join([problem, *_command_changes(job)])


def _workdir_option(tasks: TaskTemplate | None) -> str:
    if tasks is None or not tasks.id_column:
        return "`mkdir work` and --workdir work"
    names = [tasks.id_column, *changing_names(tasks.vary), ATTEMPT]
    placeholders = (f"{{{name}}}" for name in dict.fromkeys(names))
    return f"--workdir {shlex.quote('/'.join(['runs', *placeholders]))}"


def _judge_changes(job: ProcessConfig) -> list[str]:
    """Names the judge's files by absolute paths, which make its sandbox show them."""
    home = job.judge_folder
    assert home is not None, "BUG: the job has no judge"
    return [
        f"in --judge, replace {word} with {shlex.quote(os.path.normpath(home / word))}"
        for word in dict.fromkeys(script_words(job.judge))
        if not os.path.isabs(word) and os.path.isfile(home / word)
    ]


def _command_changes(job: ProcessConfig) -> list[str]:
    if (script := _submitted_script(job)) is None:
        return []
    word, path = script
    changes: list[str] = []
    if not os.path.isabs(word):
        changes.append(f"in the command, replace {word} with {shlex.quote(str(path))}")
    if _needs_mount(job, path):
        changes.append(f"add --dir {shlex.quote(f'{path.parent}:ro')}")
    return changes


def _submitted_script(job: ProcessConfig) -> tuple[str, Path] | None:
    """Returns the command's word for a script in the submitted directory, and its path."""
    home = job.judge_folder
    if home is None or home == home.parent or job.vm:  # The files are elsewhere.
        return None
    word = named_script(job.command)
    path = home / os.path.normpath(word)
    if not (word and path.is_relative_to(home) and os.path.isfile(path)):
        return None
    is_installed = word == job.command[0] and path.parent.name == "bin"  # A sandbox shows it.
    return None if is_installed else (word, path)


def _needs_mount(job: ProcessConfig, path: Path) -> bool:
    if not job.confine:
        return False
    from maxwell.executor.confine.mounts import is_system_path

    is_mounted = any(path.is_relative_to(entry.guest) for entry in job.dirs)
    return not (is_mounted or is_system_path(path))
