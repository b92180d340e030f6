"""Terminal handling, signal forwarding and job control for a foreground command.

The command shares Maxwell's process group and receives terminal signals directly. Maxwell forwards
only signals sent to it alone. When the command stops, Maxwell stops too, so the shell shows a
stopped job and `fg` resumes both.
"""

from __future__ import annotations

import os
import signal
import sys
import termios
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Self

from maxwell.runtimes.command.process_tree import stat_fields

if TYPE_CHECKING:
    from maxwell.runtimes.command.handle import SupervisorHandle

_SIGNALS: Final = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGTSTP,
    signal.SIGTTIN,
    signal.SIGTTOU,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGWINCH,
)
LEAVE_SCREEN: Final = "\x1b[?1047l\x1b[?25h\x1b[?1000l\x1b[?1002l\x1b[?1006l\x1b[?2004l\x1b[0m"
"""Leaves the alternate screen, shows the cursor, and disables mouse and paste reporting."""


class Foreground:
    """Forwards signals to a running command and restores the terminal afterwards."""

    def __init__(self, supervisor: SupervisorHandle, pid: int) -> None:
        self._supervisor = supervisor
        self._pid = pid
        self._terminal = next((fd for fd in range(3) if os.isatty(fd)), None)
        self._settings = None
        self._foreground_group = -1
        self._handled: list[signal.Signals] = []
        self._mask: set[signal.Signals | int] = set()
        self.is_interrupted = False
        """Whether SIGINT or SIGTERM has arrived since `take_over`."""
        self._has_command = True

    def __enter__(self) -> Self:
        """Saves the terminal settings and starts forwarding signals."""
        if self._terminal is not None:
            with suppress(termios.error, OSError):
                self._settings = termios.tcgetattr(self._terminal)
                self._foreground_group = os.tcgetpgrp(self._terminal)
        # Signals that were ignored when Maxwell started stay ignored for the command.
        self._handled = [
            number for number in _SIGNALS if signal.getsignal(number) != signal.SIG_IGN
        ]
        self._mask = set(signal.pthread_sigmask(signal.SIG_BLOCK, self._handled))
        threading.Thread(target=self._forward_signals, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        """Restores the terminal and the signal mask."""
        self.take_over()
        # Discard pending terminal signals, which were intended for the command.
        pending: list[int] = []
        while self._handled and (info := signal.sigtimedwait(self._handled, 0)):
            if info.si_code <= 0:  # A process sent it, not the kernel.
                pending.append(info.si_signo)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)
        for number in pending:
            signal.raise_signal(number)

    def take_over(self) -> None:
        """Stops forwarding signals, and restores the terminal in case the command could not."""
        self._has_command = False
        if self._terminal is not None and self._settings is not None:
            self._restore(self._terminal, self._settings)

    def stop(self) -> None:
        """Suspends Maxwell along with the command; returns when resumed."""
        if _is_stopped(self._pid):
            os.kill(os.getpid(), signal.SIGSTOP)
            # A shell resumes the whole group, but another sender may resume only Maxwell.
            if _is_stopped(self._pid):
                self._supervisor.signal(signal.SIGCONT)

    def _forward_signals(self) -> None:
        while True:
            info = signal.sigwaitinfo(self._handled)
            # The kernel signals the whole group, but reports a hang-up only to a session's leader.
            is_hang_up = info.si_signo == signal.SIGHUP and os.getsid(0) == os.getpid()
            if not self._has_command:  # The last model replies are awaited, even after a hang-up.
                self.is_interrupted |= info.si_signo in {signal.SIGINT, signal.SIGTERM}
            elif info.si_code <= 0 or is_hang_up:
                self._supervisor.signal(info.si_signo)

    def _restore(self, terminal: int, settings: list[object]) -> None:
        own_group = os.getpgrp()
        with suppress(termios.error, OSError):
            if self._foreground_group == own_group and os.tcgetpgrp(terminal) != own_group:
                os.tcsetpgrp(terminal, own_group)  # A nested shell took the foreground.
            if os.tcgetpgrp(terminal) != own_group or termios.tcgetattr(terminal) == settings:
                return
            termios.tcsetattr(terminal, termios.TCSADRAIN, settings)  # type: ignore[arg-type]
            if sys.stderr.isatty():
                sys.stderr.write(LEAVE_SCREEN)
                sys.stderr.flush()


def _is_stopped(pid: int) -> bool:
    return stat_fields(pid)[:1] == [b"T"]
