"""Tells from a job's command, task and code whether the job may have been asked to write a file."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from maxwell.batch.core.versions import is_env_file
from maxwell.config.tasks import VARIABLE_PREFIX
from maxwell.runtimes.command.judge_only import without_judge_columns
from maxwell.runtimes.command.python_modules import read_text

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.batch.core.versions import TrackedCode
    from maxwell.config import ProcessConfig


def is_work(path: str, code: TrackedCode, job: ProcessConfig) -> bool:
    """Returns whether a file that has changed is one that the jobs could have been told to write.

    Nothing shows which process wrote it, so this looks for its name. In another tracked Python
    file, the name must end a string, as in `open("out/solution.py")`: an import would not spell it.
    For a file of the judge, a mention in the command, a task's values or the agent's non-Python
    files also counts, as does a change before the first verdict (`code.rewritten`).
    """
    if is_env_file(path):
        return False
    name = _name_pattern(path)
    files = {*code.agent.files, *(code.judge.files if code.judge else ())} - {path}
    sources = (read_text(Path(file)) for file in files if file.endswith(".py"))
    if any(re.search(rf"""["'/]{name}["'](?!"|')""", source) for source in sources):
        return True
    if path in code.agent.files:
        return False
    others = (file for file in code.agent.files if not file.endswith(".py"))
    return path in code.rewritten or is_told(path, job, others)


def is_told(path: str, job: ProcessConfig, files: Iterable[str]) -> bool:
    """Returns whether a job's command, its task's values or one of `files` mentions a file."""
    texts = [*job.command, *task_values(job), *(read_text(Path(file)) for file in files)]
    return is_named(path, texts)


def task_values(job: ProcessConfig) -> list[str]:
    """Returns the values that a job's command gets."""
    env = without_judge_columns(job).env
    return [value for key, value in env if key.startswith(VARIABLE_PREFIX)]


def is_named(path: str, texts: Iterable[str]) -> bool:
    """`inputs/t1.txt` does not name `keys/t1.txt`."""
    name = os.path.basename(path)  # A plain search is much faster in a long task.
    directory = re.escape(os.path.basename(os.path.dirname(path)))
    pattern = rf"(\b{directory}/|\$\w+/|(?<!\w/)){_name_pattern(path)}\b"
    return any(name in text and re.search(pattern, text) for text in texts)


def _name_pattern(path: str) -> str:
    return rf"(?<![\w.-]){re.escape(os.path.basename(path))}"
