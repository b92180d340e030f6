"""Resolves hostnames and blocks local and private addresses (SSRF protection)."""

from __future__ import annotations

import ipaddress
import socket
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.outbound.errors import EACCES, EHOSTUNREACH, OutboundError

if TYPE_CHECKING:
    from maxwell.util.host_port import Endpoint
    from maxwell.util.url_parser import Target

_LOCAL_V6: Final = tuple(
    ipaddress.IPv6Network(network)
    for network in ("::/96", "::ffff:0:0:0/96", "64:ff9b:1::/48", "fec0::/10")
)
"""IPv4-compatible, IPv4-translated, local-use NAT64 (RFC 8215) and site-local addresses."""
_LOCAL_V4: Final = (
    ipaddress.IPv4Network("192.0.0.0/24"),
    ipaddress.IPv4Network("168.63.129.16/32"),
)
"""IETF protocol assignments (RFC 6890) and the Azure host services address."""
_NAT64: Final = ipaddress.IPv6Network("64:ff9b::/96")
"""NAT64 prefix (RFC 6052). The last 32 bits hold the destination IPv4 address."""


def resolve(target: Target | Endpoint, *, local: bool) -> list[str]:
    """Resolves a host and returns its validated addresses.

    The caller must connect to these addresses instead of resolving the name again, to prevent DNS
    rebinding. Addresses of this machine and private networks are allowed only if `local` is true.

    Raises:
        OutboundError: EHOSTUNREACH if resolution fails; EACCES if any address is not allowed.
    """
    try:
        found = socket.getaddrinfo(target.host, target.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise OutboundError(EHOSTUNREACH, f"no address for {target.host}: {error}") from error
    addresses = list(dict.fromkeys(str(entry[4][0]) for entry in found))
    if not local:
        for address in addresses:
            if is_local(address):
                raise OutboundError(EACCES, f"{target.host} is {address}, a local address")
    return addresses


def is_same_host(first: str, second: str) -> bool:
    """Returns whether two IP addresses are equal or both belong to this machine."""
    return first == second or (_is_host_address(first) and _is_host_address(second))


def destination(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parses an address, and unwraps the IPv4 address in a mapped, 6to4 or NAT64 one."""
    address = ipaddress.ip_address(text.partition("%")[0])
    if isinstance(address, ipaddress.IPv4Address):
        return address
    if address in _NAT64:
        return ipaddress.IPv4Address(int(address) & 0xFFFF_FFFF)
    return address.ipv4_mapped or address.sixtofour or address


def is_local(text: str) -> bool:
    """Returns whether an IP address is private, reserved or belongs to this machine."""
    address = destination(text)
    if any(address in network for network in (*_LOCAL_V4, *_LOCAL_V6)):
        return True
    return not address.is_global or address.is_multicast or _is_host_address(str(address))


def _is_host_address(address: str) -> bool:
    """Returns whether the address belongs to this machine, by trying to bind to it."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True
