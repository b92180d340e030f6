"""Writes the status to the screen and to serial ports without ever blocking."""

from __future__ import annotations

import os
import re
import termios
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

SCREEN: Final = Path("/dev/tty1")
ACTIVE_CONSOLES: Final = Path("/sys/class/tty/console/active")
SEEN_MESSAGES_MAX: Final = 20
_DEFAULT_SIZE: Final = os.terminal_size((80, 25))
_HOME, _CLEAR_LINE, _CLEAR_BELOW, _HIDE_CURSOR = "\x1b[H", "\x1b[K", "\x1b[J", "\x1b[?25l"


class Terminal:
    """A terminal device that does not echo. Output that does not fit its buffer is dropped.

    Args:
        speed: a `termios` baud rate, for a port that the kernel has not set up as a console.

    Raises:
        OSError: the device cannot be opened.
    """

    def __init__(self, path: Path, speed: int | None = None) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            modes = termios.tcgetattr(self._descriptor)  # iflag, oflag, cflag, lflag and speeds
            modes[0] = modes[0] & ~termios.IXON | termios.ICRNL  # Ctrl-S must not stop output.
            modes[1] |= termios.OPOST | termios.ONLCR
            modes[2] |= termios.CLOCAL | termios.CREAD
            modes[3] = termios.ICANON
            if speed is not None:
                modes[4] = modes[5] = speed
            termios.tcsetattr(self._descriptor, termios.TCSANOW, modes)
        except termios.error as error:  # A serial port without hardware.
            self.close()
            raise OSError(*error.args) from error

    def fileno(self) -> int:
        return self._descriptor

    def close(self) -> None:
        os.close(self._descriptor)

    def _write(self, text: str) -> bool:
        """Returns whether all of the text was written."""
        data = text.encode(errors="replace")
        try:
            return os.write(self._descriptor, data) == len(data)
        except OSError:
            return False


class Screen(Terminal):
    """A virtual terminal that is redrawn in place."""

    def show(self, status: Sequence[str], messages: Sequence[str]) -> None:
        """Draws the status, followed by as many of the latest messages as fit."""
        size = _DEFAULT_SIZE
        with suppress(OSError):
            size = os.get_terminal_size(self.fileno())
        # Leave the last column and row empty, so that the terminal neither wraps nor scrolls.
        width, height = max(size.columns or 80, 2) - 1, (size.lines or 25) - 1
        rows = [*_wrap(status, width), ""][:height]
        if len(rows) < height:
            rows += _wrap(messages, width)[len(rows) - height :]
        body = "".join(f"{row}{_CLEAR_LINE}\n" for row in rows)
        self._write(f"{_HIDE_CURSOR}{_HOME}{body}{_CLEAR_BELOW}")


class SerialPort(Terminal):
    """A serial console, whose output is often logged. It prints only what has changed."""

    def __init__(self, path: Path, speed: int | None = None) -> None:
        super().__init__(path, speed)
        self._status: Sequence[str] = ()
        self._seen: deque[str] = deque(maxlen=SEEN_MESSAGES_MAX)

    def show(self, status: Sequence[str], messages: Sequence[str]) -> None:
        """Prints the new messages, and the status if it has changed or Enter was pressed."""
        for message in messages:
            if message not in self._seen and self._write(f"{message}\n"):
                self._seen.append(message)
        with suppress(OSError):
            if os.read(self.fileno(), 4_096):
                self._status = ()
                termios.tcflush(self.fileno(), termios.TCIFLUSH)
        if status != self._status and self._write("\n".join(["", *status, "", ""])):
            self._status = status


def serial_devices() -> list[Path]:
    """Returns the kernel's consoles, except the virtual terminals."""
    names = ACTIVE_CONSOLES.read_text("ascii").split()
    return [Path("/dev", name) for name in names if not re.fullmatch(r"tty\d+", name)]


def _wrap(lines: Sequence[str], width: int) -> list[str]:
    return [line[start : start + width] for line in lines for start in range(0, len(line), width)]
