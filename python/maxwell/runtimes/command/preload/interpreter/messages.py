"""The messages between the engine, a shared process and its tasks. Each packet is a JSON array.

The engine sends a shared process its `Settings`, and then lists of `Import`. A confined one gets a
listener with its settings, on which signal proxies ask for forks. The replies are:

    ["started", pid]
    ["ready"]                        it has handled the last packet
    ["left_out", reason, modules]    these modules must not be shared
    ["spoiled", reason, modules]     the same, but it has begun to import them and cannot fork
    ["outdated"]                     a library has changed, and it will not fork
    ["refused", reason]              this interpreter cannot be forked

A task sends datagrams to `Settings.report_path`:

    ["importing"]                    it has begun to import a library that is not shared
    ["imported", Import]
    ["unshared"]                     that import has ended, but has failed or is not to be shared
    ["differs", reason]              it could not use a shared library
    ["ordinary", reason]             it executes its command instead
"""

from __future__ import annotations

import marshal
from typing import Final, NamedTuple

PACKET_BYTES_MAX: Final = 64 << 10
SANDBOX_REPORT_PATH: Final = "/run/maxwell/imports"
"""The `Settings.report_path` of a confined task."""


class Settings(NamedTuple):
    """The settings of a batch's shared process."""

    report_path: str
    withheld: list[str]
    """The variables that hold a key or a column, whose values only the tasks have."""
    has_task_directory: bool
    """Whether its working directory is that of the tasks, instead of an empty one."""
    cores: int
    """The number of CPUs that a task sees, from which libraries size their thread pools."""
    left_out: list[str]
    """The modules that an earlier shared process has refused."""
    shares_untested: bool
    """Whether it shares every library that passes the checks, instead of only the `TESTED`."""


class Import(NamedTuple):
    """An import of a library that a task has run, other than from within another such import."""

    name: str
    has_failed: bool
    is_lazy: bool
    """Whether a library ran it, instead of the user's code."""
    packages: list[str]
    """The top-level packages that it loaded, dependencies first."""
    variables_before: list[str]
    """The variables that the task had changed when the import began."""
    variables_after: list[str]
    patches: list[str]
    """The attributes of library modules that the task had changed, such as `time.sleep`."""


class Task(NamedTuple):
    """The input of a fork, which its supervisor delivers. See `PythonCommand` for most fields."""

    interpreter: bytes
    kind: str
    target: bytes
    arguments: list[bytes]
    argv: list[bytes]
    environ: dict[bytes, bytes]
    joins_output: bool


def read_task(descriptor: int) -> Task:
    """Reads and closes the file that a supervisor has sent."""
    with open(descriptor, "rb", buffering=0) as file:
        return Task(*marshal.loads(file.readall()))  # noqa: S302 - the engine wrote it
