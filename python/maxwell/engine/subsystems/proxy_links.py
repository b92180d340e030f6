"""Records the hosts that jobs' HTTP proxies refuse, and gives them their sandboxes' rules.

A proxy connects, sends its job's pid and any refusal, and receives the rules. They hold until the
engine closes the connection, so a change never waits for a job that is frozen or on disk.
"""

from __future__ import annotations

import json
import os
import select
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.engine.subsystems.guest_api.peer_identity import CREDENTIALS
from maxwell.runtimes.command.confine.engine_link import PACKET_BYTES_MAX, REFUSALS_MAX

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry

_REFUSED: Final = "refused to connect to "


class ProxyLinks:
    """Serves the proxies of `jobs` on an abstract socket, which no sandbox can reach."""

    def __init__(self, epoll: select.epoll) -> None:
        self.address: Final = f"maxwell-proxies-{os.urandom(8).hex()}"
        self.jobs: Final[dict[int, ProcessEntry]] = {}
        self._epoll = epoll
        self._links: dict[int, tuple[socket.socket, int | None]] = {}
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self._listener.bind(f"\0{self.address}")
        self._listener.listen()
        epoll.register(self._listener, select.EPOLLIN)

    def serve(self, descriptor: int) -> None:
        """Handles a readable socket."""
        if descriptor not in self._links:
            with suppress(OSError):
                link = self._listener.accept()[0]
                identity = link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
                if CREDENTIALS.unpack(identity)[1] != os.geteuid():
                    link.close()
                    return
                link.setblocking(False)
                self._epoll.register(link, select.EPOLLIN)
                self._links[link.fileno()] = link, None
            return
        link = self._links[descriptor][0]
        try:
            pid, refusal = link.recv(PACKET_BYTES_MAX).decode().split(" ", 1)
            entry = self.jobs[int(pid)]
            self._links[descriptor] = link, entry.pid
            if refusal:
                _record(entry.warnings, refusal)
            rules = entry.config.sandbox
            link.send(json.dumps([rules.allow_out, rules.deny_out] if rules else []).encode())
        except OSError, ValueError, KeyError:  # The proxy has disconnected, or its job has ended.
            self._epoll.unregister(link)
            self._links.pop(descriptor)[0].close()

    def expire_rules(self, entry: ProcessEntry) -> None:
        """Makes a job's proxy read its rules again."""
        for link, pid in self._links.values():
            if pid == entry.pid:
                link.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for link in (self._listener, *(link for link, _ in self._links.values())):
            link.close()


def _record(warnings: list[str], refusal: str) -> None:
    count = sum(text.startswith(_REFUSED) for text in warnings)
    if count <= REFUSALS_MAX and _REFUSED + refusal not in warnings:
        warnings.append(_REFUSED + (refusal if count < REFUSALS_MAX else "further hosts"))
