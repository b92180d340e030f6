"""The systemd unit's `ExecStopPost`: waits for the gateway workers that have outlived the node.

They read the replies in flight, which would otherwise cost their reservations. The unit's next
command kills whatever remains of the service.

The unit needs `KillMode=process`: after a crash, systemd skips `ExecStop`, and any other mode kills
the workers first.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from maxwell.node.sd_notify import SystemdNotifier
from maxwell.util.clock import SYSTEM_CLOCK

WAIT_S_MAX: Final = 600
"""The timeout of the providers' SDKs. The node cannot restart before the wait ends."""
_MARGIN_S: Final = 30
_POLL_INTERVAL_S: Final = 0.2
_WORKER_MODULE: Final = b"maxwell.gateway.main"


def main() -> None:
    """Waits for the workers that share this command's `INVOCATION_ID`, which systemd sets."""
    marker = b"INVOCATION_ID=" + os.environb.get(b"INVOCATION_ID", b"")
    SystemdNotifier().extend_timeout(WAIT_S_MAX + _MARGIN_S, "reading the last model replies")
    deadline_s = SYSTEM_CLOCK.monotonic_s() + WAIT_S_MAX
    for process in Path("/proc").glob("[0-9]*"):
        while _is_worker(process, marker) and SYSTEM_CLOCK.monotonic_s() < deadline_s:
            SYSTEM_CLOCK.sleep(_POLL_INTERVAL_S)


def _is_worker(process: Path, marker: bytes) -> bool:
    with suppress(OSError):
        if _WORKER_MODULE in (process / "cmdline").read_bytes().split(b"\0"):
            return marker in (process / "environ").read_bytes().split(b"\0")
    return False


if __name__ == "__main__":
    main()
