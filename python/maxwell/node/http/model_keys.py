"""Issues the keys with which any program spends a grant, and serves their calls.

Like an E2B key, a model key is an encrypted token, here with its options. It is valid only below
`MOUNT`, and the engine checks its grant at every request.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from starlette.datastructures import Headers
from starlette.responses import Response

from maxwell.config.discounts import parse_discounts
from maxwell.errors import ConfigError, GrantError, MaxwellError, NodeError
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import OPENAI, PROVIDERS
from maxwell.node.http.call_relay import MOUNT, relay_call
from maxwell.node.http.grant_auth import REQUEST_GRANT
from maxwell.node.http.key_cipher import KEY_PATTERN
from maxwell.node.http.key_service import URL_PLACEHOLDER, invalid_key_error
from maxwell.node.rpc.messages import KeyTerms
from maxwell.records.api import models as api
from maxwell.units import parse_cost_microusd

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

    from maxwell.node.http.key_port import KeyPort
    from maxwell.node.http.key_service import KeyService
    from maxwell.node.http.reply_deliveries import Delivery, ReplyDeliveries

_KEY_HEADERS: Final = ("x-api-key", "api-key", "x-goog-api-key", "authorization")
_HOST: Final = re.compile(r"[\w.:\[\]-]+", re.ASCII)


class ModelKeyApp:
    """The ASGI application for model calls."""

    def __init__(self, keys: KeyService, port: KeyPort, deliveries: ReplyDeliveries) -> None:
        self._keys, self._port, self._deliveries = keys, port, deliveries

    def issuing(self, app: ASGIApp) -> ASGIApp:
        """Lets `app` issue keys. The token in such a request's body is its only authority."""

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            if (scope["method"], scope["path"]) == ("POST", f"{api.API}/grants/env"):
                # A cluster must not forward it, because the URLs are this node's.
                headers = [pair for pair in scope["headers"] if pair[0] != b"authorization"]
                scope = {**scope, "headers": headers, "issue_key": self._issue}
            await app(scope, receive, send)

        return serve

    def beside(self, app: ASGIApp) -> ASGIApp:
        """Adds model calls to the application of the TLS port."""

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            is_call = scope["scheme"] == "https" and scope["path"].startswith(f"{MOUNT}/")
            await (self if is_call else app)(scope, receive, send)

        return serve

    async def _issue(self, body: api.NewGrantEnv, scope: Scope) -> api.GrantEnv:
        env = await self._keys.issue(_read_terms(body))
        if scope["scheme"] != "https":
            origin = f"http://127.0.0.1:{self._port.open()}"
        elif _HOST.fullmatch(host := Headers(scope=scope).get("host", "")):
            origin = f"https://{host}"
        else:
            raise ConfigError(f"invalid Host header {host[:80]!r}")
        url = origin + MOUNT
        found = {name: text.replace(URL_PLACEHOLDER, url) for name, text in env.variables.items()}
        return api.GrantEnv(variables=found, name=env.name)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with self._deliveries.follow(scope["state"]["transport"]) as delivery:
            await self._serve(scope, receive, send, delivery)

    async def _serve(self, scope: Scope, receive: Receive, send: Send, delivery: Delivery) -> None:
        REQUEST_GRANT.set("")  # It may be left from the connection's previous request.
        headers, path = Headers(scope=scope), str(scope["path"])
        provider = KEY_PATTERN.sub("", path.removeprefix(MOUNT)).lstrip("/").partition("/")[0]
        places = [headers.get(name, "") for name in _KEY_HEADERS]
        places += [scope["query_string"].decode("latin-1"), path]
        match = KEY_PATTERN.search(" ".join(places))
        try:
            if match is None:
                raise invalid_key_error()
            terms = self._keys.open(match[0])
            if provider == "parts" or not path.startswith(f"{MOUNT}/"):
                raise ConfigError(
                    "a grant's key only permits model calls",
                    hint="for a sub-budget, use `maxwell grant narrow`",
                )
            route = await self._keys.route(match[0], terms)
            if await relay_call(match[0], route, scope, receive, send, delivery=delivery):
                return
            await self._keys.check(terms)  # The grant may just have ended.
            raise NodeError("the gateway closed the connection", hint="try again")
        except MaxwellError as error:
            await _refusal(error, provider)(scope, receive, send)


def _read_terms(body: api.NewGrantEnv) -> KeyTerms:
    on_loop, limit = body.on_loop or "warn", body.conversation_spend_max
    if on_loop not in ("warn", "refuse", "ignore"):
        raise ConfigError(
            f"on_loop: {on_loop[:80]!r} cannot be used with a key",
            code="MX1009",
            hint="use warn, refuse or ignore; there is no process to pause or stop",
        )
    microusd = None if limit is None else parse_cost_microusd(limit, what="conversation_spend_max")
    discounts = () if body.discount is None else parse_discounts(body.discount)
    return KeyTerms(body.grant.strip(), microusd, on_loop, discounts)


def _refusal(error: MaxwellError, provider: str) -> Response:
    kind = "unreachable" if error.code.startswith("MX2") else "request"
    text = f"{error.message}; {error.hint}" if error.hint else error.message
    refusal = Refusal("key" if error.code == GrantError.default_code else kind, text)
    protocol = PROVIDERS[provider].protocols[0] if provider in PROVIDERS else OPENAI
    headers = {} if refusal.may_retry else {"x-should-retry": "false"}
    return Response(refusal.body(protocol), refusal.status, headers, "application/json")
