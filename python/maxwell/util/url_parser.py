"""Strict parser for the HTTP URLs in outbound requests and their allow rules."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import SplitResult, urlsplit

import msgspec

_URL: Final = re.compile(r"[\x21-\x7e]+")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}


class InvalidUrl(ValueError):
    """A URL was rejected. The message gives the reason."""


class Target(msgspec.Struct, frozen=True):
    """A parsed request URL."""

    scheme: str
    host: str
    port: int
    path: str
    """Path and query string as sent on the wire."""

    @property
    def authority(self) -> str:
        """The host, plus the port if it is not the scheme's default (RFC 9110 §7.2)."""
        port = "" if self.port == _DEFAULT_PORTS[self.scheme] else f":{self.port}"
        return (f"[{self.host}]" if ":" in self.host else self.host) + port

    @property
    def display_url(self) -> str:
        """The URL without its query, which may hold secrets."""
        return f"{self.scheme}://{self.authority}{self.path.partition('?')[0]}"


def parse_target(url: str) -> Target:
    """Parses a URL strictly, rejecting forms that parsers could interpret differently.

    Raises:
        InvalidUrl: the URL is malformed or ambiguous.
    """
    if not _URL.fullmatch(url) or "\\" in url or "#" in url:
        raise InvalidUrl("not a URL of printable ASCII without backslash and fragment")
    try:
        parts: SplitResult = urlsplit(url)
        port = parts.port
        host = parts.hostname
    except ValueError as error:
        raise InvalidUrl(f"not a URL: {error}") from error
    if parts.scheme not in _DEFAULT_PORTS:
        raise InvalidUrl("not an http or https URL")
    if not host or "@" in parts.netloc or "%" in parts.netloc:
        raise InvalidUrl("a URL names one host, without user and password")
    path = parts.path or "/"
    # Reject dot segments and encoded slashes, which a server may normalize before routing.
    segments = re.sub(r"%2e", ".", path, flags=re.IGNORECASE).split("/")
    if ".." in segments or "." in segments or re.search(r"%(2f|5c)", path, flags=re.IGNORECASE):
        raise InvalidUrl("a path without . and .. and without encoded slashes")
    query = f"?{parts.query}" if parts.query else ""
    return Target(
        scheme=parts.scheme,
        host=host.rstrip(".").lower(),
        port=_DEFAULT_PORTS[parts.scheme] if port is None else port,
        path=path + query,
    )
