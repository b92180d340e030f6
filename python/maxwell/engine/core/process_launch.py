"""What a command is launched with, and what its driver learns from the launch."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config import ProcessConfig
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.task_clock import TaskClock


class Launch:
    """The start of a command or VM. Its driver writes it, except for `extend_config`."""

    def __init__(self) -> None:
        self.extend_config: Callable[[ProcessEntry, ProcessConfig], ProcessConfig] | None = None
        """Adds what the process needs to create sandboxes, if its node serves them."""
        self.metered_by = ""
        """The mechanism that measures a command's CPU time."""
        self.supervisor_pid: int | None = None
        """The Linux PID of a command's supervisor, once the command's main process exists."""
        self.launched_ns: int | None = None
        """When a command was allowed to execute, which precedes its registration with a cell."""
        self.clock: TaskClock | None = None
        """Set once a batch's command or judge has started."""
        self.skip_time: Callable[[int], int] | None = None
        """Counts some nanoseconds against its time limit, and returns those beyond the limit."""
        self.lacked_memory = False
        """Whether the host has killed a process of this task; see `host_kills`."""
        self.withheld_keys = ""
        """Names the real credentials that the process does not get under its dollar limit."""
        self.reads_unusual_key = False
        """See `Withholding.reads_unusual_key`."""


class AssignedCards(msgspec.Struct):
    """The GPUs that `subsystems.gpu_assignment` has given a command."""

    uuids: tuple[str, ...] = ()
    """The cards' UUIDs. They remain after the command's exit."""
    minors: tuple[int, ...] = ()
    """The number N of each card's `/dev/nvidiaN`."""
    locks: tuple[int, ...] = ()
    """The descriptors that keep other jobs off those cards, until the command exits."""


class Endpoints(msgspec.Struct):
    """The sockets and ports that `subsystems.listeners` has opened for a sandboxed job."""

    exec_socket: str = ""
    """The path of the Unix socket that runs commands in the job's sandbox, once it is bound."""
    port_source: str = ""
    """The abstract socket from which the job's host process gets its published ports."""
    proxy_link: str = ""
    """The abstract socket on which the engine serves the job's HTTP proxy."""
    ports: dict[int, int] = {}
    """The host's loopback port for each port that the sandbox publishes."""
