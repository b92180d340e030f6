"""Entry point of the gateway process: `python -m maxwell.gateway.main CONTROL LISTENER...`.

The arguments are inherited file descriptors. The process serves requests until the control socket
closes, then removes its Unix socket files.
"""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from pathlib import Path

from maxwell.util.startup_imports import startup_imports

with startup_imports():
    from maxwell.gateway.server import run


def main() -> None:
    """Runs the gateway server on inherited sockets."""
    control, *listeners = (socket.socket(fileno=int(number)) for number in sys.argv[1:])
    paths = [
        Path(listener.getsockname()) for listener in listeners if listener.family == socket.AF_UNIX
    ]
    try:
        run(control, listeners)
    finally:
        for path in paths:
            # Clean up here too, in case the parent process was killed.
            with suppress(OSError):
                path.unlink()
                path.parent.rmdir()


if __name__ == "__main__":
    main()
