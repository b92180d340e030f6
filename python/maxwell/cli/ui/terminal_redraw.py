"""Redraws a block of terminal lines in place without flicker.

Each frame is a single write wrapped in synchronised-output escape sequences, which terminals
without support ignore. Lines are overwritten first, and only their remainder is erased.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.util import fdio

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

BEGIN: Final = "\x1b[?2026h"
END: Final = "\x1b[?2026l"
HIDE_CURSOR: Final = "\x1b[?25l"
SHOW_CURSOR: Final = "\x1b[?25h"
ERASE_REST: Final = "\x1b[K"
ERASE_BELOW: Final = "\x1b[J"


class Screen:
    """Redraws frames in place on a terminal console."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._drawn_lines = 0

    def draw(self, renderable: RenderableType) -> None:
        """Replaces the previous frame, clipped to the terminal height.

        Does nothing while this process is a background job.
        """
        from rich.text import Text

        if self._is_background():
            return
        width, height = self._console.size
        with self._console.capture() as capture:
            self._console.print(renderable, no_wrap=True, overflow="ellipsis")
        lines = capture.get().splitlines()[: max(1, height - 1)]
        # Erasing at the end of a full-width line would delete its last character.
        ended = [
            line + (ERASE_REST if Text.from_ansi(line).cell_len < width else "") for line in lines
        ]
        first = HIDE_CURSOR if self._drawn_lines == 0 else ""
        self._write(BEGIN + first + self._home() + "\r\n".join(ended) + ERASE_BELOW + END)
        self._drawn_lines = max(1, len(lines))

    def clear(self) -> None:
        """Erases the last frame and restores the cursor."""
        if self._drawn_lines:
            self._write(self._home() + ERASE_BELOW + SHOW_CURSOR)
            self._drawn_lines = 0

    def _is_background(self) -> bool:
        try:
            return os.tcgetpgrp(self._console.file.fileno()) != os.getpgrp()
        except OSError:  # Not the controlling terminal.
            return False

    def _home(self) -> str:
        """Returns the escape sequence that moves the cursor to the frame's start."""
        up = self._drawn_lines - 1
        return f"\r\x1b[{up}A" if up > 0 else "\r"

    def _write(self, text: str) -> None:
        """Writes directly to the descriptor so that buffering cannot split a frame."""
        file = self._console.file
        file.flush()
        with suppress(OSError):  # The terminal was closed; the run is settled nevertheless.
            fdio.write_all(file.fileno(), text.encode(self._console.encoding, errors="replace"))
