"""The engine's end of one shared process."""

from __future__ import annotations

import os
import signal
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.market.rent import rent_per_second
from maxwell.runtimes.command.confine.seccomp import seccomp_filter
from maxwell.runtimes.command.kernel_files import read_kernel_file
from maxwell.runtimes.command.preload.interpreter import boot
from maxwell.runtimes.command.preload.interpreter.messages import PACKET_BYTES_MAX
from maxwell.runtimes.command.process_tree import TICK_NS, stat_fields
from maxwell.runtimes.command.supervisor_protocol import FILES_VARIABLE
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.engine.drivers.process.preload.profile import Profile
    from maxwell.runtimes.command.fork_client import ForkClient

_MEMORY_INTERVAL_NS: Final = 5 * NS_PER_S
"""A sample walks the page tables, which takes milliseconds."""
_CPU_FIELDS: Final = slice(11, 15)
"""The user and system time of a process and of its reaped children, in `stat_fields`."""


class SharedProcess:
    """Starts a shared process, exchanges its messages and measures it.

    Args:
        sandbox: the words that confine it, if its tasks are confined.

    Attributes:
        pid: its Linux PID while it is known to run, and otherwise 0.

    Raises:
        OSError: the fork server is unavailable, or the directory is gone.
    """

    def __init__(
        self,
        forks: ForkClient,
        profile: Profile,
        sandbox: Sequence[str],
        directory: str,
        now_ns: int,
    ) -> None:
        argv, variables = (*sandbox, *profile.argv, boot.__file__), dict(profile.variables)
        if sandbox:
            variables[FILES_VARIABLE] = seccomp_filter().hex()
        descriptor = forks.start_shared(argv, variables, directory, profile.umask)
        self._socket = socket.socket(fileno=descriptor)
        self._socket.setblocking(False)
        self.pid = 0
        self._cpu_ns = 0
        self._memory_bytes = 0
        self._memory_due_ns = 0
        self._rented_until_ns = now_ns

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self, message: object, descriptors: Sequence[int] = ()) -> None:
        with suppress(OSError):  # `receive` reports an exit.
            socket.send_fds(self._socket, [msgspec.json.encode(message)], descriptors)

    def send_with_listener(self, message: object, path: Path) -> None:
        """Sends a listening socket too. No copy stays here, so it closes with the process."""
        path.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(str(path))
            listener.listen(socket.SOMAXCONN)
            self.send(message, [listener.fileno()])

    def receive(self) -> list[object] | None:
        """Returns the next message, if there is one. An exit reads as `["exited"]`."""
        try:
            message = decode_message(self._socket.recv(PACKET_BYTES_MAX))
        except BlockingIOError:
            return None
        except OSError:
            message = []
        self._memory_due_ns = 0
        match message:
            case ["started", int(pid)]:
                self.pid = pid
            case []:
                self.pid = 0
                return ["exited"]
            case _:
                pass
        return message

    def take_usage(self, now_ns: int) -> tuple[int, int]:
        """Returns the CPU time in ns and the rent in credits since the last call.

        Rent is for its proportional share of the memory, as a task's is. It rounds down.
        """
        if not self.pid:
            return 0, 0
        before_ns = self._cpu_ns
        self._cpu_ns = max(before_ns, cpu_ns_of(self.pid))
        if now_ns >= self._memory_due_ns:
            self._memory_due_ns = now_ns + _MEMORY_INTERVAL_NS
            with suppress(OSError, IndexError):
                rollup = read_kernel_file(f"/proc/{self.pid}/smaps_rollup")
                self._memory_bytes = int(rollup.partition(b"\nPss:")[2].split()[0]) << 10
        rented_ns = now_ns - self._rented_until_ns
        self._rented_until_ns = now_ns
        return self._cpu_ns - before_ns, rent_per_second(self._memory_bytes) * rented_ns // NS_PER_S

    def close(self) -> None:
        """Kills the process. The tasks that it has forked go on."""
        while self.receive() not in (None, ["exited"]):
            pass  # After an exit, another process may have the PID.
        if self.pid:
            with suppress(OSError):
                os.kill(self.pid, signal.SIGKILL)
        self._socket.close()


def cpu_ns_of(pid: int) -> int:
    """Returns the CPU time of a process and its reaped children, or 0 if it is gone."""
    return TICK_NS * sum(map(int, stat_fields(pid)[_CPU_FIELDS]))


def decode_message(packet: bytes) -> list[object]:
    """Returns an empty list for an invalid packet."""
    try:
        return msgspec.json.decode(packet, type=list[object])
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return []
