"""The daemon's TCP listeners: the loopback web UI and the remote TLS endpoint."""

from __future__ import annotations

import os
import socket
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.node.http.bind_address import BACKLOG, BindAddress, hostname, listen
from maxwell.node.http.certificate import load_certificate, self_signed_certificate
from maxwell.records.api.node_address import Address
from maxwell.util.host_addresses import host_addresses

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.node.e2b.settings import E2bSettings
    from maxwell.node.http.certificate import Certificate


class Listeners:
    """Owns the TCP listening sockets for the lifetime of the daemon.

    Args:
        port: loopback port for the web UI; 0 picks a free port, and None disables it.
        bind_address: bind address for remote clients; None disables remote access.
        files: certificate and key paths; None uses a self-signed certificate.
        e2b: the address and settings of the E2B endpoint; None disables it.

    Attributes:
        loopback: the plain HTTP listener on loopback.
        allows_plain_http: whether the remote listener shares the web UI's port and therefore
            accepts plain HTTP from loopback.
    """

    def __init__(
        self,
        port: int | None,
        bind_address: BindAddress | None = None,
        files: tuple[Path, Path] | None = None,
        e2b: tuple[BindAddress, E2bSettings] | None = None,
    ) -> None:
        self._e2b = e2b
        self.e2b: socket.socket | None = None
        self._bind_address = bind_address
        self._files = files
        self.certificate: Certificate | None = None
        self.remote: socket.socket | None = None
        self.loopback: socket.socket | None = None
        self._port = port
        self.allows_plain_http: Final = (
            bind_address is not None
            and port == bind_address.port
            and port != 0
            and bind_address.includes_loopback
        )

    def open(self, directory: Path) -> None:
        """Starts listening. A self-signed certificate is stored in `directory` if needed.

        Raises:
            ConfigError: MX1000 if a port is in use or the certificate is unusable.
        """
        remote = list(filter(None, (self._bind_address, self._remote_e2b_address)))
        if remote and self._files is not None:
            self.certificate = load_certificate(*self._files)
        elif remote:
            names = {hostname(), "localhost", "127.0.0.1", "::1"}
            if any(address.is_wildcard for address in remote):
                names |= {address.strip("[]") for address in host_addresses()}
            names |= {address.host for address in remote if not address.is_wildcard}
            self.certificate = self_signed_certificate(directory, sorted(names))
        if self._e2b is not None:
            self.e2b = listen(self._e2b[0])
        if self._bind_address is not None:
            self.remote = listen(self._bind_address)
            self._bind_address = self._bind_address._replace(port=self.remote.getsockname()[1])
        if self._port is not None and not self.allows_plain_http:
            self.loopback = _loopback(self._port)

    @property
    def remote_config(self) -> dict[str, object] | None:
        """The remote listener's settings, to pass to the API process."""
        if self.remote is None:
            return None
        return {
            "listener": self.remote.fileno(),
            "certificate": self.certificate,
            "is_plain": self.allows_plain_http,
        }

    @property
    def _remote_e2b_address(self) -> BindAddress | None:
        return None if self._e2b is None or self._e2b[0].host == "127.0.0.1" else self._e2b[0]

    @property
    def e2b_config(self) -> dict[str, object] | None:
        """The E2B listener's settings, to pass to the API process."""
        if self._e2b is None or self.e2b is None:
            return None
        return {
            "listener": self.e2b.fileno(),
            "certificate": self._remote_e2b_address and self.certificate,
            "settings": self._e2b[1],
        }

    @property
    def e2b_url(self) -> str:
        """The E2B endpoint's URL; empty if it is disabled."""
        if self.e2b is None:
            return ""
        port = self.e2b.getsockname()[1]
        if (address := self._remote_e2b_address) is None:
            return f"http://127.0.0.1:{port}"
        return f"https://{BindAddress(hostname() if address.is_wildcard else address.host, port)}"

    @property
    def e2b_job_url(self) -> str:
        """The same for this node's jobs, which need no certificate on the loopback address."""
        if self.e2b is None or not ((address := self._remote_e2b_address) and address.is_wildcard):
            return self.e2b_url
        return f"http://127.0.0.1:{self.e2b.getsockname()[1]}"

    @property
    def url(self) -> str:
        """The local web UI's URL; empty if it is disabled."""
        listener = self.remote if self.allows_plain_http else self.loopback
        return "" if listener is None else f"http://127.0.0.1:{listener.getsockname()[1]}/"

    def address(self, token: str) -> Address | None:
        """Returns the address for remote clients, or None if remote access is disabled."""
        if self._bind_address is None or self.certificate is None:
            return None
        return Address(
            host=hostname() if self._bind_address.is_wildcard else self._bind_address.host,
            port=self._bind_address.port,
            token=token,
            is_remote=True,
            fingerprint=self.certificate.fingerprint,
        )

    def close(self) -> None:
        for listener in (self.loopback, self.remote, self.e2b):
            if listener is not None:
                listener.close()


def _loopback(port: int) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", port), backlog=BACKLOG)
    except OSError as error:
        raise ConfigError(
            f"failed to listen on port {port}: {os.strerror(error.errno or 0)}",
            hint="use --port 0 to pick a free port",
        ) from error
