"""Resolves a node address: a Unix socket in its state directory, or a URL with a token.

A URL may end with `#sha256=…` to pin the node's certificate, so that no CA is needed. Browsers do
not send the fragment to the server.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import ConfigError, NodeError
from maxwell.records.api.state_dir import (
    GRANT_VARIABLE,
    NODE_VARIABLE,
    SOCKET_FILE,
    SOCKET_PATH_BYTES_MAX,
    TOKEN_LENGTH_MAX,
    TOKEN_VARIABLE,
    default_state_dir,
    fits_socket_address,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

_PORTS: Final = {"http": 80, "https": 443}
_FINGERPRINT: Final = re.compile(r"sha256[=:]((?:[0-9a-fA-F]{2}:?){31}[0-9a-fA-F]{2})")
_EXAMPLE: Final = (
    "use the URL that `maxwell up --http` prints, such as https://host:7654/?token=…#sha256=…"
)


class Address(NamedTuple):
    """A node's endpoint (`socket`, or `host` and `port`) and the client's credentials."""

    socket: str = ""
    host: str = "localhost"
    port: int = 80
    token: str = ""
    is_remote: bool = False
    """Whether the node is remote and uses TLS."""
    fingerprint: str = ""
    """Hex SHA-256 of the pinned certificate; if empty, the system's CAs are used."""
    grant: str = ""
    """Grant token that pays for jobs. If set, it is sent instead of `token`."""

    def __str__(self) -> str:
        return self.socket or self.url

    @property
    def url(self) -> str:
        """The base URL: scheme, host and port."""
        return f"{'https' if self.is_remote else 'http'}://{self.netloc}"

    @property
    def full_url(self) -> str:
        """The full URL with token and fingerprint, as accepted by `find_node`."""
        from urllib.parse import quote

        end = f"#sha256={self.fingerprint}" if self.fingerprint else ""
        return f"{self.url}/?token={quote(self.token, safe='')}{end}"

    @property
    def netloc(self) -> str:
        """The host and port in URL syntax."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.socket else f"{host}:{self.port}"

    @property
    def headers(self) -> dict[str, str]:
        """The authentication headers for each request.

        Raises:
            ConfigError: MX1000 if the token or grant cannot be sent in a header.
        """
        credential = self.grant or self.token
        if not (credential.isascii() and credential.isprintable()):
            raise ConfigError(
                f"invalid {'grant' if self.grant else 'token'}: it contains a line break or "
                "another special character",
                hint="pass only the token, on one line",
            )
        return {"Authorization": f"Bearer {credential}"} if credential else {}

    @property
    def requires_upload(self) -> bool:
        """Whether files must be uploaded, because the client cannot use the node's paths."""
        return self.is_remote or bool(self.grant and not self.socket)


PRIVATE_NODE: Final = Address(socket="private")
"""Stands for the node that a run will start for itself."""


def find_node(
    location: str | os.PathLike[str] | None = None,
    environ: Mapping[str, str] | None = None,
    *,
    token: str | None = None,
    grant: str | None = None,
) -> Address:
    """Resolves a node's address without connecting.

    Args:
        location: a state directory, socket or URL; defaults to `MAXWELL_NODE`, then the user's
            node.
        environ: defaults to `os.environ`.
        token: used if the URL has no token; defaults to `MAXWELL_TOKEN`.
        grant: a grant token to pay with; defaults to `MAXWELL_GRANT`.

    Raises:
        ConfigError: MX1000 if the address or the grant is malformed.
    """
    environ = os.environ if environ is None else environ
    text = os.fspath(location) if location else environ.get(NODE_VARIABLE, "")
    grant = (environ.get(GRANT_VARIABLE, "") if grant is None else grant).strip()
    if grant and len(grant) <= TOKEN_LENGTH_MAX:
        # A truncated grant would be treated as an API token, and the owner's account would pay.
        raise ConfigError(
            f"invalid grant {grant[:8]!r}…: expected more than {TOKEN_LENGTH_MAX} characters, "
            f"found {len(grant)}",
            hint=f"set {GRANT_VARIABLE} to the complete token printed by `maxwell grant new`, "
            "not to a file name",
        )
    if "://" in text:
        token = environ.get(TOKEN_VARIABLE, "") if token is None else token
        return _from_url(text, token)._replace(grant=grant)
    path = Path(os.path.expanduser(text)).absolute() if text else default_state_dir(environ)
    if path.name != SOCKET_FILE and not path.is_socket():
        path /= SOCKET_FILE
    # A default that is too long only means that no node runs there, which some callers accept.
    if text and not fits_socket_address(path):
        raise ConfigError(
            f"socket path is too long: {path}",
            hint=f"use a path of at most {SOCKET_PATH_BYTES_MAX} bytes",
        )
    return Address(socket=str(path), grant=grant)


def unreachable_error(address: Address, reason: str | None) -> NodeError:
    why = f": {reason}" if reason and not address.socket else ""
    hint = "start a node with `maxwell up`, or set --node or MAXWELL_NODE to its directory or URL"
    if address.is_remote:
        hint = (
            "check the port, wait if the machine is still booting, or enable remote access on it "
            "with `maxwell up --http 7654`"
        )
    elif not fits_socket_address(address.socket):
        hint = (
            f"that path is too long for a socket ({SOCKET_PATH_BYTES_MAX} bytes at most); start a "
            "node with `maxwell up --state DIR`, and set --node or MAXWELL_NODE to DIR"
        )
    return NodeError(f"no node is running at {address}{why}", code="MX2001", hint=hint)


def _from_url(text: str, token: str) -> Address:
    from urllib.parse import parse_qs, urlsplit

    from maxwell.util.ip_classification import is_loopback

    try:
        url = urlsplit(text)
        port = _PORTS.get(url.scheme, 0) if url.port is None else url.port
    except ValueError:
        url, port = urlsplit(""), 0
    if url.scheme not in _PORTS or not url.hostname or not port:
        shown = text.partition("?")[0][:80]  # The query string may contain a token.
        raise ConfigError(f"invalid node address {shown!r}", hint=_EXAMPLE)
    is_remote = url.scheme == "https"
    if not is_remote and not is_loopback(url.hostname):
        raise ConfigError(
            f"refusing to send the token unencrypted to {url.scheme}://{url.hostname}",
            hint="use https://; plain HTTP is supported only on loopback addresses",
        )
    fingerprint = _FINGERPRINT.fullmatch(url.fragment)
    if url.fragment and fingerprint is None:
        raise ConfigError(
            f"invalid certificate fingerprint {url.fragment[:80]!r}",
            hint="copy the complete URL, which ends with `#sha256=` and 64 hexadecimal digits",
        )
    return Address(
        host=url.hostname,
        port=port,
        token=parse_qs(url.query).get("token", [token])[0],
        is_remote=is_remote,
        fingerprint="" if fingerprint is None else fingerprint[1].replace(":", "").lower(),
    )
