"""Finds a job's profile. Its secrets and task values are *withheld*: only its fork gets them."""

from __future__ import annotations

import os
import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.config.redaction import SECRET_FORMS, SECRET_NAME, SECRET_VALUE
from maxwell.config.tasks import DIRECTORY_VARIABLE
from maxwell.engine.core.temp_dirs import MARK_VARIABLE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.config import AssignedJob
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.runtimes.command.preload.command import PythonCommand
    from maxwell.runtimes.command.preload.launchers import LaunchedCommand

_READ_AT_START: Final = re.compile(
    r"(?!PYTHONPATH$)(PYTHON|LD_|LC_|MALLOC_).*|LANG|LOCPATH|TZ|TZDIR|GLIBC_TUNABLES"
)
"""The variables that the interpreter or the C library has read before any fork."""
_SETTING: Final = re.compile(r"(?i)true|false|yes|no|on|off|\d{0,6}")


class Profile(NamedTuple):
    """All that a shared process is told. Jobs with equal profiles can share one."""

    is_judge: bool
    argv: tuple[str, ...]
    """The interpreter and its options."""
    variables: frozenset[tuple[str, str]]
    withheld: frozenset[str]
    directory: str
    """Empty if each task has its own, or is confined."""
    umask: int | None
    cores: int
    shares_untested: bool


def profile_of(entry: ProcessEntry, command: PythonCommand, cwd: str, cores: int) -> Profile | str:
    """Returns a job's profile, or why no fork could run the job."""
    config = entry.config
    varying = varying_variables(config, command)
    if config.tty:
        return "its output is a terminal"
    for name in sorted(filter(_READ_AT_START.fullmatch, varying)):
        return f"Python reads {name} when it starts, and it differs between tasks"
    has_own_directory = DIRECTORY_VARIABLE in varying
    if has_own_directory and command.interpreter.startswith(os.path.join(cwd, "")):
        return "each task has its own interpreter"
    withheld = withheld_variables(command.environ, varying)
    return Profile(
        is_judge=entry.job.is_judge,
        argv=(command.interpreter, *command.options),
        variables=frozenset(item for item in command.environ.items() if item[0] not in withheld),
        withheld=withheld,
        directory="" if has_own_directory or config.confine else cwd,
        umask=config.umask,
        cores=cores,
        shares_untested=config.preload,
    )


def varying_variables(config: AssignedJob, command: PythonCommand | LaunchedCommand) -> set[str]:
    """Returns the variables whose values depend on the job's task."""
    return {*config.task_variables, *command.derived_variables}


def withheld_variables(environ: Mapping[str, str], varying: set[str]) -> frozenset[str]:
    """Returns those that only the task may have. It resolves `PYTHONPATH` in its own directory."""
    return frozenset(
        name
        for name, value in environ.items()
        if name in varying or name == "PYTHONPATH" or _is_private(name, value)
    )


def _is_private(name: str, value: str) -> bool:
    if name.startswith("MAXWELL_"):
        return name != MARK_VARIABLE
    if SECRET_VALUE.search(value) or SECRET_FORMS.search(value):
        return True
    if not _is_secret_name(name):
        return False
    # Settings such as TIKTOKEN_CACHE_DIR only sound like secrets.
    return not (_SETTING.fullmatch(value) or (value.startswith("/") and os.path.exists(value)))


@lru_cache(maxsize=1_024)
def _is_secret_name(name: str) -> bool:
    return SECRET_NAME.search(name.rstrip("0123456789")) is not None
