"""Connects a guest to the host services that its job may use, and to nothing else."""

from __future__ import annotations

import json
import signal
import socket
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.endpoints import Connection
from maxwell.runtimes.vm.protocol import GUEST_API
from maxwell.runtimes.vm.streams import Endpoint
from maxwell.util.host_port import SANDBOX_LOOPBACK
from maxwell.util.ip_classification import parse_ip

if TYPE_CHECKING:
    from maxwell.runtimes.command.confine.http_proxy import HttpProxy
    from maxwell.runtimes.vm.spec import GuestCommand, Services

CONNECTIONS_MAX: Final = 512
"""Twice the agent's limit, because a connection can close in the guest before it closes here."""


class ServiceConnector:
    """Maps the guest's loopback ports and sockets to their endpoints on this host."""

    def __init__(self, command: GuestCommand, services: Services) -> None:
        self._command = command
        self._services = services

    def connect(self, service: int) -> Endpoint:
        """Opens a connection. An unknown or unreachable service gives one that is closed."""
        with suppress(OSError, RuntimeError):  # The proxy may be out of threads.
            if service == GUEST_API:
                return _connect_unix(self._services.guest_api)
            if service == self._command.gateway_port:
                return _connect_unix(self._services.gateway)
            if service in self._command.proxy_ports and self._services.proxy:
                return self._connect_proxy(service)
        return Endpoint()

    def listed_addresses(self) -> list[str]:
        """Returns the allowed addresses, which the guest must not take for its own."""
        hosts: set[str] = {host for host, _ in json.loads(self._services.proxy or "[[]]")[0]}
        return sorted(filter(parse_ip, hosts.difference(SANDBOX_LOOPBACK)))

    def _connect_proxy(self, port: int) -> Endpoint:
        # The new thread inherits the mask. Signals must stay pending while the runner suspends.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            return Connection(self._proxy.open_connection(port), is_durable=False)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def send_result(self, result: bytes) -> None:
        """Forwards a datagram. It is dropped if the job has no rewards."""
        if self._services.reports:
            with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.sendto(result, self._services.reports)

    @cached_property
    def _proxy(self) -> HttpProxy:
        from maxwell.runtimes.command.confine.http_proxy import HttpProxy

        return HttpProxy.from_json(self._services.proxy, CONNECTIONS_MAX)


def _connect_unix(path: str) -> Endpoint:
    if not path:
        return Endpoint()
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(path)
    except OSError:
        connection.close()
        raise
    return Connection(connection)
