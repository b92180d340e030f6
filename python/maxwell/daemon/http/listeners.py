"""The daemon's TCP listeners: the loopback web UI and the remote TLS endpoint."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Final

from maxwell.api.node_address import Address
from maxwell.daemon.http.bind_address import BACKLOG, hostname, listen
from maxwell.daemon.http.certificate import load_certificate, self_signed_certificate
from maxwell.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.daemon.http.bind_address import BindAddress
    from maxwell.daemon.http.certificate import Certificate


class Listeners:
    """Owns the TCP listening sockets for the lifetime of the daemon.

    Args:
        port: loopback port for the web UI; 0 picks a free port, and None disables it.
        bind_address: bind address for remote clients; None disables remote access.
        files: certificate and key paths; None uses a self-signed certificate.

    Attributes:
        loopback: the plain HTTP listener on loopback.
        remote: the listener for remote clients.
        allows_plain_http: whether the remote listener shares the web UI's port and therefore
            accepts plain HTTP from loopback.
    """

    def __init__(
        self,
        port: int | None,
        bind_address: BindAddress | None = None,
        files: tuple[Path, Path] | None = None,
    ) -> None:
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
        if self._bind_address is not None:
            if self._files is None:
                names = {hostname(), "localhost", "127.0.0.1", "::1"}
                if not self._bind_address.is_wildcard:
                    names.add(self._bind_address.host)
                self.certificate = self_signed_certificate(directory, sorted(names))
            else:
                self.certificate = load_certificate(*self._files)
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
        for listener in (self.loopback, self.remote):
            if listener is not None:
                listener.close()


def _loopback(port: int) -> socket.socket:
    listening = socket.socket()
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listening.bind(("127.0.0.1", port))
        listening.listen(BACKLOG)
    except OSError as error:
        listening.close()
        raise ConfigError(
            f"failed to listen on port {port}: {error.strerror}",
            hint="use --port 0 to pick a free port",
        ) from error
    return listening
