"""The host's end of a connection to `maxwell-vm-agent exec`, which runs one command in a sandbox.

The frames are those of `maxwell.runtimes.vm.protocol`. The host sends ARGUMENT, VARIABLE and RESIZE
frames, then START (flags; the directory), then DATA and EOF for standard input, RESIZE and SIGNAL.
The agent sends STARTED (the process ID, with the top bit set for a terminal), DATA for the output,
CREDIT and RESET for the input, and finally EXITED (1 if the job is ending, 2 after a timeout) or
REFUSED. Closing the connection before that ends the command, unless it is detached.

OPTIONS comes first if the command needs any. With a `pid`, it selects a detached command instead
of starting one, either to follow it or for one delivery. A delivery ends with SYNC, and is answered
by EXITED with the status 0 if the input is still open.

Input needs credit, so that a signal never waits behind it. The socket slows the output. The job
can control the agent, so nothing that arrives is trusted.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.errors import ConfigError, MaxwellError, NodeError, VmError
from maxwell.runtimes.vm.protocol import (
    EXITED,
    PAYLOAD_BYTES_MAX,
    STDERR,
    STDIN,
    STDOUT,
    WINDOW_BYTES,
    Frame,
    FrameDecoder,
    Kind,
    encode,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.api.exec_models import ExecRequest

COMMAND_BYTES_MAX: Final = 1 << 20
"""The size of all arguments and variables. Linux allows twice this, including the job's own."""
WORDS_MAX: Final = 1 << 16
"""The number of arguments and variables, which bounds the time to encode them."""
_UNSENT_BYTES_MAX: Final = 2 * COMMAND_BYTES_MAX + WINDOW_BYTES
"""The command with its frame headers, and a window of input."""
_READ_BYTES: Final = 8 << 10
"""At most about 900 frames, which bounds the time for which a job can occupy the event loop."""
_MERGED_BYTES_MAX: Final = 64 << 10
_SIZE: Final = struct.Struct("<HH")
_STATUSES: Final = range(-64, 256)
"""Negated signal numbers and exit codes."""
_WANTS_PID: Final = 4
_IS_TERMINAL: Final = 1 << 31
_TIMED_OUT: Final = 2
_USER_LENGTH_MAX: Final = 256
_PROBE: Final = encode(Kind.START, 2)
"""Agents ignore this, but one too old for OPTIONS fails with `_PROBE_FAILURE` and runs nothing."""
_PROBE_FAILURE: Final = b'maxwell: cannot run "": '


