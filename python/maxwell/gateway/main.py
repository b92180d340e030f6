"""The gateway's process: `python -m maxwell.gateway.main CONTROL LISTENER...`, descriptors.

It serves until the owner of the purse closes the control socket, and leaves nothing behind.
"""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from pathlib import Path

from maxwell.gateway.server import run


def main() -> None:
    """Serves on sockets that were opened before this process began."""
    control, *listeners = (socket.socket(fileno=int(number)) for number in sys.argv[1:])
    paths = [
        Path(listener.getsockname()) for listener in listeners if listener.family == socket.AF_UNIX
    ]
    try:
        run(control, listeners)
    finally:
        for path in paths:
            # The owner does it too, unless it was killed.
            with suppress(OSError):
                path.unlink()
                path.parent.rmdir()


if __name__ == "__main__":
    main()
