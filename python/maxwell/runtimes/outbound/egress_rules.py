"""The rules with which a client narrows its sandbox's allowed hosts."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.outbound.address_filter import destination
from maxwell.util.host_port import matches_host, parse_entry

if TYPE_CHECKING:
    from collections.abc import Iterable

ALL_TRAFFIC: Final = "0.0.0.0/0"
"""As in E2B, this also stands for all names and IPv6 addresses."""
UNKNOWN_ADDRESS: Final = ""
"""The address of a name that only an upstream proxy resolves. It may be in any denied range."""
Rule = str | IPv4Network | IPv6Network


def parse_rule(text: str) -> Rule:
    """Parses a name, a wildcard, an address or a CIDR range, or raises `ValueError`."""
    with suppress(ValueError):
        network = ip_network("" if "%" in text or len(text) > 50 else text, strict=False)
        first, size = destination(str(network[0])), network.max_prefixlen - network.prefixlen
        if first.version == 4 and size <= 32:
            network = IPv4Network((first, 32 - size), strict=False)
        return "*" if str(network) == ALL_TRAFFIC else network
    with suppress(ValueError):
        host = parse_entry(f"{text}:1", 1).host
        return host if host == text else parse_rule(host)
    raise ValueError(f"expected a name, *.DOMAIN, an address or a CIDR range, not {text[:80]!r}")


def matches_rule(rule: Rule, host: str) -> bool:
    """Returns whether a rule includes a name or an address."""
    if isinstance(rule, str):
        return matches_host(rule, host)
    with suppress(ValueError):
        return destination(host) in rule
    return False


class EgressRules:
    """Closes the hosts in `deny_out`, except for those in `allow_out`."""

    def __init__(self, allow_out: Iterable[str] = (), deny_out: Iterable[str] = ()) -> None:
        self._lists = [*map(parse_rule, allow_out)], [*map(parse_rule, deny_out)]

    def permits(self, *aliases: str) -> bool:
        """Returns whether a host is open, given its name, its address or both."""
        is_allowed, is_denied = (
            any(matches_rule(rule, alias) for rule in rules for alias in aliases)
            for rules in self._lists
        )
        if UNKNOWN_ADDRESS in aliases:
            is_denied |= any(not isinstance(rule, str) for rule in self._lists[1])
        return is_allowed or not is_denied
