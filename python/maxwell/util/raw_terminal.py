"""Raw mode and window size of the terminal that a sandbox's pseudoterminal is attached to."""

from __future__ import annotations

import os
import termios
import tty
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Generator


@contextmanager
def raw_terminal(descriptor: int = 0) -> Generator[None]:
    """Passes every key through unchanged, including Ctrl-C, and restores the settings afterwards.

    Does nothing if `descriptor` is not a terminal. The caller must handle SIGTERM and SIGHUP,
    which would otherwise end the process in raw mode.
    """
    if not os.isatty(descriptor):
        yield
        return
    # A background job stops here, instead of saving the settings of its shell's line editor.
    termios.tcdrain(descriptor)
    settings = termios.tcgetattr(descriptor)
    try:
        tty.setraw(descriptor, termios.TCSANOW)  # Keeps the keys that were typed ahead.
        yield
    finally:
        with suppress(termios.error):  # The terminal has hung up.
            termios.tcsetattr(descriptor, termios.TCSANOW, settings)


def window_size() -> tuple[int, int] | None:
    """Returns the rows and columns of the first standard stream that has a size."""
    for descriptor in range(3):
        with suppress(OSError):
            columns, rows = os.get_terminal_size(descriptor)
            if rows and columns:
                return rows, columns
    return None
