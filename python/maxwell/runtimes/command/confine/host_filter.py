"""Decides which addresses the HTTP proxy may connect to. Uses only the standard library."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from maxwell.runtimes.outbound.address_filter import destination, is_local, is_same_host, resolve
from maxwell.runtimes.outbound.egress_rules import UNKNOWN_ADDRESS
from maxwell.runtimes.outbound.errors import EACCES, OutboundError
from maxwell.util.host_port import PROVIDER_DOMAINS, Endpoint, matches_host
from maxwell.util.ip_classification import parse_ip

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.runtimes.outbound.egress_rules import EgressRules


class ClosedByClientError(OutboundError):
    """The operator allows a host, but the sandbox's own rules do not."""

    def __init__(self) -> None:
        super().__init__(EACCES, "closed by the sandbox's client; see its allow_out and deny_out")


class HostFilter(NamedTuple):
    """A job's allowlist, and the exceptions to it."""

    allowed: Sequence[Endpoint]
    providers: Sequence[Endpoint]
    """The job's model servers, which it must call through the gateway."""
    reserved: Sequence[Endpoint]
    """Other providers, and upstream proxies. Listing a private address overrides these."""
    advice: str

    def addresses(self, target: Endpoint, rules: EgressRules, *, has_upstream: bool) -> list[str]:
        """Returns the addresses to connect to for a target.

        If the target `has_upstream` proxy, the only address may be `UNKNOWN_ADDRESS`.

        Raises:
            OutboundError: the target is not allowed or cannot be resolved.
        """
        # Check the name before resolving it, because a DNS query can leak data.
        if target not in self.allowed:
            if not any(p == target.port and matches_host(h, target.host) for h, p in self.allowed):
                raise OutboundError(EACCES, f"blocked by the sandbox; {self.advice.format(target)}")
            self.check_name(target.host)
            if not rules.permits(target.host):
                raise ClosedByClientError
        try:
            addresses = resolve(target, local=True)
        except OutboundError:
            if not has_upstream:
                raise
            self._check_unresolved(target, rules)
            return [UNKNOWN_ADDRESS]
        for address in addresses:
            endpoint, is_private = Endpoint(address, target.port), is_local(address)
            entry = target if target.host == "localhost" else endpoint
            if is_private and entry not in self.allowed:
                reason = f"{target.host} resolves to a private address"
                raise OutboundError(EACCES, f"{reason}; {self.advice.format(entry)}")
            if self._is_provider(target, address, is_private):
                raise _provider_error(target.host)
        permitted = [one for one in addresses if rules.permits(target.host, one)]
        # An upstream proxy may choose any of the addresses.
        if not permitted or (has_upstream and permitted != addresses):
            raise ClosedByClientError
        return permitted

    def check_name(self, host: str) -> None:
        """Raises `OutboundError` if a name is that of a model provider."""
        names = {one.host for one in (*self.providers, *self.reserved)} - {"localhost"}
        if parse_ip(host) is None and (host in names or PROVIDER_DOMAINS.fullmatch(host)):
            raise _provider_error(host)

    def _check_unresolved(self, target: Endpoint, rules: EgressRules) -> None:
        """A name without a known address may be private, so `*` does not include it."""
        named = (host for host, port in self.allowed if port == target.port and host != "*")
        if not any(matches_host(host, target.host) for host in named):
            reason = f"this machine cannot resolve {target.host} to check that it is public"
            raise OutboundError(EACCES, f"{reason}; {self.advice.format(target)}")
        if target in (*self.providers, *self.reserved):
            raise _provider_error(target.host)
        if not rules.permits(target.host, UNKNOWN_ADDRESS):
            raise ClosedByClientError

    def _is_provider(self, target: Endpoint, address: str, is_private: bool) -> bool:
        # Unrelated sites share the addresses of a CDN. The TLS server name tells them apart.
        is_shared = not is_private and target.port == 443 and parse_ip(target.host) is None
        for one in self.providers if is_private else (*self.providers, *self.reserved):
            if one == target:
                return True
            if one.port == target.port and (not is_shared or parse_ip(one.host)):
                with suppress(OutboundError):
                    found = resolve(one, local=True)
                    if any(is_same_host(other, str(destination(address))) for other in found):
                        return True
        return False


def _provider_error(host: str) -> OutboundError:
    return OutboundError(EACCES, f"{host} is a model provider or a proxy; use the model gateway")
