"""Token authentication for TCP listeners.

Browsers exchange the token for a cookie. To prevent CSRF, cookie-authenticated writes must be
same-origin. Plain HTTP is accepted only from loopback and, to prevent DNS rebinding, only with a
local `Host` header.
"""

from __future__ import annotations

import hashlib
import hmac
import html
from http.cookies import CookieError, SimpleCookie
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qs, parse_qsl, urlencode

from starlette.datastructures import Headers
from starlette.responses import Response

from maxwell.daemon.http.grant_auth import grant_of
from maxwell.daemon.http.responses import error_response
from maxwell.daemon.http.routes import HTML_TYPE, TEXT_TYPE
from maxwell.errors import NodeError
from maxwell.util.ip_classification import is_loopback

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

    from maxwell.api.auth_token import ReloadingToken

# Use a meta refresh: browsers omit `SameSite=Strict` cookies on a redirect from a cross-site link.
_LOGIN_PAGE: Final = (
    '<!doctype html><meta http-equiv="refresh" content="0;url={}"><link rel="icon" href="data:,">'
    "<title>Maxwell</title>"
)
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
        token, scheme, host = str(self._token), scope["scheme"], headers.get("host", "")
        bearer = headers.get("authorization", "")
        if bearer[:7].lower() == "bearer " and _constant_time_equals(bearer[7:].strip(), token):
            return None
        cookie = _cookie_name(token, scheme)
        if _constant_time_equals(_request_cookie(headers, cookie), token):
            is_allowed = (
                scope["method"] in ("GET", "HEAD") or headers.get("origin") == f"{scheme}://{host}"
            )
            return (
                None
                if is_allowed
                else error_response(_unauthorized_error("cross-origin request rejected"), 403)
            )
        if grant_of(headers):
            return None  # `GrantAuthMiddleware` validates grants.
        is_page = scope["path"] == "/" and scope["method"] == "GET"
        if is_page and _constant_time_equals(_token_of(scope["query_string"]), token):
            flags = "Path=/; HttpOnly; SameSite=Strict" + ("; Secure" if scheme == "https" else "")
            set_cookie = f"{cookie}={token}; {flags}"
            return Response(
                _login_page(scope["query_string"]),
                headers={"content-type": HTML_TYPE, "set-cookie": set_cookie},
            )
        error = _unauthorized_error("missing or invalid API token")
        if is_page:
            text = f"{error.message}\n{error.hint}\n"
            return Response(text, 401, headers={"content-type": TEXT_TYPE})
        response = error_response(error)
        response.headers["www-authenticate"] = "Bearer"
        return response


def _constant_time_equals(text: str, token: str) -> bool:
    return hmac.compare_digest(text.encode(errors="replace"), token.encode())


def _cookie_name(token: str, scheme: str) -> str:
    """Returns a per-node cookie name, because all ports of a host share cookies.

    The name also depends on the scheme: browsers do not let plain HTTP overwrite a secure cookie.
    """
    start = "__Host-maxwell" if scheme == "https" else "maxwell"
    return f"{start}-{hashlib.sha256(token.encode()).hexdigest()[:8]}"


def _request_cookie(headers: Headers, name: str) -> str:
    try:
        cookie = SimpleCookie(headers.get("cookie", "")).get(name)
    except CookieError:
        return ""
    return "" if cookie is None else cookie.value


def _unauthorized_error(text: str) -> NodeError:
    return NodeError(
        text,
        code="MX2004",
        hint="open the address that `maxwell up` printed, with `?token=`, or send "
        "`Authorization: Bearer TOKEN`; a node image takes its token from maxwell.toml",
    )


def _login_page(query: bytes) -> str:
    """Returns a page that redirects to the requested view, without the token."""
    view = urlencode([pair for pair in parse_qsl(query.decode("latin-1")) if pair[0] != "token"])
    return _LOGIN_PAGE.format(html.escape(f"/?{view}" if view else "/"))


def _token_of(query: bytes) -> str:
    return parse_qs(query.decode("latin-1")).get("token", [""])[0]
