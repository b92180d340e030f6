"""Decides when the jobs of one profile start, and what their shared process imports.

The first job is forked before anything is imported, and reports its imports as it goes. The others
wait until it has called a model, has exited or has stopped importing. Later jobs report any further
imports. No job is forked while the shared process imports.

`runtimes.command.preload.interpreter.messages` explains the messages of jobs and of that process.
"""

from __future__ import annotations

import selectors
import socket
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.engine.drivers.process.preload.shared_process import SharedProcess, decode_message
from maxwell.runtimes.command.preload.interpreter.known_libraries import PATCHING_MODULES
from maxwell.runtimes.command.preload.interpreter.messages import (
    PACKET_BYTES_MAX,
    SANDBOX_REPORT_PATH,
    Import,
    Settings,
)
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from maxwell.engine.core.clock import RunClock
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.drivers.process.preload.profile import Profile
    from maxwell.runtimes.command.fork_client import ForkClient

QUIET_NS: Final = NS_PER_S
"""The time without an import after which the first job has shown its libraries."""
IMPORT_NS_MAX: Final = 30 * NS_PER_S
"""How long the other jobs wait for one import of the first job, which may be doing its work."""
REPLY_NS_MAX: Final = 300 * NS_PER_S
"""How long the jobs wait for the shared process before they start without it."""
FORKS_MAX: Final = 16
"""Unanswered requests for forks. More would fill the fork server's queue and block the engine."""
IMPORTS_MAX: Final = 4_096
"""Real agents have about twenty imports that are not nested in another."""
PROCESSES_MAX: Final = 5
"""Sharing stops after this many lost processes. One that forked this many jobs resets the count."""
_REPORTS_PER_POLL: Final = 64


class Owner(NamedTuple):
    """The node's services and callbacks for the preloaders of a batch."""

    clock: RunClock
    forks: ForkClient
    selector: selectors.BaseSelector
    """Holds the function to call when a descriptor is readable."""
    empty_directory: Path
    warn: Callable[[str], None]
    charge: Callable[[int, int], None]
    """Receives the CPU time in ns and the rent in credits."""


class Turn(NamedTuple):
    """How a job may start."""

    shared_pid: int
    """The process that forks it, or 0 for an ordinary start."""
    is_delayed: bool


def ordinary_start_warning(reason: str, *, is_judge: bool) -> str:
    return f"--preload starts the {'judge' if is_judge else 'command'} the ordinary way: {reason}"


