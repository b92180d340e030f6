"""Saves a command's CPU time in a file that outlives the daemon, for billing after a crash.

The daemon creates one file per command, named after the supervisor's PID, and deletes it when the
command exits; see `maxwell.engine.drivers.process.crash_records`. Each line after the first is a
reading of the command's total CPU time in nanoseconds. Supervisors append them too.
"""

from __future__ import annotations

import os
from contextlib import suppress


def usage_path(prefix: str, supervisor_pid: int) -> str:
    """Returns the path of a command's usage file, or "" if `prefix` is empty."""
    return prefix and f"{prefix}{supervisor_pid}"


def append_usage(path: str, cpu_ns: int) -> None:
    """Appends a reading. Does nothing if the file does not exist or cannot be written."""
    with suppress(OSError):
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        try:
            os.write(descriptor, b"%d\n" % cpu_ns)
        finally:
            os.close(descriptor)
