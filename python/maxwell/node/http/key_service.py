"""Issues model keys, and finds the gateway for each of their calls."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from maxwell.errors import ConfigError, GrantError
from maxwell.gateway.shared.environment import (
    TOOL_SEARCH_VARIABLE,
    configured_providers,
    is_provider_variable,
    key_variables,
    variables,
)
from maxwell.node.http import key_cipher
from maxwell.node.http.gateway_link import GatewayLink, LocalLinks
from maxwell.node.http.grant_auth import issuer_key_for
from maxwell.node.rpc.messages import KeyAccess, KeyTerms, UseKey
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.records.api.auth_token import ReloadingToken

URL_PLACEHOLDER: Final = "http://127.0.0.1:0"


class CallRoute(NamedTuple):
    """The way to a gateway, and the key that it expects."""

    link: GatewayLink
    gateway_key: str


class KeyService(Protocol):
    """The keys of a node or of its cluster. Methods raise `MaxwellError`."""

    def open(self, key: str) -> KeyTerms:
        """Decrypts a key, without checking its grant."""
        ...

    async def issue(self, terms: KeyTerms) -> api.GrantEnv:
        """Returns a key's variables, whose URLs begin with `URL_PLACEHOLDER`."""
        ...

    async def route(self, key: str, terms: KeyTerms) -> CallRoute:
        """Authorizes one call."""
        ...

    async def check(self, terms: KeyTerms) -> None:
        """Raises the reason why a grant permits no calls, if there is one."""
        ...


class ClusterKeyService(KeyService, Protocol):
    """The keys of a cluster."""

    def attach(self, local: LocalKeys) -> None:
        """Sets the service for the grants that this node holds."""
        ...

    async def drain(self) -> None:
        """Waits until the peers have the replies from this node's gateway."""
        ...


def invalid_key_error() -> GrantError:
    """Returns the error for a key that no node can decrypt."""
    return GrantError(
        "missing or invalid API key", hint="use the key and the URL that `maxwell grant env` prints"
    )


class LocalKeys:
    """The `KeyService` for the grants that this node holds."""

    def __init__(self, engine: EngineClient, token: ReloadingToken) -> None:
        self._engine, self._token = engine, token
        self.links: Final = LocalLinks()
        settings = (value for name, value in os.environ.items() if is_provider_variable(name))
        self._inherited = set(key_cipher.KEY_PATTERN.findall(" ".join(settings)))

    @property
    def secret(self) -> bytes:
        return key_cipher.secret_of(str(self._token))

    def open(self, key: str) -> KeyTerms:
        if (terms := key_cipher.open_key(key, [self.secret])) is None:
            raise invalid_key_error()
        return terms

    async def issue(self, terms: KeyTerms, peer_key: str = "") -> api.GrantEnv:
        """`peer_key` is the key as encrypted by the node that the client asked, if another."""
        from maxwell.market.grants.token import read_grant

        read_grant(terms.grant, issuer_key_for(terms.grant))  # Forgeries cost the engine no time.
        access = await self._use(terms, is_call=False)
        if peer_key:
            key = key_cipher.wrap_key(peer_key, self.secret)
        else:
            key = key_cipher.new_key(terms, self.secret)
        return api.GrantEnv(variables=_variables(key), name=access.name, discounts=terms.discounts)

    async def route(self, key: str, terms: KeyTerms) -> CallRoute:
        del key
        access = await self._use(terms, is_call=True)
        return CallRoute(self.links.to(access.port, access.key), access.key)

    async def check(self, terms: KeyTerms) -> None:
        await self._use(terms, is_call=False)

    async def _use(self, terms: KeyTerms, *, is_call: bool) -> KeyAccess:
        if any(key_cipher.is_encrypted_with(key, self.secret) for key in self._inherited):
            raise ConfigError(  # Each call would come back to this node.
                "the node was started with one of its own keys instead of a provider's",
                code="MX1050",
                hint="restart it without the variables from `maxwell grant env`",
            )
        return await self._engine.request(UseKey(terms, is_call), KeyAccess)


def _variables(key: str) -> dict[str, str]:
    """Returns what a sandboxed job would get, without the node's proxies."""
    names = configured_providers(os.environ)
    found = variables(0, key, os.environ, names) | key_variables(key, os.environ, names)
    found.pop(TOOL_SEARCH_VARIABLE, None)  # A client accepts only providers' variables.
    return {name: value for name, value in found.items() if name.lower() != "no_proxy"}
