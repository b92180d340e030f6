# Generated from exec_aio.py by tools/generate_sync_client.py. Do not edit.
"""Runs a command inside a job, with the synchronous client."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from maxwell.client import exec_protocol, requests
from maxwell.client.transport_sync import line_reader, read_while_writing
from maxwell.errors import NodeError
from maxwell.records.api.exec_models import ExecInput

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Iterator, Sequence
    from http.client import HTTPResponse
    from typing import Unpack

    from maxwell.client.exec_protocol import ExecOptions, ExecResult
    from maxwell.client.sync import SyncNode


class SyncExec:
    """A command inside a job. Iterating yields `(1, stdout)` and `(2, stderr)` until it exits.

    Other threads may send input and signals meanwhile. Both are ignored after the exit.
    """

    def __init__(self, node: SyncNode, name: str, response: HTTPResponse) -> None:
        self._node = node
        self._state = exec_protocol.ExecState(node.address, name)
        self._read_line = line_reader(response)
        self._input_error: Exception | None = None

    @property
    def exit_code(self) -> int | None:
        """The exit status; None until all output has been read."""
        return self._state.exit_code

    @property
    def timed_out(self) -> bool:
        """Whether the timeout ended the command."""
        return self._state.timed_out

    def __iter__(self) -> Iterator[tuple[int, bytes]]:
        while self.exit_code is None:
            if self._input_error is not None:
                raise self._input_error
            if output := self._read_event():
                yield output

    def _wait_for_pid(self, command: str | Sequence[str]) -> int:
        text = b""
        while self._state.pid is None:
            if self.exit_code is not None:
                raise exec_protocol.start_failure(command, self._state, text)
            if output := self._read_event():
                text = output[1]
        return self._state.pid

    def write(self, data: bytes | str) -> bool:
        """Sends input, and returns whether the command accepts more. Requires `stdin=True`.

        As with a pipe, this waits for the command, which may be waiting for its output to be read.
        """
        return all(self._send(body) for body in exec_protocol.split_input(data))

    def feed(self, chunks: Iterable[bytes | str]) -> None:
        """Sends all input, and closes it. A failure is also raised to whoever reads the output."""
        try:
            for chunk in chunks:
                if not self.write(chunk):
                    return
            self.close_stdin()
        except Exception as error:
            self._input_error = error
            raise

    def close_stdin(self) -> None:
        """Ends the input. A terminal receives Ctrl-D."""
        self._send(ExecInput(close_stdin=True))

    def resize(self, rows: int, columns: int) -> None:
        """Changes the size of the command's terminal."""
        self._send(ExecInput(size=(rows, columns)))

    def signal(self, number: int) -> None:
        """Sends a signal to the command's process group."""
        self._send(ExecInput(signal=number))

    def _send(self, body: ExecInput) -> bool:
        try:
            return (self._node.ask(self._state.request(body))).is_stdin_open
        except NodeError as error:
            if error.code != exec_protocol.NOT_RUNNING:
                raise
            return False

    def _read_event(self) -> tuple[int, bytes] | None:
        return self._state.feed(self._read_line())


@contextmanager
def stream(
    node: SyncNode,
    name: str,
    command: str | Sequence[str] | int,
    *,
    stdin: bool = False,
    tty: bool = False,
    size: tuple[int, int] | None = None,
    **options: Unpack[ExecOptions],
) -> Generator[SyncExec]:
    """Starts a command, or follows one by its process ID. Leaving ends it unless it is detached."""
    body = exec_protocol.start_body(command, options, stdin=stdin, tty=tty, size=size)
    path = requests.process_path(name, "/exec")
    with node.opened("POST", path, body, silence_max_s=exec_protocol.SILENCE_MAX_S) as response:
        running = SyncExec(node, name, response)
        # The first event has the command's ID, which input and signals need.
        running._read_event()  # pyright: ignore[reportPrivateUsage]
        yield running


def detach(
    node: SyncNode,
    name: str,
    command: str | Sequence[str],
    *,
    stdin: bool = False,
    tty: bool = False,
    **options: Unpack[ExecOptions],
) -> int:
    """Starts a command that outlives the client, and returns its process ID."""
    options["detach"] = True
    with stream(node, name, command, stdin=stdin, tty=tty, **options) as running:
        return running._wait_for_pid(command)  # pyright: ignore[reportPrivateUsage]


def collect(running: SyncExec, data: bytes | str | None, bytes_max: int) -> ExecResult:
    """Sends any input to a command, and collects its output until it exits."""
    output = exec_protocol.ExecOutput(bytes_max)

    def read() -> None:
        for part in running:
            output.add(*part)

    read_while_writing(read, partial(running.feed, [data]) if data else None)
    return output.result(running.exit_code, timed_out=running.timed_out)
