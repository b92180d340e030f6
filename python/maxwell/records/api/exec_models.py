"""The requests and events of a command that is executed inside a running job."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from maxwell.records.api.models import Error

HEARTBEAT_S: Final = 5.0
"""The longest silence in an event stream; well below the usual read timeouts of proxies."""
EXIT_TIMEOUT: Final = 124
PID_MAX: Final = (1 << 31) - 1

type _Cells = Annotated[int, msgspec.Meta(ge=1, le=0xFFFF)]


class ExecRequest(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A command to run in a job's sandbox, with the job's user, environment and budget."""

    command: list[str] = []
    """The program and its arguments. No shell interprets them."""
    env: dict[str, str] = {}
    """Variables to add to the job's environment."""
    cwd: str = ""
    """The working directory. A relative path starts at the job's, and `~` at the user's home."""
    input: str = ""
    """The standard input, or its beginning if `stdin` is true."""
    stdin: bool = False
    """Whether standard input stays open for further requests."""
    tty: bool = False
    """Whether the command gets a terminal. All its output then arrives as `stdout`."""
    size: tuple[_Cells, _Cells] = (24, 80)
    """The rows and columns of the terminal."""
    timeout_ms: Annotated[int, msgspec.Meta(ge=1, le=1 << 53)] | None = None
    """The time after which the command is ended."""
    encoding: Literal["text", "base64"] = "text"
    """The encoding of all input and output. `text` replaces output that is not UTF-8."""
    user: str = ""
    """`NAME` or `UID`, optionally with `:GROUP` or `:GID`. Switching needs a VM run as root."""
    detach: bool = False
    """Whether the command outlives this request. Its `input` may then have at most 64 KiB."""
    tag: Annotated[str, msgspec.Meta(max_length=1_024)] = ""
    """A label for a detached command."""
    attach: Annotated[int, msgspec.Meta(ge=1, le=PID_MAX)] | None = None
    """The `pid` of a detached command to follow, instead of starting `command`."""


class ExecCommand(msgspec.Struct, kw_only=True, frozen=True):
    """A detached command that is running, with the settings of its request."""

    pid: int
    """The process ID in the sandbox."""
    command: list[str]
    env: dict[str, str] = {}
    cwd: str = ""
    tag: str = ""
    user: str = ""
    tty: bool = False


class ExecEvent(msgspec.Struct, kw_only=True, omit_defaults=True, frozen=True):
    """One line of a command's stream: `id`, `pid`, then output, and last `exit_code` or `error`.

    An empty object is a heartbeat.
    """

    id: str = ""
    pid: int | None = None
    """The process ID in the sandbox. A command that could not start has none."""
    tty: bool = False
    """Beside `pid`, whether the output is that of a terminal."""
    stdout: str = ""
    stderr: str = ""
    exit_code: int | None = None
    """126 if the command cannot be run, 127 if it is not found, and 128 + N after signal N."""
    timed_out: bool = False
    """Whether `timeout_ms` ended the command; `exit_code` is then 124."""
    error: Error | None = None


class ExecInput(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Input, a terminal size or a signal for a running command."""

    input: str = ""
    """More standard input. The response waits while the command is not reading.

    It is always in base64 if the request names the command by its `pid`.
    """
    close_stdin: bool = False
    size: tuple[_Cells, _Cells] | None = None
    """The new rows and columns of the terminal."""
    signal: Annotated[int, msgspec.Meta(ge=1, le=31)] | None = None
    """The number of a signal for the command's process group."""


class ExecStatus(msgspec.Struct, kw_only=True, frozen=True):
    """The response to `ExecInput`."""

    is_stdin_open: bool
    """Whether the command accepts more input."""
