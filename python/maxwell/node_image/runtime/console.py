"""`maxwell-console.service`: keeps the node's status current on the screen and serial console."""

from __future__ import annotations

import os
import subprocess
import sys
import termios
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Final

from maxwell.node_image.runtime.layout import Layout
from maxwell.node_image.runtime.status import StatusPoller
from maxwell.node_image.runtime.status_text import printable, status_lines
from maxwell.node_image.runtime.terminals import SCREEN, Screen, SerialPort, serial_devices

STARTING_POLL_S: Final = 1
POLL_S: Final = 5
MESSAGES_MAX: Final = 8
"""Messages kept per poll, which bounds what a noisy daemon can print on a serial console."""
_PIPE_BYTES: Final = 1 << 16
_JOURNAL: Final = (
    "/usr/bin/journalctl", "--follow", "--quiet", "--output=cat", f"--lines={MESSAGES_MAX}",
    "--boot", "--identifier=maxwell",
)  # fmt: skip


class MessageTail:
    """The daemon's latest log messages, read from a pipe."""

    def __init__(self, descriptor: int) -> None:
        os.set_blocking(descriptor, False)
        self._descriptor = descriptor
        self._partial = b""
        self._messages: deque[str] = deque(maxlen=MESSAGES_MAX)

    def latest(self) -> list[str]:
        """Returns the latest distinct messages, with a prefix that no status line has."""
        with suppress(BlockingIOError):
            *lines, rest = (self._partial + os.read(self._descriptor, _PIPE_BYTES)).split(b"\n")
            self._partial = rest[:_PIPE_BYTES]
            for line in filter(None, lines[-MESSAGES_MAX:]):
                text = line.decode(errors="replace").removeprefix("maxwell: ")
                message = printable(f"log: {text}")
                if message in self._messages:
                    self._messages.remove(message)
                self._messages.append(message)
        return list(self._messages)


def main() -> int:
    """Refreshes the terminals until the journal reader exits. systemd then restarts both."""
    screens: list[Screen] = []
    ports: list[SerialPort] = []
    with suppress(OSError):
        screens.append(Screen(SCREEN))
    devices = serial_devices()
    for device in devices:
        with suppress(OSError):
            ports.append(SerialPort(device))
    poller = StatusPoller(Layout())
    journal = subprocess.Popen(_JOURNAL, stdout=subprocess.PIPE)  # noqa: S603 - a fixed command
    assert journal.stdout is not None
    tail = MessageTail(journal.stdout.fileno())
    while True:
        status = poller.poll()
        if status.host and (device := Path("/dev", status.host.console)) not in devices:
            devices.append(device)
            try:
                ports.append(SerialPort(device, termios.B115200))
            except OSError as error:
                sys.stderr.write(f"failed to open {device}: {error.strerror}\n")
        messages = tail.latest()
        # Redraw the screen every time, because kernel and systemd messages overwrite it.
        for screen in screens:
            screen.show(status_lines(status, with_usage=True), messages)
        for port in ports:
            port.show(status_lines(status, with_usage=False), messages)
        if journal.poll() is not None:
            return 1
        time.sleep(STARTING_POLL_S if status.state == "starting" else POLL_S)


if __name__ == "__main__":
    sys.exit(main())
