"""Maps a client's network rules to the hosts that the operator allows."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.daemon.e2b.errors import E2bError, unsupported
from maxwell.util.host_port import parse_allowlist

if TYPE_CHECKING:
    from collections.abc import Sequence

ALL_TRAFFIC: Final = "0.0.0.0/0"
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


def allowed_hosts(rules: NetworkRules, permitted: Sequence[str]) -> tuple[str, ...]:
    """Returns the entries of `permitted` that the rules leave open.

    Raises:
        E2bError: the rules name a host that is not permitted, or cannot be enforced.
    """
    for name in ("dns_servers", "egress_proxy", "https_ports", "rules"):
        if getattr(rules, name):
            raise unsupported(f"the network setting {name}")
    host_of = {entry: parse_allowlist([entry])[0].host for entry in permitted}
    wanted = {host.lower().removesuffix("/32") for host in rules.allow_out or ()}
    if refused := sorted(wanted - {*host_of.values()}):
        raise E2bError(
            _FORBIDDEN,
            f"allow_out: this node does not let sandboxes connect to {refused[0][:80]}; its "
            "operator can add a host with `maxwell up --tenant-host`",
        )
    named = tuple(entry for entry, host in host_of.items() if host in wanted)
    denied = rules.deny_out or []
    if rules.allow_internet_access is False or ALL_TRAFFIC in denied:
        return named
    if denied and len(named) < len(host_of):
        raise unsupported(
            "deny_out with single addresses", f"deny {ALL_TRAFFIC}, and list hosts in allow_out"
        )
    return tuple(host_of)
