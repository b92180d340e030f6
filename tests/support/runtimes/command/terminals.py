"""Drives an interactive shell through a pseudo-terminal."""

from __future__ import annotations

import fcntl
import os
import struct
import subprocess
import sys
import termios
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Self

from maxwell.util.fdio import wait_readable
from support.program import CODE, HANG_S, environment

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

CTRL_C: Final = b"\x03"
CTRL_D: Final = b"\x04"
CTRL_Z: Final = b"\x1a"
ROWS, COLUMNS = 37, 113


class Terminal:
    """Bash in a pseudo-terminal, with `maxwell` defined and extra environment variables."""

    def __init__(self, directory: Path, variables: Mapping[str, str]) -> None:
        self._pty, child_pty = os.openpty()
        fcntl.ioctl(child_pty, termios.TIOCSWINSZ, struct.pack("HHHH", ROWS, COLUMNS, 0, 0))
        (directory / "rc").write_text(
            f"PS1='ready> '\nmaxwell() {{ {sys.executable} -c '{CODE}' \"$@\"; }}\n"
        )
        self._child = subprocess.Popen(
            ["setsid", "--ctty", "bash", "--noprofile", "--rcfile", "rc", "-i"],
            cwd=directory,
            env=environment({"TERM": "xterm", **variables}),
            stdin=child_pty,
            stdout=child_pty,
            stderr=child_pty,
        )
        os.close(child_pty)
        self._text = ""
        self.read_until("ready> ")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._pty)  # Hang up, like closing the window.
        self._child.wait(HANG_S)

    @property
    def returncode(self) -> int | None:
        """The status of the session leader, once the terminal is closed."""
        return self._child.returncode

    def write(self, data: bytes) -> None:
        """Sends keyboard input."""
        os.write(self._pty, data)

    def resize(self, rows: int, columns: int) -> None:
        """Resizes the terminal window."""
        fcntl.ioctl(self._pty, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def run(self, line: str) -> str:
        """Runs a command line and returns its output."""
        self.write(line.encode() + b"\n")
        return self.read_until("ready> ")

    def read_until(self, end: str) -> str:
        """Consumes and returns the output up to `end`."""
        deadline = time.monotonic() + HANG_S
        while end not in self._text:
            remaining_s = deadline - time.monotonic()
            assert remaining_s > 0, f"not shown: {end!r} in {self._text!r}"
            if wait_readable(self._pty, timeout_s=remaining_s):
                with suppress(OSError):
                    self._text += os.read(self._pty, 65_536).decode()
        output, _, self._text = self._text.partition(end)
        return output
