"""Parses and binds the address given to `maxwell up --http` or `--e2b`."""

from __future__ import annotations

import errno
import re
import socket
from typing import Final, NamedTuple

from maxwell.errors import ConfigError
from maxwell.util.ip_classification import parse_ip

PORT: Final = 7654
"""The daemon's default TCP port."""
BACKLOG: Final = 512
WILDCARD_HOST: Final = "::"
_EXAMPLE: Final = "use an address such as 0.0.0.0:7654 or [::]:7654, or 7654 for all interfaces"
_HOST: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}")


class BindAddress(NamedTuple):
    """The host and port that a listener binds to."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_wildcard(self) -> bool:
        """Whether the host is a wildcard address."""
        address = parse_ip(self.host)
        return address is not None and address.is_unspecified

    @property
    def includes_loopback(self) -> bool:
        """Whether the listener is reachable at 127.0.0.1."""
        return self.is_wildcard or self.host == "127.0.0.1"


def parse_bind_address(text: str) -> BindAddress:
    """Parses `0.0.0.0:7654`, `[::]:7654`, `host:port`, a bare port or a bare host.

    Raises:
        ConfigError: MX1000 if the address is malformed.
    """
    text = text.strip()
    if text.isascii() and text.removeprefix(":").isdecimal():
        return BindAddress(WILDCARD_HOST, _port(text, text.removeprefix(":")))
    if "/" in text:
        raise _invalid_address(text, "omit the scheme and path, as in HOST:PORT")
    host, colon, port = text.rpartition(":")
    if text.endswith("]") or not colon:
        host, port = text, str(PORT)
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        if parse_ip(host) is None or ":" not in host:
            raise _invalid_address(text, _EXAMPLE)
    elif ":" in host:
        raise _invalid_address(text, f"enclose an IPv6 address in brackets, as in [::1]:{PORT}")
    elif _HOST.fullmatch(host) is None:
        raise _invalid_address(text, _EXAMPLE)
    return BindAddress("127.0.0.1" if host.lower() == "localhost" else host, _port(text, port))


def listen(bind_address: BindAddress) -> socket.socket:
    """Returns a listening socket bound to `bind_address`.

    Raises:
        ConfigError: MX1000 if the address is not local or the port is in use.
    """
    try:
        family, kind, number, _, address = socket.getaddrinfo(
            bind_address.host, bind_address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        try:
            listening = socket.socket(family, kind, number)
        except OSError as error:
            if error.errno != errno.EAFNOSUPPORT or bind_address.host != WILDCARD_HOST:
                raise
            # This machine has no IPv6.
            return listen(BindAddress("0.0.0.0", bind_address.port))  # noqa: S104 - the user asked for a wildcard
        try:
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                listening.setsockopt(
                    socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, bind_address.host != "::"
                )
            listening.bind(address)
            listening.listen(BACKLOG)
        except BaseException:
            listening.close()
            raise
    except OSError as error:
        raise ConfigError(
            f"failed to listen on {bind_address}: {error.strerror or error}",
            hint=_bind_error_hint(error),
        ) from error
    return listening


def hostname() -> str:
    """Returns this machine's host name, or `localhost` if the name is invalid."""
    name = socket.gethostname()
    return name if _HOST.fullmatch(name) is not None else "localhost"


def _bind_error_hint(error: OSError) -> str:
    if isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL:
        return "use a local address (see `ip address`), or only a port for all interfaces"
    if error.errno == errno.EADDRINUSE:
        return "choose another port, or stop the program that is using this one"
    if error.errno == errno.EACCES:
        return "choose a higher port; ports below 1024 require privileges"
    return _EXAMPLE


def _port(text: str, port: str) -> int:
    number = int(port) if port.isascii() and port.isdecimal() and len(port) < 6 else -1
    if not 0 <= number <= 65_535:
        raise _invalid_address(text, "use a port from 0 to 65535")
    return number


def _invalid_address(text: str, hint: str) -> ConfigError:
    return ConfigError(f"invalid listen address {text[:80]!r}", hint=hint)
