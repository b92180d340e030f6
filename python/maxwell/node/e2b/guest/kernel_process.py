"""Starts a *kernel*, the process that runs a client's code, and relays its output and events.

A request is one line of JSON. The kernel answers with one line for each event, the first as soon
as it can be interrupted, and then an empty line. Its standard output and error are pipes, so that
they include the output of its children.
"""

from __future__ import annotations

import codecs
import fcntl
import json
import os
import select
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from messages import EventStream

INTERRUPT_INTERVAL_S = 5
INTERRUPTS_MAX = 6
"""A kernel that ignores this many is killed once another execution waits for it."""
_PROGRAM = os.path.join(os.path.dirname(os.path.abspath(__file__)), "kernel.py")
_READ_BYTES = 1 << 16
_F_GETPIPE_SZ = 1032  # fcntl has this name only since Python 3.10.


class KernelProcess:
    """A kernel in its own process group. Only `kill` may be called from a second thread."""

    def __init__(self, cwd: str) -> None:
        self.is_end_requested = False
        self._kill_reason = ""
        with ExitStack() as ours, ExitStack() as theirs:
            requests, self._requests = _pipe(theirs, ours)
            self._events, events = _pipe(ours, theirs)
            stdout, stdout_writer = _pipe(ours, theirs)
            stderr, stderr_writer = _pipe(ours, theirs)
            exited = ExitStack()
            self._exited, _ = _pipe(ours, exited)  # Readable once `_watch` has seen the exit.
            ours.push(exited)
            self._process = subprocess.Popen(  # noqa: S603
                [sys.executable, _PROGRAM, str(requests), str(events)],
                cwd=cwd,
                stdin=subprocess.DEVNULL,
                stdout=stdout_writer,
                stderr=stderr_writer,
                pass_fds=(requests, events),
                start_new_session=True,
            )
            self._descriptors = ours.pop_all()
        self._names = {stdout: "stdout", stderr: "stderr"}
        decoder = codecs.getincrementaldecoder("utf-8")
        self._decoders = {fd: decoder("replace") for fd in self._names}
        self._open = {stdout, stderr, self._events}
        self._line = bytearray()
        for fd in (*self._open, self._requests):
            os.set_blocking(fd, False)
        self._watcher = threading.Thread(target=self._watch, args=(exited,), daemon=True)
        self._watcher.start()

    def execute(
        self, request: dict[str, object], stream: EventStream, is_awaited: Callable[[], bool]
    ) -> bool:
        """Relays a request's events, and returns False if the kernel has ended instead.

        Once the client `has_left` and the code `has_started`, SIGINT is sent at intervals until the
        code stops. `is_awaited` says whether another execution is waiting for this kernel.
        """
        if not self._send(json.dumps(request).encode() + b"\n"):
            self._drain_output(stream)
            return False
        has_started = has_left = False
        interrupts, interrupt_at_s = 0, 0.0
        while True:
            timeout_s = None
            if has_left and has_started:
                if time.monotonic() >= interrupt_at_s:
                    if interrupts >= INTERRUPTS_MAX and is_awaited():
                        self.kill("was killed, because earlier code ignored interrupts")
                    self._signal(signal.SIGINT)
                    interrupts += 1
                    interrupt_at_s = time.monotonic() + INTERRUPT_INTERVAL_S
                timeout_s = max(0, interrupt_at_s - time.monotonic())
            client = {} if has_left else {stream.connection.fileno(): select.POLLRDHUP}
            ready = _poll([*self._open, self._exited], client, timeout_s)
            has_left = has_left or not ready.isdisjoint(client)
            for fd in ready.intersection(self._names):
                self._relay_output(fd, stream)
            if self._events in ready:
                for line in self._read_events():
                    has_started = True
                    self._drain_output(stream)
                    if not line:  # The request is complete.
                        return True
                    stream.send_line(line)
            elif self._exited in ready:
                self._drain_output(stream)
                return False

    def discard_output_until(self, readable: int) -> None:
        """Keeps background threads and processes from blocking between executions."""
        while readable not in (ready := _poll([*self._open, readable], {})):
            for fd in ready:
                self._read(fd)

    def kill(self, reason: str, *, is_requested: bool = False) -> None:
        self._kill_reason = reason
        self.is_end_requested |= is_requested
        self._signal(signal.SIGKILL)

    def close(self) -> None:
        self._signal(signal.SIGKILL)
        self._watcher.join()
        self._process.wait()
        self._descriptors.close()

    def describe_end(self) -> str:
        """Says why a closed kernel ended."""
        status = self._process.returncode
        if self._kill_reason:
            return self._kill_reason
        if status == -signal.SIGKILL:
            return "was killed by SIGKILL, probably because the sandbox ran out of memory"
        if status < 0:
            return f"was killed by signal {-status} ({signal.strsignal(-status)})"
        return f"exited with status {status}"

    def _watch(self, exited: ExitStack) -> None:
        # Children may keep the other pipes open. The kernel is not reaped, which reserves its ID.
        with exited:
            os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOWAIT)

    def _signal(self, number: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, number)

    def _send(self, data: bytes) -> bool:
        rest = memoryview(data)
        while rest:
            if self._exited in _poll([self._exited], {self._requests: select.POLLOUT}):
                return False
            try:
                rest = rest[os.write(self._requests, rest) :]
            except BrokenPipeError:
                return False
        return True

    def _read(self, fd: int) -> bytes:
        try:
            data = os.read(fd, _READ_BYTES)
        except BlockingIOError:
            return b""
        if not data:
            self._open.discard(fd)
        return data

    def _read_events(self) -> list[bytearray]:
        data = self._read(self._events)
        self._line += data
        if b"\n" not in data:
            return []
        *lines, self._line = self._line.split(b"\n")
        return lines

    def _relay_output(self, fd: int, stream: EventStream) -> int:
        data = self._read(fd)
        if text := self._decoders[fd].decode(data):
            stream.send(self._names[fd], text=text, timestamp=time.time_ns())
        return len(data)

    def _drain_output(self, stream: EventStream) -> None:
        """Relays what has been written so far. It ends even if a child keeps writing."""
        for fd in self._names:
            rest = fcntl.fcntl(fd, _F_GETPIPE_SZ)
            while rest > 0 and (size := self._relay_output(fd, stream)):
                rest -= size


def _pipe(reader_owner: ExitStack, writer_owner: ExitStack) -> tuple[int, int]:
    reader, writer = os.pipe()
    reader_owner.callback(os.close, reader)
    writer_owner.callback(os.close, writer)
    return reader, writer


def _poll(
    readers: Iterable[int], others: dict[int, int], timeout_s: float | None = None
) -> set[int]:
    poll = select.poll()
    for fd, events in {**dict.fromkeys(readers, select.POLLIN), **others}.items():
        poll.register(fd, events)
    return {fd for fd, _ in poll.poll(None if timeout_s is None else timeout_s * 1000)}