class ExecConnection:
    """One command in a sandbox. One task may read while another writes.

    `command` comes from `encode_command`, and hints name `job`. The creator must call `close`.

    Attributes:
        exit_code: the status as a shell reports it, or None if none has arrived.
        is_stdin_open: whether the command accepts more input.
        pid: the process ID in the sandbox, once it has arrived.
        is_terminal: whether the output is that of a terminal.
        has_timed_out: whether the agent ended a detached command at its timeout.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        command: bytes,
        job: str = "JOB",
        user: str = "",
    ) -> None:
        self.exit_code: int | None = None
        self.is_stdin_open = True
        self.pid: int | None = None
        self.is_terminal = False
        self.has_timed_out = False
        self._is_probing = command.startswith(_PROBE)
        self._writer = writer
        self._job, self._user = job, user
        self._output: deque[tuple[int, bytearray]] = deque()
        self._output_bytes = 0
        self._credit_bytes = WINDOW_BYTES  # The input that may be sent before the next CREDIT.
        self._is_closed = False
        self._was_reset = False
        self._error: MaxwellError | None = None
        self._readable = asyncio.Event()
        self._writable = asyncio.Event()
        self._drained = asyncio.Event()  # Lets `_receive` go on once `read` has emptied `_output`.
        self._receiving = asyncio.create_task(self._receive(reader))
        self._send(command)

    async def wait_for_start(self) -> None:
        """Waits until `pid` has arrived, or cannot arrive any more."""
        while self.pid is None and not self._output and not self._is_closed:
            self._readable.clear()
            await self._readable.wait()

    async def read(self) -> tuple[int, bytes] | None:
        """Returns `STDOUT` or `STDERR` and its next bytes, or None once the command has exited.

        Cancelling a call loses no output.

        Raises:
            NodeError: MX2000 if the connection ended without an exit status.
        """
        while not self._output and not self._is_closed:
            self._readable.clear()
            await self._readable.wait()
        if self._output:
            stream, data = self._output.popleft()
            self._output_bytes -= len(data)
            if not self._output:
                self._drained.set()
            return stream, bytes(data)
        if self.exit_code is None:
            raise self._error or NodeError(
                "lost the connection to the job before the command finished",
                hint=f"run `maxwell why {self._job}` to see whether the job has ended or moved",
            )
        return None

    async def write(self, data: bytes) -> None:
        """Sends input as fast as the command reads it. Discards it once the input is closed."""
        sent = 0
        while sent < len(data) and self.is_stdin_open:
            if count := min(len(data) - sent, self._credit_bytes, PAYLOAD_BYTES_MAX):
                self._credit_bytes -= count
                self._send(encode(Kind.DATA, STDIN, data[sent : sent + count]))
                sent += count
            else:
                self._writable.clear()
                await self._writable.wait()

    def close_stdin(self) -> None:
        if self.is_stdin_open:
            self._send(encode(Kind.EOF, STDIN))
            self._end_input()

    def resize(self, rows: int, columns: int) -> None:
        self._send(encode(Kind.RESIZE, 0, _SIZE.pack(rows, columns)))

    def signal(self, number: int) -> None:
        self._send(encode(Kind.SIGNAL, number))

    def end_delivery(self) -> None:
        self._send(encode(Kind.SYNC))

    def close(self) -> None:
        """Disconnects, which ends an attached command. Output that has arrived can be read."""
        self._is_closed = True
        self._receiving.cancel()
        if not self._writer.is_closing():
            self._writer.transport.abort()
        self._end_input()
        self._readable.set()

    async def _receive(self, reader: asyncio.StreamReader) -> None:
        decoder = FrameDecoder()
        try:
            while self.exit_code is None and (data := await reader.read(_READ_BYTES)):
                frames = decoder.feed(data)
                if not all(map(self._accept, frames)):
                    self._fail("sent an unexpected frame")
                    return
                # The bookkeeping of a chunk takes about 128 bytes.
                if self._output_bytes + 128 * len(self._output) >= WINDOW_BYTES:
                    self._drained.clear()
                    await self._drained.wait()
                elif frames:
                    await asyncio.sleep(0)  # `read` does not yield while it has buffered data.
        except VmError:
            self._fail("sent a malformed frame")
        except MaxwellError as error:  # The agent refused, or the job or the grant has ended.
            self._error = error
        except OSError:
            pass  # `read` reports the missing exit status.
        finally:
            self.close()

    def _accept(self, frame: Frame) -> bool:
        """Applies a frame, and returns whether it is valid."""
        kind, stream, payload = frame  # `stream` is a pid in STARTED, and a reason in REFUSED.
        if self.exit_code is not None:
            return False
        is_probing, self._is_probing = self._is_probing, False
        if is_probing and payload.startswith(_PROBE_FAILURE):
            raise ConfigError(
                f"{self._job!r} was started by an earlier release, which lacks this feature",
                code="MX1009",
                hint="submit the job again",
            )
        if kind == Kind.STARTED and self.pid is None and stream & ~_IS_TERMINAL:
            self.pid, self.is_terminal = stream & ~_IS_TERMINAL, stream >= _IS_TERMINAL
            self._readable.set()
        elif kind == Kind.REFUSED and stream < len(refusals := _refusals(self._job, self._user)):
            raise refusals[stream]
        elif kind == Kind.DATA and stream in {STDOUT, STDERR} and payload:
            self._queue_output(stream, payload)
        elif kind == Kind.CREDIT and stream == STDIN and any(payload):
            self._credit_bytes += int.from_bytes(payload, "little")
            self._writable.set()
            return self._credit_bytes <= WINDOW_BYTES
        elif kind == Kind.RESET and stream == STDIN and not self._was_reset:
            self._was_reset = True
            self._end_input()
        elif kind == Kind.EXITED and frame.argument not in {0, _TIMED_OUT}:
            raise NodeError(
                "the command was interrupted because its job is ending",
                hint=f"run `maxwell why {self._job}` for the reason",
            )
        elif kind == Kind.EXITED and (status := EXITED.unpack(payload)[0]) in _STATUSES:
            self.exit_code = status if status >= 0 else 128 - status
            self.has_timed_out = frame.argument == _TIMED_OUT
        else:
            return False
        return True

    def _queue_output(self, stream: int, data: bytes) -> None:
        """Merges small writes, because each chunk costs the node an HTTP event."""
        output = self._output
        if output and output[-1][0] == stream and len(output[-1][1]) < _MERGED_BYTES_MAX:
            output[-1][1].extend(data)
        else:
            output.append((stream, bytearray(data)))
        self._output_bytes += len(data)
        self._readable.set()

    def _send(self, frames: bytes) -> None:
        if self._writer.is_closing():
            return
        self._writer.write(frames)
        if self._writer.transport.get_write_buffer_size() > _UNSENT_BYTES_MAX:
            self._fail("has stopped reading")

    def _end_input(self) -> None:
        self.is_stdin_open = False
        self._writable.set()

    def _fail(self, reason: str) -> None:
        self._error = NodeError(
            f"the agent in the job's sandbox {reason}",
            hint="check whether the job interferes with the `maxwell-vm-agent` process",
        )
        self.exit_code = None
        self.close()


def _refusals(job: str, user: str) -> list[MaxwellError]:
    """Returns the error for each reason in a REFUSED frame."""
    return [
        ConfigError(
            f"unknown user or group {user!r} in {job!r}",
            code="MX1001",
            hint="use a number, or a name from the job's /etc/passwd and /etc/group",
        ),
        ConfigError(
            f"another user is not supported for {job!r}, which is not a VM that runs as root",
            code="MX1009",
            hint="submit it with --vm --user root",
        ),
        NodeError(
            f"no detached command with that process ID is running in {job!r}",
            code="MX2002",
            hint=f"list them with `maxwell exec --list {job}`",
        ),
        NodeError(
            "the command's standard input is closed",
            code="MX2005",
            hint="start the command with `stdin` to keep it open",
        ),
    ]


def encode_selection(pid: int, role: Literal["follow", "send"]) -> bytes:
    """Returns the frames that connect to a detached command."""
    return _options({"pid": pid, "role": role})


def _options(options: dict[str, object]) -> bytes:
    return _PROBE + encode(Kind.OPTIONS, 0, msgspec.json.encode(options))


def encode_command(request: ExecRequest, *, needs_new_agent: bool = False) -> bytes:
    """Returns the frames that start a command.

    Raises:
        ConfigError: MX1006 if Linux could not execute it.
    """
    if not request.command or not request.command[0]:
        raise _invalid("command: no program is given", 'pass a list such as ["ls", "-l"]')
    if len(request.command) + len(request.env) > WORDS_MAX:
        raise _too_large(f"command: more than {WORDS_MAX:,} arguments and variables")
    for name in request.env:
        if not name or "=" in name:
            raise _invalid(f"env: invalid variable name {name[:80]!r}", "use a name without `=`")
    if len(request.user) > _USER_LENGTH_MAX:
        raise _invalid(f"user: more than {_USER_LENGTH_MAX} characters", "use NAME[:GROUP]")
    options: dict[str, object] = {"user": request.user} if request.user else {}
    if request.detach:
        options |= {"detach": True, "tag": request.tag, "timeout_ms": request.timeout_ms}
    # An earlier release's agent has no default for TERM.
    env = {"TERM": "xterm"} | request.env if request.tty and not options else request.env
    arguments = _words("command", request.command)
    variables = _words("env", [f"{name}={value}" for name, value in env.items()])
    (directory,) = _words("cwd", [request.cwd])
    if sum(map(len, arguments + variables)) > COMMAND_BYTES_MAX:
        raise _too_large(f"command: arguments and variables exceed {COMMAND_BYTES_MAX >> 20} MiB")
    frames = [_options(options)] if options or needs_new_agent else []
    frames += [encode(Kind.ARGUMENT, 0, argument) for argument in arguments]
    frames += [encode(Kind.VARIABLE, 0, variable) for variable in variables]
    frames.append(encode(Kind.RESIZE, 0, _SIZE.pack(*request.size)))
    return b"".join(frames) + encode(Kind.START, request.tty | _WANTS_PID, directory)


def _words(field: str, texts: Sequence[str]) -> list[bytes]:
    words = [text.encode(errors="surrogateescape") for text in texts]
    if any(b"\0" in word for word in words):
        raise _invalid(f"{field}: contains a NUL character", "pass binary data as standard input")
    if any(len(word) >= PAYLOAD_BYTES_MAX for word in words):
        raise _too_large(f"{field}: a value has {PAYLOAD_BYTES_MAX >> 10} KiB or more")
    return words


def _too_large(message: str) -> ConfigError:
    return _invalid(message, "pass large data as standard input or in a file")


def _invalid(message: str, hint: str) -> ConfigError:
    return ConfigError(message, code="MX1006", hint=hint)
