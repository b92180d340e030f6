"""Keeps a confined command's requests for its own names inside its sandbox.

In a VM, the agent's `proxy` module does this.
"""

from __future__ import annotations

import socket
import struct
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.confine.port_forwarder import has_connected, sandbox_socket
from maxwell.util.host_port import SANDBOX_LOOPBACK, matches_host
from maxwell.util.ip_classification import is_loopback

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from maxwell.util.host_port import Endpoint

_HOSTS_FILE: Final = "/etc/hosts"
_UNSPECIFIED: Final = ("0.0.0.0", "::")  # noqa: S104 - destinations
_CONNECT_TIMEOUT_S: Final = 30


def own_addresses(host: str, allowed: Sequence[Endpoint]) -> list[str]:
    """Returns a host's addresses if it means the sandbox. An allowed host means the machine's."""
    listed = {one.host for one in allowed} - {"*", *SANDBOX_LOOPBACK}
    if any(matches_host(pattern, host) for pattern in listed):
        return []
    if addresses := [one for one in (host, *_look_up(host)) if _is_own_address(one)]:
        return addresses
    is_own = host.rpartition(".")[2] == "localhost" or host == socket.gethostname().lower()
    return ["127.0.0.1", "::1"] if is_own else []


def connect_inside(
    client: socket.socket,
    addresses: Sequence[str],
    port: int,
    ask_init: Callable[[bytes, int], None],
) -> socket.socket:
    """Connects to a server in the sandbox.

    Raises:
        OSError: there is none. Closing `client` then resets it, as a closed port would.
    """
    for address in addresses:
        with suppress(OSError), ExitStack() as on_error:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            server = on_error.enter_context(sandbox_socket(family, ask_init))
            server.settimeout(_CONNECT_TIMEOUT_S)
            server.connect((address, port))
            if has_connected(server):
                on_error.pop_all()
                return server
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    raise ConnectionRefusedError


def _is_own_address(text: str) -> bool:
    return text in _UNSPECIFIED or (text != "localhost" and is_loopback(text))


def _look_up(host: str) -> Iterator[str]:
    """Reads the file that the sandbox shares with the machine. A DNS query could leak data."""
    with suppress(OSError), open(_HOSTS_FILE, encoding="utf-8", errors="replace") as file:
        for line in file:
            fields = line.partition("#")[0].lower().split()
            if host in fields[1:]:
                yield fields[0]
