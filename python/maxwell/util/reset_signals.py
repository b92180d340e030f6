"""Undoes signal state that Maxwell inherits from the program that starts it."""

from __future__ import annotations

import signal
from contextlib import suppress


def reset_inherited_signals() -> None:
    """Unblocks the shutdown signals and stops ignoring SIGCHLD.

    With SIGCHLD ignored, the kernel discards the exit status and CPU time of child processes.
    Other ignored signals stay ignored, as `nohup` and background jobs expect.
    """
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP, signal.SIGINT, signal.SIGTERM})
    if signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN:
        with suppress(ValueError):  # Only the main thread can change a disposition.
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