class Preloader:
    """Keeps a shared process for one profile.

    Jobs queue in `_held`. Before each fork, `_prepare_fork` starts the shared process if there is
    none, awaits its reply, lets it import what jobs have reported, and waits while the first job is
    still *learning* (reporting its imports). After `_turn_off`, all jobs start the ordinary way.

    Args:
        sandbox: the words that confine the shared process, if its tasks are confined.

    Attributes:
        fork_path: the socket on which a confined one is asked for forks.

    Raises:
        OSError: `report_path` cannot be bound.
    """

    def __init__(
        self, owner: Owner, profile: Profile, report_path: Path, sandbox: Sequence[str] = ()
    ) -> None:
        self._sandbox = sandbox
        self.fork_path: Final = report_path.with_suffix(".f")
        self._owner = owner
        self._profile = profile
        self.report_path: Final = report_path
        self._reports = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            self._reports.bind(str(report_path))
        except OSError:
            self._reports.close()
            raise
        owner.selector.register(self._reports, selectors.EVENT_READ, self._read_reports)
        self._is_off = False

        self._held: deque[tuple[ProcessEntry, Callable[[Turn], None]]] = deque()
        self._forking: list[ProcessEntry] = []  # The jobs that have left `_held` for their fork.
        self._first_job: ProcessEntry | None = None
        self._learns_until_ns: int | None = 0
        """When the others stop waiting for the first job; None once they have."""

        self._imports: dict[str, Import] = {}
        self._unsent: deque[Import] = deque()  # Those that the shared process has yet to import.
        self._left_out: set[str] = set()  # The modules that have proved unfit for sharing.

        self._process: SharedProcess | None = None
        self._reply_due_ns: int | None = None
        """Set while the shared process starts or imports."""
        self._fork_count = 0  # The forks of the present shared process.
        self._losses = 0  # The shared processes lost in a row; see `PROCESSES_MAX`.

    @property
    def _now_ns(self) -> int:
        return self._owner.clock.elapsed_ns

    # Jobs.

    def add(self, entry: ProcessEntry, start: Callable[[Turn], None]) -> None:
        """Calls `start` now or later, when it is the job's turn."""
        entry.waits.for_libraries = True
        self._held.append((entry, start))
        self.advance(arrived=entry)

    def advance(self, arrived: ProcessEntry | None = None) -> None:
        """Takes the steps that are due. The shared process works only while a job waits for it."""
        while self._held:
            entry, start = self._held[0]
            if entry.exit_status is not None:
                self._held.popleft()
                continue
            is_ready = not self._is_off and self._prepare_fork()
            if not (is_ready or self._is_off):
                return
            self._held.popleft()
            entry.waits.for_libraries = False
            start(Turn(self._count_fork(entry) if is_ready else 0, entry is not arrived))

    def _prepare_fork(self) -> bool:
        """Returns whether a job can be forked now, or else works towards that."""
        self._forking = [entry for entry in self._forking if _awaits_fork(entry)]
        if self._process is None:
            self._start_process()
            return False
        if self._reply_due_ns is not None:
            if self._now_ns > self._reply_due_ns:
                self._turn_off("its shared process does not respond")
            return False
        if self._is_learning() and not self._unsent:
            return False
        if self._unsent:
            if not self._forking:  # The fork server would have to wait for the imports.
                self._send_imports(self._process)
            return False
        return len(self._forking) < FORKS_MAX

    def _is_learning(self) -> bool:
        first = self._first_job
        if first is None or self._learns_until_ns is None:
            return False
        has_called = first.bill.models or (first.calls and first.calls.gateway.in_flight)
        if has_called or first.exit_status or self._now_ns > self._learns_until_ns:
            self._learns_until_ns = None
            return False
        return True

    def _count_fork(self, entry: ProcessEntry) -> int:
        assert self._process is not None, "BUG: there is no shared process"
        self._forking.append(entry)
        self._fork_count += 1
        if self._first_job is None:
            self._first_job = entry
            self._extend_learning(QUIET_NS)
        return self._process.pid

    def _extend_learning(self, duration_ns: int) -> None:
        if self._learns_until_ns is not None:
            self._learns_until_ns = self._now_ns + duration_ns

    # The reports of tasks.

    def _read_reports(self) -> None:
        with suppress(OSError):
            for _ in range(_REPORTS_PER_POLL):
                self._on_report(decode_message(self._reports.recv(PACKET_BYTES_MAX // 2)))

    def _on_report(self, report: list[object]) -> None:
        match report:
            case ["importing"]:
                self._extend_learning(IMPORT_NS_MAX)
            case ["unshared"]:
                self._extend_learning(QUIET_NS)
            case ["imported", fields]:
                self._extend_learning(QUIET_NS)
                with suppress(msgspec.ValidationError):
                    self._learn(msgspec.convert(fields, Import))
            case ["ordinary", str(reason)]:
                self._learns_until_ns = None
                self._owner.warn(ordinary_start_warning(reason, is_judge=self._profile.is_judge))
            case ["differs", str(reason)]:
                self._owner.warn(f"--preload let a task import a library again: {reason}")
            case _:
                pass

    def _learn(self, found: Import) -> None:
        if found.name in PATCHING_MODULES:
            self._turn_off(f"{found.name} patches the standard library")
        elif found.name not in self._imports and len(self._imports) < IMPORTS_MAX:
            self._imports[found.name] = found
            self._unsent.append(found)

    # The shared process.

    def _start_process(self) -> None:
        owner, profile = self._owner, self._profile
        directory = profile.directory or str(owner.empty_directory)
        try:
            owner.empty_directory.mkdir(exist_ok=True)
            self._process = SharedProcess(
                owner.forks, profile, self._sandbox, directory, self._now_ns
            )
        except OSError as error:
            self._turn_off(f"its shared process could not start: {error.strerror}")
            return
        owner.selector.register(self._process, selectors.EVENT_READ, self._read_replies)
        self._unsent = deque(self._imports.values())
        self._fork_count = 0
        self._reply_due_ns = self._now_ns + REPLY_NS_MAX

    def _send_imports(self, process: SharedProcess) -> None:
        """Sends the next imports. They fit in a packet, as no import exceeds half of a packet."""
        packet: list[Import] = []
        size_bytes = 0
        while self._unsent and size_bytes < PACKET_BYTES_MAX // 4:
            packet.append(self._unsent.popleft())
            size_bytes += len(msgspec.json.encode(packet[-1]))
        process.send(packet)
        self._reply_due_ns = self._now_ns + REPLY_NS_MAX

    def _read_replies(self) -> None:
        while self._process is not None and (reply := self._process.receive()):
            match reply:
                case ["started", _]:
                    self._send_settings(self._process)
                case ["ready"]:
                    self._reply_due_ns = None
                    self.measure()
                case ["left_out", str(reason), modules]:
                    self._leave_out(reason, modules)
                case ["spoiled", str(reason), modules]:
                    self._leave_out(reason, modules)
                    self._lose_process(reason)
                case ["refused", str(reason)]:
                    self._turn_off(reason)
                case ["outdated"]:
                    self._lose_process("its libraries keep changing")
                case _:
                    self._lose_process("its shared process keeps exiting")

    def _send_settings(self, process: SharedProcess) -> None:
        if not self._sandbox:
            process.send(self._settings(str(self.report_path)))
            return
        try:
            process.send_with_listener(self._settings(SANDBOX_REPORT_PATH), self.fork_path)
        except OSError as error:
            self._turn_off(f"its shared process could not start: {error}")

    def _settings(self, report_path: str) -> Settings:
        return Settings(
            report_path=report_path,
            withheld=sorted(name for name in self._profile.withheld if name.isprintable()),
            has_task_directory=bool(self._profile.directory),
            cores=self._profile.cores,
            left_out=sorted(self._left_out),
            shares_untested=self._profile.shares_untested,
        )

    def _leave_out(self, reason: str, modules: object) -> None:
        names = msgspec.convert(modules, list[str])
        self._left_out.update(names)
        if reason:
            role = "judge" if self._profile.is_judge else "task"
            self._owner.warn(
                f"--preload leaves {names[0]} and its dependents for each {role} to import: "
                f"{reason}"
            )

    def _lose_process(self, reason_to_stop: str) -> None:
        """Ends the shared process. The next job starts another, unless too many were of no use."""
        self._close_process()
        self._losses = 1 if self._fork_count >= PROCESSES_MAX else self._losses + 1
        if self._losses >= PROCESSES_MAX:
            self._turn_off(reason_to_stop)

    def _turn_off(self, reason: str) -> None:
        self._is_off = True
        self._close_process()
        self._owner.warn(ordinary_start_warning(reason, is_judge=self._profile.is_judge))

    def measure(self) -> None:
        """Charges the batch for what the shared process has used since the last call."""
        if self._process is not None:
            self._owner.charge(*self._process.take_usage(self._now_ns))

    def _close_process(self) -> None:
        if self._process is not None:
            self.measure()
            self._owner.selector.unregister(self._process)
            self._process.close()
            self._process = None

    def close(self) -> None:
        self._close_process()
        self._owner.selector.unregister(self._reports)
        self._reports.close()
        self.report_path.unlink(missing_ok=True)
        self.fork_path.unlink(missing_ok=True)


def _awaits_fork(entry: ProcessEntry) -> bool:
    return not (entry.launch.supervisor_pid or entry.exit_status or entry.waits.shortage)
