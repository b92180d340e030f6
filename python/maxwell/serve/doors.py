"""The daemon's TCP listeners: the loopback web UI and the remote TLS endpoint."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Final

from maxwell.errors import ConfigError
from maxwell.serve.address import Address
from maxwell.serve.certificate import given_certificate, own_certificate
from maxwell.serve.listen import BACKLOG, listen, own_name

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.serve.certificate import Certificate
    from maxwell.serve.listen import Place


class Doors:
    """Owns the TCP listening sockets for the lifetime of the daemon.

    Args:
        port: loopback port for the web UI; 0 picks a free port, and None disables it.
        place: bind address for remote clients; None disables remote access.
        files: certificate and key paths; None uses a self-signed certificate.

    Attributes:
        page: the plain HTTP listener on loopback.
        outside: the listener for remote clients.
        is_plain: whether the remote listener shares the web UI's port and therefore accepts plain
            HTTP from loopback.
    """

    def __init__(
        self,
        port: int | None,
        place: Place | None = None,
        files: tuple[Path, Path] | None = None,
    ) -> None:
        self._place = place
        self._files = files
        self.certificate: Certificate | None = None
        self.outside: socket.socket | None = None
        self.page: socket.socket | None = None
        self._port = port
        self.is_plain: Final = (
            place is not None and port == place.port and port != 0 and place.holds_loopback
        )

    def open(self, folder: Path) -> None:
        """Starts listening. A self-signed certificate is stored in `folder` if needed.

        Raises:
            ConfigError: MX1000 if a port is in use or the certificate is unusable.
        """
        if self._place is not None:
            if self._files is None:
                names = {own_name(), "localhost", "127.0.0.1", "::1"}
                if not self._place.is_everywhere:
                    names.add(self._place.host)
                self.certificate = own_certificate(folder, sorted(names))
            else:
                self.certificate = given_certificate(*self._files)
            self.outside = listen(self._place)
            self._place = self._place._replace(port=self.outside.getsockname()[1])
        if self._port is not None and not self.is_plain:
            self.page = _loopback(self._port)

    @property
    def setup(self) -> dict[str, object] | None:
        """The remote listener's settings, to pass to the API process."""
        if self.outside is None:
            return None
        return {
            "listener": self.outside.fileno(),
            "certificate": self.certificate,
            "is_plain": self.is_plain,
        }

    @property
    def url(self) -> str:
        """The local web UI's URL; empty if it is disabled."""
        door = self.outside if self.is_plain else self.page
        return "" if door is None else f"http://127.0.0.1:{door.getsockname()[1]}/"

    def address(self, token: str) -> Address | None:
        """Returns the address for remote clients, or None if remote access is disabled."""
        if self._place is None or self.certificate is None:
            return None
        return Address(
            host=own_name() if self._place.is_everywhere else self._place.host,
            port=self._place.port,
            token=token,
            is_away=True,
            fingerprint=self.certificate.fingerprint,
        )

    def close(self) -> None:
        for door in (self.page, self.outside):
            if door is not None:
                door.close()


def _loopback(port: int) -> socket.socket:
    listening = socket.socket()
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listening.bind(("127.0.0.1", port))
        listening.listen(BACKLOG)
    except OSError as error:
        listening.close()
        raise ConfigError(
            f"port {port} cannot be had: {error.strerror}", hint="--port 0 takes a free one"
        ) from error
    return listening
