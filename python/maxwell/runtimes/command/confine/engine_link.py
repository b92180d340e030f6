"""The HTTP proxy's side of `maxwell.engine.subsystems.proxy_links`.

The proxy connects to the engine, sends its job's pid and any refusal, and receives the job's
`EgressRules`. The engine announces a change by closing that connection, and the proxy asks again.
"""

from __future__ import annotations

import select
import socket
import threading
from contextlib import ExitStack, contextmanager, suppress
from json import loads
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.confine.relay import wait_for_events
from maxwell.runtimes.outbound.egress_rules import ALL_TRAFFIC, EgressRules

if TYPE_CHECKING:
    from collections.abc import Generator

REFUSALS_MAX: Final = 10
PACKET_BYTES_MAX: Final = 128 << 10


class EngineLink:
    """Reports a job's refused hosts and, if it `has_rules`, follows its client's rules."""

    def __init__(self, address: str = "", pid: int = 0, has_rules: bool = False) -> None:
        self._address, self._pid, self._has_rules = address, pid, has_rules
        self._lock = threading.RLock()
        self._rules = EgressRules()
        self._link: socket.socket | None = None  # Stays open while `_rules` is current.
        self._refused: set[str] = set()
        self._relays: dict[tuple[socket.socket, ...], tuple[str, ...]] = {}

    def report(self, text: str) -> None:
        """Waits until the engine has recorded a refusal, because the job may exit right after."""
        with self._lock, suppress(OSError):
            if self._address and text not in self._refused and len(self._refused) <= REFUSALS_MAX:
                self._refused.add(text)
                with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as link:
                    self._ask(link, text)

    def rules(self) -> EgressRules:
        """Returns the current rules. If they cannot be read, everything is closed."""
        with self._lock:
            if self._has_rules and (self._link is None or _is_closed(self._link, 0)):
                self._rules, self._link = EgressRules((), [ALL_TRAFFIC]), None  # Denies all.
                with suppress(OSError, ValueError, RuntimeError), ExitStack() as on_error:
                    link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                    rules = EgressRules(*loads(self._ask(on_error.enter_context(link), "")))
                    threading.Thread(target=self._watch, args=(link,), daemon=True).start()
                    self._rules, self._link = rules, link
                    on_error.pop_all()
                for sockets in self._relays:
                    self._enforce(sockets)
            return self._rules

    @contextmanager
    def guard(self, sockets: tuple[socket.socket, ...], *aliases: str) -> Generator[None]:
        """Shuts down the sockets as soon as the rules close the host with these aliases."""
        with self._lock:
            self._relays[sockets] = aliases
            self._enforce(sockets)
        try:
            yield
        finally:
            with self._lock:
                del self._relays[sockets]

    def _enforce(self, sockets: tuple[socket.socket, ...]) -> None:
        for one in () if self._rules.permits(*self._relays[sockets]) else sockets:
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def _ask(self, link: socket.socket, text: str) -> bytes:
        link.connect(f"\0{self._address}")
        link.send(f"{self._pid} {text}".encode())
        return link.recv(PACKET_BYTES_MAX)

    def _watch(self, link: socket.socket) -> None:
        with link:
            _is_closed(link, None)
            self.rules()


def _is_closed(link: socket.socket, timeout_ms: int | None) -> bool:
    return bool(wait_for_events({link.fileno(): select.POLLIN}, timeout_ms))
