"""Connects to allowed hosts through the machine's own HTTP, HTTPS or SOCKS5 proxy.

Like `http_proxy`, this module may use only the standard library. Its errors reach the sandbox and
the job's log, so they contain neither the proxy's URL nor any text that the proxy sent.
"""

from __future__ import annotations

import os
import re
import socket
from base64 import b64encode
from contextlib import ExitStack
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes, urlsplit

from maxwell.runtimes.outbound.errors import ECONNREFUSED, OutboundError
from maxwell.util.host_port import Endpoint
from maxwell.util.ip_classification import parse_ip

PROXY_VARIABLES: Final = ("http_proxy", "https_proxy", "all_proxy")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443, "socks5": 1_080, "socks5h": 1_080}
_TIMEOUT_S: Final = 30
_HEAD_BYTES_MAX: Final = 64 << 10
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] (\d{3})")
_NEEDS_CREDENTIALS: Final = "needs a valid user and password in its URL"
# The authentication methods and address types of RFC 1928.
_ANONYMOUS, _PASSWORD = 0, 2
_IPV4, _NAME, _IPV6 = 1, 3, 4


class UpstreamError(OutboundError):
    """The machine's proxy is misconfigured or unreachable, or has refused a request."""

    def __init__(self, problem: str) -> None:
        super().__init__(ECONNREFUSED, f"the machine's upstream proxy {problem}")


class UpstreamSettings(NamedTuple):
    """Maxwell's own proxy settings. A job's would let it connect to any address."""

    proxies: dict[str, str]
    """In the format of `urllib.request.getproxies`."""
    authorities: list[str]
    """The files and directories of further certificates that may vouch for a proxy."""

    @classmethod
    def from_environment(cls) -> UpstreamSettings:
        if not any(name.lower() in PROXY_VARIABLES for name in os.environ):
            return cls({}, [])
        from urllib.request import getproxies  # These are slow to import.

        from maxwell.util.tls_context import sdk_authorities

        paths = [*map(os.environ.get, ("SSL_CERT_FILE", "SSL_CERT_DIR")), *sdk_authorities()]
        return cls(getproxies(), sorted({os.path.abspath(path) for path in paths if path}))

    def url_for(self, target: Endpoint, scheme: str) -> str | None:
        """Returns the URL of a target's proxy, if it has one of a supported kind."""
        if not self.proxies or target.host.rpartition(".")[2] == "localhost":
            return None
        from maxwell.util.proxy_variables import find_proxy  # It is slow to import.

        url = (find_proxy(f"{scheme}://{target}", self.proxies) or "").strip()
        return url if url.partition("://")[0].lower() in _DEFAULT_PORTS else None


class UpstreamProxy:
    """The proxy at a URL from `url_for`. The constructor and all methods raise `UpstreamError`."""

    def __init__(self, url: str, authorities: list[str]) -> None:
        try:
            parts = urlsplit(url)
            port = parts.port
        except ValueError:
            raise UpstreamError("has an invalid URL") from None
        if not parts.hostname:
            raise UpstreamError("has an invalid URL")
        self._endpoint = Endpoint(parts.hostname, port or _DEFAULT_PORTS[parts.scheme])
        self._user = unquote_to_bytes(parts.username or "")
        self._password = unquote_to_bytes(parts.password or "")
        self._uses_tls = parts.scheme == "https"
        self._authorities = tuple(authorities)
        self.speaks_http: Final = parts.scheme in {"http", "https"}

    @property
    def authorization(self) -> bytes:
        """The header line with the credentials; empty if there are none."""
        if not (self._user or self._password):
            return b""
        return b"Proxy-Authorization: Basic %s\r\n" % b64encode(self._user + b":" + self._password)

    def connect(self, target: Endpoint | None) -> socket.socket:
        """Returns a tunnel to a target, or for None a connection to the proxy itself."""
        try:
            with ExitStack() as on_error:
                server = socket.create_connection(self._endpoint, _TIMEOUT_S)
                on_error.enter_context(server)
                if self._uses_tls:
                    from maxwell.runtimes.command.confine.upstream_tls import (
                        start_tls,  # A slow import.
                    )

                    server = start_tls(server, self._endpoint.host, self._authorities)
                    on_error.enter_context(server)
                if target is not None and self.speaks_http:
                    self._open_http_tunnel(server, target)
                elif target is not None:
                    self._open_socks_tunnel(server, target)
                on_error.pop_all()
        except OSError as error:
            from maxwell.util.tls_context import describe_connection_error  # A slow import.

            raise UpstreamError(f"cannot be reached: {describe_connection_error(error)}") from error
        except ValueError:  # The name or a credential is too long.
            raise UpstreamError("has an invalid URL") from None
        return server

    def _open_http_tunnel(self, server: socket.socket, target: Endpoint) -> None:
        request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n".encode()
        server.sendall(request + self.authorization + b"\r\n")
        status, _ = read_response_head(server)
        if status // 100 != 2:
            raise UpstreamError(f"answered with status {status}")

    def _open_socks_tunnel(self, server: socket.socket, target: Endpoint) -> None:
        methods = [_ANONYMOUS, _PASSWORD] if self._user else [_ANONYMOUS]
        server.sendall(b"\x05" + _with_length(bytes(methods)))
        method = _receive(server, 2)[1]
        if method == _PASSWORD:
            server.sendall(b"\x01" + _with_length(self._user) + _with_length(self._password))
        if method not in methods or (method == _PASSWORD and _receive(server, 2)[1]):
            raise UpstreamError(_NEEDS_CREDENTIALS)
        if address := parse_ip(target.host):
            host = bytes([_IPV4 if address.version == 4 else _IPV6]) + address.packed
        else:
            host = bytes([_NAME]) + _with_length(target.host.encode())
        server.sendall(b"\x05\x01\x00" + host + target.port.to_bytes(2))
        _, status, _, kind = _receive(server, 4)
        if status:
            raise UpstreamError(f"answered with SOCKS error {status}")
        address_bytes = {_IPV4: 4, _IPV6: 16}.get(kind) or _receive(server, 1)[0]
        _receive(server, address_bytes + 2)


def read_response_head(server: socket.socket) -> tuple[int, bytes]:
    """Returns a response's status and header block, and leaves the following bytes unread."""
    head = bytearray()
    while not head.endswith((b"\n\r\n", b"\n\n")) and len(head) < _HEAD_BYTES_MAX:
        line, end, _ = server.recv(_HEAD_BYTES_MAX, socket.MSG_PEEK).partition(b"\n")
        head += _receive(server, len(line + end) or 1)
    match = _STATUS_LINE.match(head)
    if match is None or len(head) >= _HEAD_BYTES_MAX:
        raise UpstreamError("sent an invalid response")
    status = int(match[1])
    if status == 407:
        raise UpstreamError(_NEEDS_CREDENTIALS)
    if b"\nx-squid-error:" in head.lower():  # Squid's error pages can quote the credentials.
        raise UpstreamError(f"answered with status {status}")
    return status, bytes(head)


def _with_length(field: bytes) -> bytes:
    return bytes([len(field)]) + field


def _receive(server: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (chunk := server.recv(size - len(data))):
            raise UpstreamError("closed the connection")
        data += chunk
    return data
