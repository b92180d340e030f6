"""Keeps the login cookie away from browsers, which would send it to every port of the host.

Only scripts with a cookie jar get the cookie, because released versions let them log in that way.
"""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Final

from starlette.requests import cookie_parser

if TYPE_CHECKING:
    from starlette.datastructures import Headers
    from starlette.types import Message, Send

_SECURE_PREFIX: Final = "__Host-"
_NAME: Final = re.compile(rf"({_SECURE_PREFIX})?maxwell-[0-9a-f]{{8}}")


def is_browser(headers: Headers) -> bool:
    """Returns whether a browser sent a request. A page cannot remove `Sec-Fetch-Site`."""
    agent = headers.get("user-agent", "")
    is_old_browser = agent.startswith("Mozilla/") and "accept-language" in headers
    return "sec-fetch-site" in headers or is_old_browser


def login_cookie(headers: Headers, token: str, scheme: str, key: str) -> str:
    """Returns the `Set-Cookie` value that gives `key` to a script."""
    port = headers.get("host", "").rpartition(":")[2]
    # Python's cookie jars honour `Port`. Curl ignores it, and .NET would discard the cookie.
    has_port = port.isdecimal() and "python" in headers.get("user-agent", "").lower()
    return _set_cookie(_name(token, scheme), key) + (f"; Port={port}" if has_port else "")


def cookie_value(headers: Headers, token: str, scheme: str) -> str:
    """Returns the value of a script's login cookie, or `""`."""
    return "" if is_browser(headers) else _cookies(headers).get(_name(token, scheme), "")


def expiring_cookies(headers: Headers, send: Send) -> Send:
    """Makes a response delete a browser's login cookies, also those of the host's other nodes."""
    names = list(filter(_NAME.fullmatch, _cookies(headers))) if is_browser(headers) else []
    expired = [(b"set-cookie", f"{_set_cookie(name, '')}; Max-Age=0".encode()) for name in names]

    async def send_expired(message: Message) -> None:
        if message["type"] == "http.response.start":
            # A cached response shares its list of headers between requests.
            message = {**message, "headers": [*message.get("headers", ()), *expired]}
        await send(message)

    return send_expired if expired else send


def _name(token: str, scheme: str) -> str:
    prefix = _SECURE_PREFIX if scheme == "https" else ""
    return f"{prefix}maxwell-{hashlib.sha256(token.encode()).hexdigest()[:8]}"


def _set_cookie(name: str, value: str) -> str:
    secure = "; Secure" if name.startswith(_SECURE_PREFIX) else ""
    return f"{name}={value}; Path=/; HttpOnly; SameSite=Strict{secure}"


def _cookies(headers: Headers) -> dict[str, str]:
    return cookie_parser(headers.get("cookie", ""))
