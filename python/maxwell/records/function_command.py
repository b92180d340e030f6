"""The command and the judge of a job that runs a Python function.

Both have the form `PYTHON DIRECTORY/SHA256/run.py NAME`, so whatever records a job's command also
identifies its function.
"""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

if TYPE_CHECKING:
    from collections.abc import Sequence

STORE_PREFIX: Final = "maxwell-functions-"
RUNNER_FILE: Final = "run.py"
SOURCES_FILE: Final = "sources.json"
OPTIONAL_GRADE: Final = r"^(?#optional)maxwell: grade: (\S+)$"
"""The grade pattern of a judge function. Only its results show whether it gives grades."""
_RUNNER: Final = rf"(/.*{STORE_PREFIX}\d+/([0-9a-f]{{64}}))/{re.escape(RUNNER_FILE)}"


class FunctionSources(msgspec.Struct, frozen=True):
    """A function's references to project files, which are not saved with it.

    Attributes:
        files: the user's scripts and modules that have its code.
        libraries: the other top-level modules that it imports.
        strings: the strings in its code and variables that may be paths.
    """

    files: list[str] = []
    libraries: list[str] = []
    strings: list[str] = []


class FunctionId(NamedTuple):
    """Identifies a pickled function."""

    name: str
    sha256: str
    directory: str
    """Has its files while its batch runs."""

    def __str__(self) -> str:
        return f"function {self.name} (sha256 {self.sha256[:12]})"

    def sources(self) -> FunctionSources:
        """Returns empty ones if its batch is not running, or is of a release up to 0.6.0."""
        path = Path(self.directory, SOURCES_FILE)
        with suppress(OSError, msgspec.MsgspecError):
            if path.is_file():
                return msgspec.json.decode(path.read_bytes(), type=FunctionSources)
        return FunctionSources()


def function_of(command: str | Sequence[str]) -> FunctionId | None:
    """Returns the function that a command or the text of a judge runs, if it runs one.

    >>> print(function_of(f"python /maxwell-functions-0/{'a' * 64}/run.py ask"))
    function ask (sha256 aaaaaaaaaaaa)
    """
    if isinstance(command, str):
        if STORE_PREFIX not in command:
            return None
        try:
            command = shlex.split(command)
        except ValueError:
            return None
        if len(command) > 3:  # More words, such as `|| true`, make it another judge.
            return None
    if len(command) < 3 or STORE_PREFIX not in command[1]:
        return None
    found = re.fullmatch(_RUNNER, command[1])
    return FunctionId(command[2], found[2], found[1]) if found else None


def requires_grade(pattern: str) -> bool:
    """Returns whether a judge with this grade pattern gives no verdict without a grade."""
    return pattern not in ("", OPTIONAL_GRADE)
