"""Token authentication for TCP listeners.

A browser exchanges the token for a key, which the web UI keeps in its origin's storage and sends as
a bearer token. Pages on other ports, such as a job's published server, can neither read nor use it.
Plain HTTP is accepted only from loopback and, to prevent DNS rebinding, only with a local `Host`.
"""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qs, parse_qsl, urlencode

from starlette.datastructures import Headers
from starlette.responses import Response

from maxwell.errors import NodeError
from maxwell.node.http.grant_auth import grant_of
from maxwell.node.http.responses import error_response
from maxwell.node.http.routes import TEXT_TYPE
from maxwell.util.ip_classification import is_loopback

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

    from maxwell.records.api.auth_token import ReloadingToken

_LOCAL: Final = frozenset({"localhost", "127.0.0.1", "[::1]"})


class TokenAuthMiddleware:
    """ASGI middleware that rejects unauthenticated requests.

    `address` is the bind address. `is_plain` allows plain HTTP from loopback clients.
    """

    def __init__(
        self, app: ASGIApp, token: ReloadingToken, address: str, *, is_plain: bool = True
    ) -> None:
        self._app = app
        self._token = token
        self._hosts = _LOCAL | {f"[{address}]" if ":" in address else address}
        self._is_plain = is_plain

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        headers = Headers(scope=scope)
        response = self._check_transport(scope, headers) or self._authenticate(scope, headers)
        await (self._app if response is None else response)(scope, receive, send)

    def _check_transport(self, scope: Scope, headers: Headers) -> Response | None:
        """Rejects plain HTTP unless it is enabled and both client and `Host` are local."""
        if scope["scheme"] == "https":
            return None
        host = headers.get("host", "")
        client, _ = scope["client"] or ("", 0)  # The client may have disconnected.
        if not self._is_plain or not is_loopback(client):
            if scope["path"] == "/" and scope["method"] == "GET":
                return Response(status_code=307, headers={"location": f"https://{host}/"})
            hint = "use an https:// URL"
            if "authorization" in headers:
                hint += ", and rotate the node's token because it was sent unencrypted"
            error = NodeError("plain HTTP request sent to an HTTPS port", code="MX2021", hint=hint)
            return error_response(error, 400)
        name, colon, port = host.rpartition(":")
        if (name if colon and port.isdecimal() else host).lower() in self._hosts:
            return None
        error = NodeError(
            f"invalid Host header {host[:80]!r}",
            code="MX2004",
            hint="use the URL printed by `maxwell up`",
        )
        return error_response(error, 403)

    def _authenticate(self, scope: Scope, headers: Headers) -> Response | None:
        """Checks credentials. Returns an error or login response, or None to proceed."""
        token = str(self._token)
        kind, _, bearer = headers.get("authorization", "").partition(" ")
        if kind.lower() == "bearer" and (
            _constant_time_equals(bearer.strip(), token)
            or _constant_time_equals(bearer.strip(), _browser_key(token, scope))
        ):
            return None
        if grant_of(headers):
            return None  # `GrantAuthMiddleware` validates grants.
        is_page = scope["path"] == "/" and scope["method"] == "GET"
        if is_page:
            offered = parse_qs(scope["query_string"].decode("latin-1")).get("token", [""])[0]
            if _constant_time_equals(offered, token):
                return _log_in(token, scope)
            if not offered and _is_browser(headers):
                return None  # A navigation cannot send the key, and the page contains no data.
        error = NodeError(
            "missing or invalid API token",
            code="MX2004",
            hint="open the address that `maxwell up` printed, with `?token=`, or send "
            "`Authorization: Bearer TOKEN`; a node image takes its token from maxwell.toml",
        )
        if is_page:
            text = f"{error.message}\n{error.hint}\n"
            return Response(text, 401, headers={"content-type": TEXT_TYPE})
        response = error_response(error)
        response.headers["www-authenticate"] = "Bearer"
        return response


def _is_browser(headers: Headers) -> bool:
    """Returns whether a browser sent a request. A page cannot remove `Sec-Fetch-Site`."""
    agent = headers.get("user-agent", "")
    is_old_browser = agent.startswith("Mozilla/") and "accept-language" in headers
    return "sec-fetch-site" in headers or is_old_browser


def _constant_time_equals(text: str, token: str) -> bool:
    return hmac.compare_digest(text.encode(errors="replace"), token.encode())


def _browser_key(token: str, scope: Scope) -> str:
    """Returns a credential that is valid only on this listener's port.

    If the node moves to another port, a job may get the old one, and with it the browser's storage.
    A local client's key is valid only on the loopback, which sandboxes and tenants cannot reach.
    """
    _, port = scope.get("server") or ("", 0)
    client, _ = scope["client"] or ("", 0)
    place = "local" if is_loopback(client) else "remote"
    return hmac.new(token.encode(), f"{place} web UI {port}".encode(), "sha256").hexdigest()


def _log_in(token: str, scope: Scope) -> Response:
    from maxwell.node.http.web_ui import login_response

    query = parse_qsl(scope["query_string"].decode("latin-1"))
    view = urlencode([pair for pair in query if pair[0] != "token"])
    return login_response(_browser_key(token, scope), f"/?{view}" if view else "/")
