"""Parses and classifies IP addresses without DNS lookups."""

from __future__ import annotations

import ipaddress


def is_loopback(host: str) -> bool:
    """Returns whether `host` is `localhost` or a loopback address."""
    if host.lower() == "localhost":
        return True
    address = parse_ip(host)
    return address is not None and address.is_loopback


def parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
