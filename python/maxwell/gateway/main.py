"""Entry point of a gateway worker: `python -m maxwell.gateway.main CONTROL LISTENER DOORBELL...`.

The arguments are inherited file descriptors. The process serves requests until the control socket
closes.
"""

from __future__ import annotations

import socket
import sys

from maxwell.util.descriptor_limit import raise_descriptor_limit
from maxwell.util.startup_imports import startup_imports

with startup_imports():
    from maxwell.gateway.shared.doorbell import Doorbell
    from maxwell.gateway.worker.serving.client_connection import READ_BYTES
    from maxwell.gateway.worker.serving.server import run


def main() -> None:
    """Runs the gateway server on inherited sockets."""
    raise_descriptor_limit()
    # Freeing this raises glibc's mmap threshold, so that each long body is not mapped anew.
    bytes(2 * READ_BYTES)
    control, listener, *bell = map(int, sys.argv[1:])
    run(socket.socket(fileno=control), socket.socket(fileno=listener), Doorbell(*bell))


if __name__ == "__main__":
    main()
