"""Maps a client's network rules to the hosts that the operator allows."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.node.e2b.errors import E2bError, invalid, unsupported
from maxwell.records.api import models as api
from maxwell.runtimes.outbound.egress_rules import ALL_TRAFFIC, Rule, matches_rule, parse_rule
from maxwell.util.host_port import matches_host, parse_allowlist
from maxwell.util.ip_classification import parse_ip

if TYPE_CHECKING:
    from collections.abc import Sequence

_FORBIDDEN: Final = 403


class NetworkRules(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The `network` of a new sandbox, or the body of an update."""

    allow_out: list[str] | None = None
    deny_out: list[str] | None = None
    allow_internet_access: bool | None = msgspec.field(default=None, name="allow_internet_access")
    allow_public_traffic: bool | None = None
    mask_request_host: str | None = None
    dns_servers: object = None
    egress_proxy: object = None
    https_ports: object = None
    rules: object = None


def read_rules(rules: NetworkRules, permitted: Sequence[str]) -> api.Network:
    """Returns the rules for a sandbox that may reach the hosts in `permitted`.

    Raises:
        E2bError: the rules name a host that is not permitted, or cannot be enforced.
    """
    for name in ("dns_servers", "egress_proxy", "https_ports", "rules"):
        if getattr(rules, name):
            raise unsupported(f"the network setting {name}")
    hosts = {host for host, _ in parse_allowlist(permitted)}
    for text in rules.allow_out or ():
        try:
            rule = parse_rule(text)
        except ValueError as error:
            raise invalid(f"allow_out: {error}") from None
        if not any(_overlaps(rule, host) for host in hosts):
            raise E2bError(
                _FORBIDDEN,
                f"allow_out: this sandbox may not connect to {text[:80]}; the node's operator "
                "can add a host, '*.DOMAIN' or '*' with `maxwell up --tenant-host` or "
                "`maxwell run --allow-host`",
            )
    denied = [ALL_TRAFFIC] if rules.allow_internet_access is False else rules.deny_out
    return api.Network(allow_out=tuple(rules.allow_out or ()), deny_out=tuple(denied or ()))


def _overlaps(rule: Rule, host: str) -> bool:
    """Returns whether a client's rule, a name or an IP network, may include a permitted host."""
    if isinstance(rule, str):
        return matches_host(rule, host) or matches_host(host, rule)
    if parse_ip(host) is not None:
        return matches_rule(rule, host)
    return rule.is_global and (host == "*" or rule.num_addresses > 1)
