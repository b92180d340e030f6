"""Lists the IP addresses of this machine."""

from __future__ import annotations

import fcntl
import socket
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Final

_SIOCGIFADDR: Final = 0x8915
_IFREQ_BYTES: Final = 40
_IFREQ_ADDRESS: Final = slice(20, 24)
_IFA_F_UNSTABLE: Final = 0x01 | 0x20 | 0x40
"""The flags of temporary, deprecated and tentative IPv6 addresses."""


def host_addresses() -> list[str]:
    """Returns the IPv4 addresses, then the IPv6 addresses in brackets, without local ones."""
    ipv4: list[IPv4Address] = []
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, interface in socket.if_nameindex():
            with suppress(OSError):  # The interface has no address.
                request = interface.encode().ljust(_IFREQ_BYTES, b"\0")
                ipv4.append(IPv4Address(fcntl.ioctl(probe, _SIOCGIFADDR, request)[_IFREQ_ADDRESS]))
    table = ""
    with suppress(OSError):  # IPv6 is disabled.
        table = Path("/proc/net/if_inet6").read_text("utf-8", "replace")
    return [str(address) for address in ipv4 if not address.is_loopback] + ipv6_addresses(table)


def ipv6_addresses(table: str) -> list[str]:
    """Returns the stable, routable addresses in the text of `/proc/net/if_inet6`.

    >>> ipv6_addresses("20010db8000000000000000000000001 02 40 00 80 eth0")
    ['[2001:db8::1]']
    >>> ipv6_addresses("fe800000000000000000000000000001 02 40 20 80 eth0")
    []
    """
    rows = (line.split() for line in table.splitlines())
    stable = (IPv6Address(int(row[0], 16)) for row in rows if not int(row[4], 16) & _IFA_F_UNSTABLE)
    return [f"[{a}]" for a in sorted(stable) if not (a.is_loopback or a.is_link_local)]
