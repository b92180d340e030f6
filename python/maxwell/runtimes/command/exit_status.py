"""Describes how a command exited."""

from __future__ import annotations

import signal
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.records.exit_causes import Cause
    from maxwell.records.states import Outcome

_FAULTS: Final = frozenset(
    {signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGFPE, signal.SIGABRT, signal.SIGSYS}
)


def classify_exit(status: int) -> tuple[Outcome, Cause, str, int | None]:
    """Converts an exit code or negated signal number to (outcome, cause, reason, exit code)."""
    if status >= 0:
        return "finished", "exited", f"it exited with code {status}", status
    try:
        name = signal.Signals(-status).name
    except ValueError:
        name = f"signal {-status}"
    return ("trapped" if -status in _FAULTS else "killed"), "signal", f"received {name}", None


def orphan_warning(count: int) -> str:
    noun = "process" if count == 1 else "processes"
    return f"killed {count} remaining child {noun} when the command exited"
