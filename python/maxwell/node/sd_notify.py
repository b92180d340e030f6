"""Reports daemon status to systemd with the `sd_notify` protocol.

Messages such as `READY=1` go to `NOTIFY_SOCKET`, if it is set. The protocol's variables are removed
from the environment so that commands do not inherit them.
"""

from __future__ import annotations

import faulthandler
import logging
import os
import socket
from typing import TYPE_CHECKING, Final

from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from collections.abc import Callable, MutableMapping

    from maxwell.util.clock import Clock

STATUS_NS: Final = 10_000_000_000
"""Interval between status updates, unless the watchdog needs a shorter one."""
_US: Final = 1_000_000
_LOG: Final = logging.getLogger("maxwell")


class SystemdNotifier:
    """Sends readiness, status and watchdog notifications to systemd.

    Args:
        environ: holds the socket address and the watchdog settings.
        clock: times the heartbeats.

    Attributes:
        is_enabled: whether a notification socket is configured and has not failed.
    """

    def __init__(
        self,
        environ: MutableMapping[str, str] | None = None,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        environ = os.environ if environ is None else environ
        address = environ.pop("NOTIFY_SOCKET", "")
        watch_us = environ.pop("WATCHDOG_USEC", "")
        is_watched = environ.pop("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        # A leading @ denotes an abstract socket. Other forms, such as `vsock:…`, are for VM hosts.
        self._address = address.replace("@", "\0", 1) if address[:1] == "@" else address
        self.is_enabled = address[:1] in ("/", "@")
        self._clock = clock
        self._interval_ns = STATUS_NS
        self._has_watchdog = is_watched and watch_us.isdecimal() and int(watch_us) > 0
        if self._has_watchdog:
            # systemd recommends half the timeout; use a third, as an idle loop wakes once a second.
            self._interval_ns = min(STATUS_NS, int(watch_us) * 1_000 // 3)
            # systemd sends SIGABRT on a watchdog timeout; log a traceback of the hang.
            if not faulthandler.is_enabled():
                faulthandler.enable()
        self._next_ns = 0

    def ready(self, status: str = "") -> None:
        """Notifies systemd that the daemon is accepting requests."""
        self._send("READY=1", _status(status))

    def heartbeat(self, status: Callable[[], str] = str) -> None:
        """Sends a heartbeat if one is due. Call on every loop iteration.

        systemd restarts a daemon that misses the watchdog timeout. `status` returns a status line
        and is called only when a heartbeat is due.
        """
        if not self.is_enabled or self._clock.monotonic_ns() < self._next_ns:
            return
        lines = ("WATCHDOG=1",) if self._has_watchdog else ()
        if self._send(*lines, _status(status()), flags=socket.MSG_DONTWAIT):
            self._next_ns = self._clock.monotonic_ns() + self._interval_ns

    def extend_timeout(self, seconds: int, status: str = "") -> None:
        """Extends the startup or shutdown timeout to `seconds` from now."""
        self._send(f"EXTEND_TIMEOUT_USEC={seconds * _US}", _status(status))

    def stopping(self, status: str = "") -> None:
        """Notifies systemd that the daemon is shutting down."""
        self._send("STOPPING=1", _status(status))

    def _send(self, *lines: str, flags: int = 0) -> bool:
        """Sends a message; returns False if it should be retried. Errors are never fatal."""
        if not self.is_enabled:
            return True
        message = "\n".join(filter(None, lines)).encode("utf-8", "replace")
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.sendto(message, flags, self._address)
        except BlockingIOError:
            return False
        except OSError as error:
            _LOG.warning("failed to notify systemd: %s", error.strerror)
            self.is_enabled = False
        return True


def _status(text: str) -> str:
    return f"STATUS={' '.join(text.split())}" if text else ""
