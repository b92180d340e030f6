"""The engine's handle to a worker process (cell) and its control socket."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import msgspec

from maxwell import _native
from maxwell.engine.core.energy_attribution import CellTotals
from maxwell.engine.core.worker_protocol import (
    MESSAGES_PER_FRAME_MAX,
    EpochReport,
    FrameReader,
    Message,
    encode_frame,
)
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

_MAIN: Final = Path(__file__).with_name("main.py")
_READ_BYTES: Final = 1 << 20
RECEIVE_BYTES_MAX: Final = 8 << 20
"""Read limit per cell and event-loop iteration, equal to four full-size reports."""
SEND_BACKLOG_BYTES_MAX: Final = 256 << 20
"""A cell is considered dead once its send backlog exceeds this size."""
_FRAME_DATA_BYTES: Final = 8 << 20
"""Payload limit for one frame, leaving room for one more response."""
STOP_TIMEOUT_S: Final = 10.0
"""Timeout for a cell to exit after its final report."""
RESTARTS_MAX: Final = 16
"""Maximum number of restarts of a cell within `RESTART_WINDOW_NS`."""
RESTART_WINDOW_NS: Final = 3_600_000_000_000
"""Window for the cell restart limit. The node continues without a cell that exceeds it."""


class Cell:
    """Starts a worker process, exchanges messages with it and detects its exit.

    Messages go out by `queue` and then `flush`, and reports come in by `receive` and then
    `take_reports`. Once `is_open` is false, the pool calls `reap`, `try_restart` and `restart`.

    Args:
        config: the initial configuration message.
        stdin: the socket over which the cell requests a guest's standard input, if any.
        fds: descriptors that the cell inherits under the same numbers, also after a restart.
        on_output: called with the cell when it has something to `flush`.
    """

    def __init__(
        self,
        number: int,
        config: Message,
        environ: Mapping[str, str],
        *,
        stdin: socket.socket | None = None,
        fds: Sequence[int] = (),
        on_output: Callable[[Cell], None] = lambda _: None,
    ) -> None:
        self._on_output = on_output
        self.number = number
        self.restarts = 0
        self.reports: list[EpochReport] = []
        self.last_report: EpochReport | None = None
        self._config = config
        self._environ = dict(environ)
        self._stdin = stdin
        self._fds = fds
        self._previous_totals = CellTotals()
        self._crash_times_ns: deque[int] = deque(maxlen=RESTARTS_MAX)
        self._start()

    def _start(self) -> None:
        parent_socket, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        with child_socket:
            self._process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                [
                    *(sys.executable, "-S", "-P", str(_MAIN), "maxwell.engine.cells.main"),
                    *(str(child_socket.fileno()), str(_native.__file__)),
                    "commands" if self.runs_commands else "guests",
                ],
                pass_fds=(child_socket.fileno(), *self._fds),
                stdin=subprocess.DEVNULL if self._stdin is None else self._stdin.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                env=self._environ,
                process_group=0,  # Stay in this session; see `maxwell.engine.runner.job_control`.
            )
        self._connect(parent_socket)
        self._outgoing += encode_frame(self._config)
        self.retry_send()
        self._on_output(self)

    def _connect(self, parent_socket: socket.socket) -> None:
        parent_socket.setblocking(False)
        self._socket = parent_socket
        self._reader = FrameReader()
        self._outgoing = bytearray()
        self._queued: list[Message] = []
        self.is_open = True
        self.is_abandoned = False
        """Whether the cell has exceeded its restart limit."""
        self.failure: str | None = None

    @property
    def core(self) -> int | None:
        """The CPU core that the cell is pinned to, or None."""
        core = self._config.get("core")
        return core if isinstance(core, int) else None

    @property
    def runs_commands(self) -> bool:
        """Whether this is the command cell, which follows the per-core cells."""
        market = cast("dict[str, list[object]] | None", self._config.get("market"))
        return market is not None and self.number == len(market["cores"])

    @property
    def pid(self) -> int:
        return self._process.pid

    def fileno(self) -> int:
        """Returns the control socket's descriptor, for `select`."""
        return self._socket.fileno()

    @property
    def wants_write(self) -> bool:
        return bool(self._outgoing)

    def queue(self, message: Message) -> None:
        self._queued.append(message)
        self._on_output(self)

    def flush(self) -> None:
        """Encodes the queued messages into frames and sends them."""
        queued, self._queued = self._queued, []
        for batch in batches_of(queued):
            self._outgoing += encode_frame(batch)
        self.retry_send()

    def retry_send(self) -> None:
        """Sends as much of the send buffer as the socket takes."""
        while self._outgoing and self.is_open:
            try:
                sent = self._socket.send(self._outgoing)
            except BlockingIOError:
                break
            except OSError:  # The cell has exited. Its earlier reports can still be read until EOF.
                self._outgoing.clear()
            else:
                del self._outgoing[:sent]
        if len(self._outgoing) > SEND_BACKLOG_BYTES_MAX:
            self.failure = "it does not read its messages"
            self.is_open = False

    def receive(self) -> None:
        """Reads available reports into `reports`, and clears `is_open` at EOF.

        Reads at most `RECEIVE_BYTES_MAX` per call so that other cells are not starved.
        """
        remaining = RECEIVE_BYTES_MAX
        while self.is_open and remaining > 0:
            try:
                data = self._socket.recv(_READ_BYTES)
            except BlockingIOError:
                return
            except OSError:
                data = b""
            if not data:
                self.is_open = False
                return
            remaining -= len(data)
            try:
                reports = self._reader.feed(data)
            except ValueError as error:
                self.failure = f"it sent {error}"
                self.is_open = False
                return
            if reports:
                self.last_report = reports[-1]
                self.reports += reports

    def take_reports(self) -> list[EpochReport]:
        """Returns and clears the reports received since the last call."""
        reports, self.reports = self.reports, []
        return reports

    def totals(self) -> CellTotals:
        """Returns the cell's CPU time counters, summed across restarts."""
        latest = self.last_report
        previous = self._previous_totals
        if latest is None:
            return msgspec.structs.replace(previous)
        return CellTotals(
            cpu_ns=previous.cpu_ns + latest.cpu_ns,
            startup_cpu_ns=previous.startup_cpu_ns + latest.startup_cpu_ns,
            slice_ns=previous.slice_ns + latest.slice_ns,
            overhead_ns=previous.overhead_ns + latest.overhead_ns,
            idle_ns=previous.idle_ns + latest.idle_ns,
            stolen_ns=previous.stolen_ns + latest.stolen_ns,
            slices=previous.slices + latest.slices,
        )

    def reap(self) -> str:
        """Reaps the cell, killing it after `STOP_TIMEOUT_S`, and describes its exit."""
        self._socket.close()
        self.is_open = False
        try:
            _, stderr = self._process.communicate(timeout=STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            _, stderr = self._process.communicate()
        status = self._process.returncode
        last_line = stderr.decode("utf-8", "replace").strip().rpartition("\n")[2]
        exit_reason = (
            f"killed by {_signal_name(-status)}" if status < 0 else f"exited with {status}"
        )
        parts = [exit_reason, self.failure, last_line or None]
        return "; ".join(part for part in parts if part)

    def kill(self) -> None:
        self._process.kill()

    def send_signal(self, number: int) -> None:
        """Sends a signal to the worker process unless it has been reaped."""
        if number == signal.SIGSTOP and self.runs_commands:
            number = signal.SIGTSTP  # It must freeze the commands before it stops.
        if self._process.returncode is None:
            # Avoid `Popen`, which could reap the process before its CPU time is read.
            os.kill(self.pid, number)

    def wait_without_reaping(self, *, timeout_s: float) -> bool:
        """Waits for the cell to exit without reaping it; returns False on timeout."""
        deadline = SYSTEM_CLOCK.monotonic_s() + timeout_s
        while SYSTEM_CLOCK.monotonic_s() < deadline:
            flags = os.WEXITED | os.WNOWAIT | os.WNOHANG
            try:
                if os.waitid(os.P_PID, self.pid, flags) is not None:
                    return True
            except ChildProcessError:  # The embedding program ignores SIGCHLD.
                return True
            SYSTEM_CLOCK.sleep(0.001)
        return False

    def try_restart(self, now_ns: int) -> bool:
        """Records a crash and returns whether the cell is within its restart limit."""
        within_limit = (
            len(self._crash_times_ns) < RESTARTS_MAX
            or now_ns - self._crash_times_ns[0] > RESTART_WINDOW_NS
        )
        self._crash_times_ns.append(now_ns)
        return within_limit

    def restart(self, *, start_ns: int, start_monotonic_ns: int | None) -> None:
        """Starts a replacement subprocess, preserving the cell's counters and clock.

        Args:
            start_ns: the current time on the run's clock.
            start_monotonic_ns: the corresponding monotonic time; None for virtual time.
        """
        clock: Message = {"start_ns": start_ns, "start_monotonic_ns": start_monotonic_ns}
        self._config = {**self._config, **clock}
        self._previous_totals = self.totals()
        self.last_report = None
        self.reports = []
        self.restarts += 1
        self._start()


def batches_of(messages: list[Message]) -> Iterator[list[Message]]:
    """Splits messages into batches limited by count and payload size."""
    batch: list[Message] = []
    payload_bytes = 0
    for message in messages:
        data = message.get("data")
        size = len(data) if isinstance(data, bytes) else 0
        if batch and (
            len(batch) == MESSAGES_PER_FRAME_MAX or payload_bytes + size > _FRAME_DATA_BYTES
        ):
            yield batch
            batch, payload_bytes = [], 0
        payload_bytes += size
        batch.append(message)
    if batch:
        yield batch


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
