"""The host's process that serves a sandbox's allowed hosts and published ports.

The signal proxy starts it only for such a sandbox, and it is billed, paused and killed with the
command. It has no site-packages. Its stdin has the `NETWORK_VARIABLE` and the source of the ports.

Descriptor 3 is a link to the signal proxy. This process sends 0 or the errno of its start. It then
receives the HTTP proxy's listeners, and a packet without one once the command has started. The
link closes when the command has exited. Descriptor 4 takes requests for the sandbox's init.
"""

from __future__ import annotations

import errno
import json
import os
import select
import socket
import sys
from typing import Final, NoReturn

from maxwell.runtimes.command.confine.port_forwarder import PortForwarder
from maxwell.runtimes.command.confine.relay import wait_for_events
from maxwell.runtimes.command.job_listeners import ListenerSpec, open_listeners

_LINK: Final = 3
_CONTROL: Final = 4


def main() -> NoReturn:
    link, control = socket.socket(fileno=_LINK), socket.socket(fileno=_CONTROL)

    def ask_init(request: bytes, descriptor: int) -> None:
        # The socket is writable only while it is mostly empty, which leaves room for signals.
        wait_for_events({_CONTROL: select.POLLOUT})
        socket.send_fds(control, [request], [descriptor])

    settings, port_source = json.load(sys.stdin)
    http_proxy = None
    if settings:
        from maxwell.runtimes.command.confine.http_proxy import HttpProxy

        http_proxy = HttpProxy.from_json(settings)
    try:
        ports = open_listeners(ListenerSpec(port_source=port_source))
    except OSError as error:
        link.send(bytes([error.errno or errno.EIO]))
        os._exit(1)
    link.send(bytes(1))
    listeners: list[int] = []
    while received := socket.recv_fds(link, 1, 1)[1]:
        listeners += received
    if http_proxy:
        http_proxy.start(listeners, ask_init)
    forwarder = PortForwarder(ports, ask_init) if ports else None
    link.recv(1)
    if forwarder:
        forwarder.drain()
    os._exit(0)
