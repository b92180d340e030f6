"""Parses the addresses of servers on the loopback interface."""

from __future__ import annotations

from typing import Final, NamedTuple

from maxwell.util.host_port import Endpoint, parse_endpoint
from maxwell.util.ip_classification import is_loopback

_SCHEME_PORTS: Final = {"http": 80, "https": 443}
_ALIASES: Final = {"localhost": ("127.0.0.1", "::1"), "0.0.0.0": ("127.0.0.1",), "::": ("::1",)}  # noqa: S104 - nothing is bound


class LoopbackAddress(NamedTuple):
    """A host and port on this machine, and the IP addresses that a client connects to for it."""

    endpoint: Endpoint
    ips: tuple[str, ...]

    def __str__(self) -> str:
        return str(self.endpoint)

    def overlaps(self, other: LoopbackAddress) -> bool:
        """Returns whether both addresses can reach the same socket."""
        return self.endpoint.port == other.endpoint.port and not set(self.ips).isdisjoint(other.ips)


def parse_loopback_address(text: str) -> LoopbackAddress:
    """Parses `HOST:PORT` or an HTTP URL, whose path is ignored.

    >>> parse_loopback_address("http://localhost:8080/v1").ips
    ('127.0.0.1', '::1')

    Raises:
        ValueError: the address is invalid, or its host is not on the loopback interface.
    """
    scheme, _, rest = text.rpartition("://")
    authority = rest.partition("/")[0]
    has_port = ":" in authority.rpartition("]")[2]
    if not (scheme in _SCHEME_PORTS if scheme else has_port):
        raise ValueError("expected HOST:PORT or an HTTP URL")
    endpoint = parse_endpoint(authority, _SCHEME_PORTS[scheme or "http"])
    ips = _ALIASES.get(endpoint.host, (endpoint.host,))
    if not all(map(is_loopback, ips)):
        raise ValueError("expected localhost or a loopback IP address")
    return LoopbackAddress(endpoint, ips)
