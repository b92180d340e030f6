"""Records each running command, so that the next daemon can kill and bill it after a crash.

A record is a usage file (`maxwell.runtimes.command.usage_file`) beside the daemon's usage counters.
Its first line names the command's cgroup. A supervisor appends the final CPU time before it removes
the cgroup, so recovery finds that time in one place or the other.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from maxwell.engine.core.gap_billing import CpuUsage
from maxwell.runtimes.command.cgroups import KILL_TIMEOUT_S, PREFIX, Cgroup
from maxwell.runtimes.command.usage_file import append_usage
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

_INFIX: Final = "-command-"
_READING_DIGITS_MAX: Final = 19


class _Header(msgspec.Struct, frozen=True):
    pid: int
    """The command's ID in the ledger."""
    power_mw: Annotated[int, msgspec.Meta(ge=0)]
    cgroup: tuple[int, bytes, bytes | None, bytes | None, bytes | None] | None
    """The fields of `Cgroup`. Paths are bytes, because they need not be UTF-8."""


def record_prefix(slots: Path) -> str:
    """Returns the path prefix of the records that belong to a usage counter file."""
    return f"{slots}{_INFIX}"


def create_record(path: str, pid: int, power_mw: int, cgroup: Cgroup | None) -> None:
    """Creates a command's record before the command starts.

    Raises:
        OSError: the file cannot be written.
    """
    address = None
    if cgroup is not None:
        version, accounting, *others = cgroup
        freezer, limits, memory = (
            None if other is None else os.fsencode(other) for other in others
        )
        address = (version, os.fsencode(accounting), freezer, limits, memory)
    with open(path, "wb", buffering=0) as file:
        file.write(msgspec.json.encode(_Header(pid, power_mw, address)) + b"\n")


def kill_recorded_commands(directory: Path) -> None:
    """Sends SIGKILL to the cgroup of every command that is recorded in `directory`."""
    for _, _, cgroup, _ in _read_records(directory, f"*{_INFIX}*"):
        if cgroup is not None:
            cgroup.kill()


def collect_usage(slots: Path) -> dict[int, CpuUsage]:
    """Removes the cgroups of a crashed daemon, and returns each command's usage by ledger ID.

    The result is the same if this is interrupted and called again.

    Args:
        slots: the crashed daemon's usage counter file.
    """
    deadline = SYSTEM_CLOCK.monotonic_s() + KILL_TIMEOUT_S
    usage: dict[int, CpuUsage] = {}
    for path, header, cgroup, cpu_ns in _read_records(slots.parent, f"{slots.name}{_INFIX}*"):
        final_ns = 0
        if cgroup is not None:
            cgroup.kill_and_wait(deadline)
            with suppress(OSError):
                final_ns = cgroup.cpu_ns()
                append_usage(str(path), final_ns)
            cgroup.remove()
        usage[header.pid] = CpuUsage(max(cpu_ns, final_ns), header.power_mw)
    return usage


def _read_records(
    directory: Path, pattern: str
) -> Iterator[tuple[Path, _Header, Cgroup | None, int]]:
    """Yields the path, header, cgroup and highest CPU time of each readable record."""
    for path in directory.glob(pattern):
        try:
            first, *lines = path.read_bytes().split(b"\n")
            header = msgspec.json.decode(first, type=_Header)
        except OSError, msgspec.MsgspecError:
            continue  # The daemon crashed while it wrote the header, so the command never started.
        readings = [int(n) for n in lines if n.isdigit() and len(n) <= _READING_DIGITS_MAX]
        yield path, header, _cgroup_of(header), max(readings, default=0)


def _cgroup_of(header: _Header) -> Cgroup | None:
    """Returns the recorded cgroup, unless a path is not that of a command's cgroup."""
    if header.cgroup is None:
        return None
    cgroup = Cgroup.from_address(*header.cgroup)
    _, *directories = cgroup
    paths = filter(None, directories)
    return cgroup if all(os.path.basename(path).startswith(PREFIX) for path in paths) else None
