"""Builds the requests and decodes the events of `exec` for the synchronous and asyncio clients."""

from __future__ import annotations

import math
import os
from binascii import a2b_base64, b2a_base64
from io import BytesIO
from typing import TYPE_CHECKING, Final, TypedDict

import msgspec

from maxwell.client import requests
from maxwell.errors import ConfigError, NodeError, error_of
from maxwell.records.api.exec_models import (
    ExecCommand,
    ExecEvent,
    ExecInput,
    ExecRequest,
    ExecStatus,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from maxwell.records.api.node_address import Address

INPUT_BYTES_MAX: Final = 512 << 10
"""The input in one request. In base64, it stays below the 1 MiB at which aiohttp warns."""
SILENCE_MAX_S: Final = 300.0
"""A node waits at most 240 s for a job to start, and then sends heartbeats."""
NOT_RUNNING: Final = "MX2002"
"""The error for input after the command's end. The event stream reports how the command ended."""
_STDOUT, _STDERR = 1, 2


class ExecResult(msgspec.Struct, frozen=True):
    """The result of a command that ran inside a job.

    Attributes:
        exit_code: 126 if the command cannot be run, 127 if it is not found, and 128 + N after
            signal N.
        stdout: the standard output.
        stderr: the standard error.
        timed_out: whether the timeout ended the command; `exit_code` is then 124.
    """

    exit_code: int
    stdout: bytes
    stderr: bytes
    timed_out: bool = False

    @property
    def returncode(self) -> int:
        """The exit code, under the name that `subprocess` uses."""
        return self.exit_code


class ExecOptions(TypedDict, total=False):
    """The settings of a command, as in `ExecRequest`. The timeout is in seconds."""

    env: Mapping[str, str] | None
    cwd: str | os.PathLike[str] | None
    timeout: float | None
    user: str | None
    detach: bool
    tag: str


def start_body(
    command: str | Sequence[str] | int,
    options: ExecOptions,
    *,
    stdin: bool,
    tty: bool,
    size: tuple[int, int] | None,
) -> bytes:
    """Encodes the request that starts a command. A string runs in `/bin/sh`.

    A number selects a detached command to follow.
    """
    if unknown := options.keys() - ExecOptions.__optional_keys__:
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    if isinstance(command, int):
        return msgspec.json.encode(ExecRequest(attach=command, encoding="base64"))
    timeout = options.get("timeout")
    if timeout is not None and not 0 < timeout < math.inf:
        raise ConfigError(
            f"timeout: expected a positive number of seconds, found {timeout!r}",
            code="MX1006",
            hint="use None for no timeout",
        )
    words = ["/bin/sh", "-c", command] if isinstance(command, str) else command
    request = ExecRequest(
        command=[os.fsdecode(word) for word in words],
        env=dict(options.get("env") or {}),
        cwd=os.fspath(options.get("cwd") or ""),
        stdin=stdin,
        tty=tty,
        timeout_ms=None if timeout is None else math.ceil(timeout * 1_000),
        encoding="base64",
        user=options.get("user") or "",
        detach=options.get("detach", False),
        tag=options.get("tag", ""),
    )
    request.size = size or request.size
    try:
        return msgspec.json.encode(request)
    except UnicodeEncodeError as error:
        raise ConfigError(
            f"an argument, variable or directory is not valid UTF-8: {error.object[:80]!r}",
            code="MX1004",
            hint="pass binary data as standard input",
        ) from None


def list_request(job: str) -> requests.ApiRequest[list[ExecCommand]]:
    path = requests.process_path(job, "/exec")
    return requests.ApiRequest("GET", path, list[ExecCommand], is_long_poll=True)


def split_input(data: bytes | str) -> Iterator[ExecInput]:
    view = memoryview(data.encode() if isinstance(data, str) else data)
    for start in range(0, len(view), INPUT_BYTES_MAX):
        block = view[start : start + INPUT_BYTES_MAX]
        yield ExecInput(input=b2a_base64(block, newline=False).decode())


class ExecState:
    """Follows the event stream of one command. Call `feed` before `request`, which needs its ID."""

    def __init__(self, address: Address, job: str) -> None:
        self._address = address
        self._job = job
        self._id = ""
        self.pid: int | None = None
        self.exit_code: int | None = None
        self.timed_out = False

    def feed(self, line: bytes) -> tuple[int, bytes] | None:
        """Applies a line of the stream, which is empty at its end, and returns any output.

        Raises:
            MaxwellError: the stream reports an error, or has ended without an exit status.
        """
        try:
            event = requests.decoder_of(ExecEvent).decode(line)
            data = a2b_base64(event.stdout or event.stderr)
        except msgspec.DecodeError, ValueError:
            detail = "the command's exit status did not arrive"
            raise requests.connection_error(self._address, detail) from None
        if event.error is not None:
            raise error_of(event.error.code, event.error.message, hint=event.error.hint)
        self._id, self.pid = self._id or event.id, self.pid or event.pid
        self.exit_code, self.timed_out = event.exit_code, event.timed_out
        return (_STDOUT if event.stdout else _STDERR, data) if data else None

    def request(self, body: ExecInput) -> requests.ApiRequest[ExecStatus]:
        path = requests.process_path(self._job, f"/exec/{self._id}")
        content = msgspec.json.encode(body)
        return requests.ApiRequest(
            "POST", path, ExecStatus, content, is_long_poll=True, is_idempotent=False
        )


class ExecOutput:
    """Collects output up to a limit, since the job decides how much there is."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._stdout, self._stderr = BytesIO(), BytesIO()

    def add(self, stream: int, data: bytes) -> None:
        (self._stdout if stream == _STDOUT else self._stderr).write(data)
        if self._stdout.tell() + self._stderr.tell() > self._bytes_max:
            raise NodeError(
                f"the command's output exceeds bytes_max ({self._bytes_max:,})",
                code="MX2022",
                hint="raise bytes_max, or use exec_stream",
            )

    def result(self, exit_code: int | None, *, timed_out: bool) -> ExecResult:
        assert exit_code is not None, "BUG: the output ended without an exit status"
        return ExecResult(exit_code, self._stdout.getvalue(), self._stderr.getvalue(), timed_out)


def start_failure(command: str | Sequence[str], state: ExecState, text: bytes) -> Exception:
    """Returns the error for a detached command that has ended without a process ID."""
    from subprocess import CalledProcessError

    error = CalledProcessError(state.exit_code or 1, command, b"", text)
    error.add_note(text.decode(errors="replace"))
    return error


def require_success(command: str | Sequence[str], result: ExecResult) -> None:
    if result.exit_code:
        from subprocess import CalledProcessError

        error = CalledProcessError(result.exit_code, command, result.stdout, result.stderr)
        if result.stderr:
            error.add_note(result.stderr[-2_000:].decode(errors="replace"))
        raise error
