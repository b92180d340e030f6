"""Job control: suspends and resumes child processes on Ctrl-Z and `fg`.

The terminal signals only the foreground process group. The workers (cells) and the inference prover
run in separate groups to shield them from Ctrl-C, so without this module they would keep running
and spending after Ctrl-Z. They share this process's session, so if this process is killed while
they are suspended, Linux wakes them and they exit.
"""

from __future__ import annotations

import os
import signal
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, cast

if TYPE_CHECKING:
    from collections.abc import Callable, Generator
    from types import FrameType

STOP_SIGNALS: Final = (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
"""The stop signals sent on Ctrl-Z and on terminal access from a background job."""


@contextmanager
def handle_suspend(pause: Callable[[], None], resume: Callable[[], None]) -> Generator[None]:
    """Calls `pause` before the terminal suspends this process, and `resume` on resume.

    Nested contexts pause innermost first and resume in reverse order. Ignored signals stay ignored.
    This has no effect outside the main thread, where Python cannot install signal handlers.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = {number: signal.getsignal(number) for number in STOP_SIGNALS}

    def stop(number: int, frame: FrameType | None) -> None:
        outer = previous[signal.Signals(number)]
        pause()
        try:
            if outer == signal.SIG_DFL:
                signal.signal(number, signal.SIG_DFL)
                os.kill(os.getpid(), number)  # returns after SIGCONT
                signal.signal(number, stop)
            else:
                cast("Callable[[int, FrameType | None], object]", outer)(number, frame)
        finally:
            resume()

    handled = [number for number, outer in previous.items() if outer not in (signal.SIG_IGN, None)]
    for number in handled:
        signal.signal(number, stop)
    try:
        yield
    finally:
        for number in handled:
            signal.signal(number, previous[number])
