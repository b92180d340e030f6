"""Identifies the server that gave a reply, because two servers may use one name for two models."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from maxwell.gateway.shared.aws_settings import regional_address
from maxwell.gateway.shared.providers import BEDROCK, PROVIDERS
from maxwell.gateway.shared.server_selection import loopback_address

if TYPE_CHECKING:
    from maxwell.gateway.shared.billing_ipc import Provider

_WITHHELD: Final = "withheld"
"""Equals no server's identity."""
_PUBLIC_HOSTS: Final = frozenset(
    urlsplit(spec.address).netloc for spec in PROVIDERS.values() if spec.address
)
_TEMPORARY_PORT_MIN: Final = 32_768
"""Linux assigns ports from here on, so such a server has another one each time that it starts."""
_TEMPORARY_HOST: Final = "localhost"


def _digest(name: str) -> str:
    return hashlib.sha256(name.encode(errors="replace")).hexdigest()[:16]


_PUBLIC: Final = frozenset(map(_digest, (*_PUBLIC_HOSTS, BEDROCK, _TEMPORARY_HOST)))


def server_identity(provider: Provider) -> str:
    """Returns a digest of a provider's base URL, which may contain a token."""
    if provider.address == regional_address(provider.region) and not provider.mantle:
        return _digest(BEDROCK)  # Its models are the same in every region.
    host, slash, path = provider.address.partition("://")[2].partition("/")
    if host in _PUBLIC_HOSTS:
        return _digest(host)
    if local := loopback_address(provider.address):
        port = local.endpoint.port
        host = _TEMPORARY_HOST if port >= _TEMPORARY_PORT_MIN else f"localhost:{port}"
    address = f"{host}{slash}{path}".removesuffix("/v1")
    return _digest(" ".join([address, *sorted(provider.mantle.values())]))


def public_identity(identity: str) -> str:
    """Withholds the identity of a private server, whose address could be found by trial."""
    return identity if not identity or identity in _PUBLIC else _WITHHELD
